//! Splits items of very different sizes into batches that fit a message or a log entry.

/// Keeps the order. An item that is heavier than `limit` gets a batch of its own. No batch is empty.
pub fn batches<T>(items: impl IntoIterator<Item = T>, limit: usize, weight: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut batches, mut total): (Vec<Vec<T>>, usize) = (Vec::new(), 0);
    for item in items {
        let own = weight(&item);
        total = total.saturating_add(own);
        match batches.last_mut().filter(|_| total <= limit) {
            Some(batch) => batch.push(item),
            None => {
                batches.push(vec![item]);
                total = own;
            }
        }
    }
    batches
}
