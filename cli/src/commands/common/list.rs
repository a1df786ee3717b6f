//! Reads a paged list.

use crate::context::Context;
use crate::output::Failure;
use crate::views::List;
use sdm_client::Link;
use sdm_proto::wire::v1;
use tonic::Response;
use tonic::Status;

/// The response to a request for one page.
pub trait Page: Send {
    type Item;
    fn into_parts(self) -> (Vec<Self::Item>, Option<v1::PageResponse>);
}

macro_rules! pages {
    ($($response:ident: $item:ident,)*) => {$(
        impl Page for v1::$response {
            type Item = v1::$item;
            fn into_parts(self) -> (Vec<v1::$item>, Option<v1::PageResponse>) {
                (self.items, self.page)
            }
        }
    )*};
}

pages! {
    ListAttachmentsResponse: Attachment,
    ListCertificatesResponse: Certificate,
    ListDisksResponse: Disk,
    ListDomainsResponse: Domain,
    ListGarbageResponse: Garbage,
    ListJobsResponse: Job,
    ListJoinTokensResponse: JoinToken,
    ListLocksResponse: Lock,
    ListMembersResponse: Member,
    ListReplicasResponse: Replica,
    ListSnapshotsResponse: Snapshot,
    ListTemplatesResponse: Disk,
    ListTransactionsResponse: Transaction,
    ListVmsResponse: Vm,
    ListWorkersResponse: Worker,
}

/// Reads all pages with `fetch`.
pub async fn list_all<P: Page, F>(
    context: &Context,
    fetch: impl Fn(Link, Option<v1::PageRequest>) -> F + Sync,
) -> Result<List<P::Item>, Failure>
where
    F: Future<Output = Result<Response<P>, Status>> + Send,
{
    let page = async |page: v1::PageRequest| {
        context.cluster.call(|link| fetch(link, Some(page.clone()))).await.map(P::into_parts)
    };
    let sdm_client::Listing { items, revision } = sdm_client::all_pages(page).await?;
    Ok(List { items, revision })
}
