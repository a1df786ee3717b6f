//! Reads all pages of a list.

use crate::Error;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;

/// The items of all pages.
#[derive(Clone, Debug)]
pub struct Listing<T> {
    /// The items, in the order of the pages.
    pub items: Vec<T>,
    /// The log index of the state that the first page showed. Later pages show that state or a newer one.
    pub revision: u64,
}

/// Calls `fetch` for each page until the last. `fetch` returns the `items` and `page` fields of a list response.
pub async fn all_pages<T, F>(fetch: impl Fn(v1::PageRequest) -> F) -> Result<Listing<T>, Error>
where
    F: Future<Output = Result<(Vec<T>, Option<v1::PageResponse>), Error>>,
{
    let page_size = u32::try_from(limits::PAGE_SIZE_MAX).unwrap_or(u32::MAX);
    let mut listing = Listing { items: Vec::new(), revision: 0 };
    let mut token = String::new();
    loop {
        let (items, page) = fetch(v1::PageRequest { page_size, page_token: token.clone() }).await?;
        let page = page.unwrap_or_default();
        if token.is_empty() {
            listing.revision = page.revision;
        }
        listing.items.extend(items);
        if page.next_page_token.is_empty() {
            return Ok(listing);
        }
        if page.next_page_token == token {
            return Err(Error::protocol(Reason::EndlessPages, format!("page {token:?} names itself as the next page")));
        }
        token = page.next_page_token;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(token: &str, revision: u64) -> Option<v1::PageResponse> {
        Some(v1::PageResponse { next_page_token: token.to_owned(), revision })
    }

    #[tokio::test]
    async fn all_pages_are_read_and_the_first_sets_the_revision() {
        let listing = all_pages(async |request: v1::PageRequest| {
            Ok(match request.page_token.as_str() {
                "" => (vec![1_u32, 2], response("b", 7)),
                "b" => (vec![3], response("c", 8)),
                _ => (vec![], response("", 9)),
            })
        });
        let listing = listing.await.unwrap();
        assert_eq!((listing.items, listing.revision), (vec![1, 2, 3], 7));
    }

    #[tokio::test]
    async fn self_referencing_page_token_is_an_error() {
        let error = all_pages(async |_| Ok((vec![1_u32], response("same", 7)))).await.unwrap_err();
        assert_eq!(error.refusal.reason, "ENDLESS_PAGES");
    }
}
