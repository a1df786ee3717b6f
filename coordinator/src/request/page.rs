//! Pagination. A page token holds the key of the last row returned, so every page costs the same and concurrent changes
//! do not shift rows between pages. Tokens are opaque to clients.

use prost::Message;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::fmt::Display;
use std::str::FromStr;

#[derive(Debug)]
pub(crate) struct Page<K> {
    list: &'static str,
    size: usize,
    after: Option<K>,
}

impl<K: Display + FromStr + Ord + Clone + Default> Page<K> {
    pub(crate) fn parse(list: &'static str, request: Option<&v1::PageRequest>) -> Result<Self, Refusal> {
        let size = request.map_or(0, |page| usize::try_from(page.page_size).unwrap_or(usize::MAX));
        let size = if size == 0 { limits::PAGE_SIZE_DEFAULT } else { size.min(limits::PAGE_SIZE_MAX) };
        let text = request.map(|page| page.page_token.as_str()).unwrap_or_default();
        let after = if text.is_empty() {
            None
        } else {
            let key = text.strip_prefix(list).and_then(|rest| rest.strip_prefix(':')).and_then(|key| key.parse().ok());
            Some(key.ok_or_else(|| bad_token(list))?)
        };
        Ok(Self { list, size, after })
    }

    /// The key at which to start reading. With a token, the row with this key was already returned. Without one, it is
    /// the lowest key.
    pub(crate) fn first_key(&self) -> K {
        self.after.clone().unwrap_or_default()
    }

    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// The token of the page that follows the row with this key.
    pub(crate) fn token_after(&self, key: K) -> String {
        format!("{}:{key}", self.list)
    }

    /// Converts one page of rows, which are in rising order, to messages. The page ends by its size or by its bytes.
    pub(crate) fn take<T, M: Message>(
        &self,
        rows: impl Iterator<Item = (K, T)>,
        revision: u64,
        present: impl Fn(T) -> M,
    ) -> (Vec<M>, v1::PageResponse) {
        let mut bytes = 0;
        let mut items = Vec::new();
        let next = self.visit(rows, revision, |row| {
            let item = present(row);
            bytes += item.encoded_len();
            items.push(item);
            bytes < limits::PAGE_BYTES
        });
        (items, next)
    }

    /// Selects the rows of a page that are converted later, and then passed to `shorten`.
    pub(crate) fn take_rows<T>(&self, rows: impl Iterator<Item = (K, T)>, revision: u64) -> (Vec<T>, v1::PageResponse) {
        let mut taken = Vec::new();
        let next = self.visit(rows, revision, |row| {
            taken.push(row);
            true
        });
        (taken, next)
    }

    /// Ends a page by its bytes. `next` follows the last of `items`.
    pub(crate) fn shorten<M: Message>(
        &self,
        items: impl Iterator<Item = (K, M)>,
        next: v1::PageResponse,
    ) -> (Vec<M>, v1::PageResponse) {
        let (items, shortened) = self.take(items, next.revision, |item| item);
        (items, if shortened.next_page_token.is_empty() { next } else { shortened })
    }

    /// Passes each row of the page to `add`, which returns whether there is room for another.
    fn visit<T>(
        &self,
        rows: impl Iterator<Item = (K, T)>,
        revision: u64,
        mut add: impl FnMut(T) -> bool,
    ) -> v1::PageResponse {
        let mut rows = rows.filter(|(key, _)| self.after.as_ref().is_none_or(|after| key > after));
        let mut count = 0;
        while let Some((key, row)) = rows.next() {
            count += 1;
            let has_room = add(row) && count < self.size;
            if !has_room {
                let next_page_token = if rows.next().is_some() { self.token_after(key) } else { String::new() };
                return v1::PageResponse { next_page_token, revision };
            }
        }
        v1::PageResponse { next_page_token: String::new(), revision }
    }
}

