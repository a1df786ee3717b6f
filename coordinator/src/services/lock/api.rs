//! The handlers of single calls that acquire, release and list locks.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::page::Page;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::wire::v1;

pub(crate) async fn list_locks(core: &Core, request: v1::ListLocksRequest) -> Result<v1::ListLocksResponse, Refusal> {
    let page = Page::<u64>::parse("locks", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let rows = state.locks.from_key(&page.first_key()).map(|(id, row)| (*id, row));
    let now_ms = core.display_clock_ms(state);
    let (items, next) = page.take(rows, state.applied_index(), |row| present::lock(state, row, now_ms));
    Ok(v1::ListLocksResponse { items, page: Some(next) })
}

pub(crate) async fn acquire(core: &Core, request: v1::AcquireRequest) -> Result<v1::AcquireResponse, Refusal> {
    super::acquire::acquire(core, tls::caller().as_deref(), request).await
}

pub(crate) async fn release(core: &Core, request: v1::ReleaseRequest) -> Result<v1::ReleaseResponse, Refusal> {
    super::acquire::release(core, tls::caller().as_deref(), request).await
}
