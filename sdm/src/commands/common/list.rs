//! Reads a paged list into its view.

use crate::output::Failure;
use crate::views::List;
use sdm_proto::wire::v1;

/// Reads all pages with `fetch` and converts each item to its view.
pub async fn list_all<W, T: From<W>, F>(fetch: impl Fn(v1::PageRequest) -> F) -> Result<List<T>, Failure>
where
    F: Future<Output = Result<(Vec<W>, Option<v1::PageResponse>), sdm_client::Error>>,
{
    let listing = sdm_client::all_pages(fetch).await?;
    Ok(List { items: listing.items.into_iter().map(T::from).collect(), revision: listing.revision })
}
