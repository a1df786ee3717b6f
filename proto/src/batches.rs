//! Splits items of very different sizes into batches that fit a message or a log entry.

/// Keeps the order. An item that is heavier than `limit` gets a batch of its own. No batch is empty.
pub fn batches<T>(items: impl IntoIterator<Item = T>, limit: usize, weight: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut batch_weight: usize = 0;
    for item in items {
        let item_weight = weight(&item);
        batch_weight = batch_weight.saturating_add(item_weight);
        if batch_weight <= limit
            && let Some(batch) = batches.last_mut()
        {
            batch.push(item);
        } else {
            batches.push(vec![item]);
            batch_weight = item_weight;
        }
    }
    batches
}