fn bad_token(list: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadPageToken, format!("the page token is not valid for the list of {list}"))
        .hint("restart the listing without a page token")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(page_size: u32, page_token: &str) -> v1::PageRequest {
        v1::PageRequest { page_size, page_token: page_token.to_owned() }
    }

    fn rows(keys: &[u64]) -> impl Iterator<Item = (u64, u64)> + '_ {
        keys.iter().map(|key| (*key, *key))
    }

    #[test]
    fn pagination_returns_each_row_once_despite_changes() {
        let page = Page::<u64>::parse("locks", Some(&request(2, ""))).unwrap();
        let (items, next) = page.take_rows(rows(&[1, 3, 5, 7, 9]), 12);
        assert_eq!((items, next.revision), (vec![1, 3], 12));
        let page = Page::<u64>::parse("locks", Some(&request(2, &next.next_page_token))).unwrap();
        let (items, next) = page.take_rows(rows(&[2, 5, 7, 9]).filter(|(key, _)| *key >= page.first_key()), 13);
        assert_eq!(items, [5, 7]);
        let page = Page::<u64>::parse("locks", Some(&request(2, &next.next_page_token))).unwrap();
        let (items, next) = page.take_rows(rows(&[5, 7, 9]), 14);
        assert_eq!((items, next.next_page_token.as_str()), (vec![9], ""));
    }

    #[test]
    fn full_last_page_has_no_next_token() {
        let page = Page::<u64>::parse("jobs", Some(&request(3, ""))).unwrap();
        assert_eq!(page.take_rows(rows(&[1, 2, 3]), 1).1.next_page_token, "");
    }

    #[test]
    fn page_size_has_default_and_limit() {
        let many: Vec<u64> = (1..5000).collect();
        let size =
            |size| Page::<u64>::parse("jobs", Some(&request(size, ""))).unwrap().take_rows(rows(&many), 1).0.len();
        assert_eq!(size(0), limits::PAGE_SIZE_DEFAULT);
        assert_eq!(size(u32::MAX), limits::PAGE_SIZE_MAX);
    }

    #[test]
    fn a_page_ends_by_its_bytes_and_has_at_least_one_item() {
        let page_of = |token: &str, item_bytes: usize| {
            let page = Page::<u64>::parse("disks", Some(&request(1000, token))).unwrap();
            let present = |_| v1::Disk { description: "x".repeat(item_bytes), ..Default::default() };
            let (items, next) = page.take(rows(&[1, 2, 3, 4, 5]), 1, present);
            (items.len(), next.next_page_token)
        };
        assert_eq!(page_of("", limits::PAGE_BYTES / 2), (2, "disks:2".to_owned()));
        assert_eq!(page_of("disks:2", 2 * limits::PAGE_BYTES), (1, "disks:3".to_owned()));
        assert_eq!(page_of("disks:4", 2 * limits::PAGE_BYTES), (1, String::new()));
    }

    #[test]
    fn a_shortened_page_continues_after_its_last_item() {
        let token_after = |item_bytes: usize, next_page_token: &str| {
            let page = Page::<u64>::parse("jobs", Some(&request(3, ""))).unwrap();
            let items =
                (1..=3).map(|key| (key, v1::Disk { description: "x".repeat(item_bytes), ..Default::default() }));
            let next = v1::PageResponse { next_page_token: next_page_token.to_owned(), revision: 1 };
            page.shorten(items, next).1.next_page_token
        };
        assert_eq!(token_after(1, ""), "");
        assert_eq!(token_after(1, "jobs:3"), "jobs:3");
        assert_eq!(token_after(limits::PAGE_BYTES / 2, ""), "jobs:2");
        assert_eq!(token_after(limits::PAGE_BYTES / 2, "jobs:3"), "jobs:2");
    }

    #[test]
    fn foreign_or_invalid_page_token_is_refused() {
        for token in ["locks:7", "jobs:x", "jobs", "7", "jobs:", "jobs:-1"] {
            let refusal = Page::<u64>::parse("jobs", Some(&request(0, token))).unwrap_err();
            assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Invalid, "BAD_PAGE_TOKEN"), "{token}");
        }
    }
}
