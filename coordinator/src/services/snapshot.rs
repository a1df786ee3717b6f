//! `SnapshotService`: point-in-time states of a disk, kept as read-only volumes in its chain.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::disk::description;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::tables::txn::Spec;

pub(crate) async fn create_snapshot(
    core: &Core,
    request: v1::CreateSnapshotRequest,
) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(&request.name)?;
    let description = description(request.description)?;
    let hash = RequestHash::of("snapshot-create")
        .text("disk", &request.disk)
        .text("name", name.as_str())
        .text("description", &description);
    let resolve = |state: &_| {
        let disk = resolve::disk(state, &request.disk)?.id;
        Ok(Spec::CreateSnapshot { disk, name, description })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn delete_snapshot(
    core: &Core,
    request: v1::DeleteSnapshotRequest,
) -> Result<MutationResult, Refusal> {
    let in_place = request.in_place;
    let hash = RequestHash::of("snapshot-delete")
        .text("disk", &request.disk)
        .text("snapshot", &request.snapshot)
        .flag("in-place", in_place);
    let resolve = |state: &_| {
        let disk = resolve::disk(state, &request.disk)?;
        let volume = resolve::deletable_snapshot_id(state, disk, &request.snapshot)?;
        Ok(Spec::DeleteSnapshot { disk: disk.id, volume, in_place })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn revert_snapshot(
    core: &Core,
    request: v1::RevertSnapshotRequest,
) -> Result<MutationResult, Refusal> {
    let discard_newer = request.discard_newer;
    let hash = RequestHash::of("snapshot-revert")
        .text("disk", &request.disk)
        .text("snapshot", &request.snapshot)
        .flag("discard-newer", discard_newer);
    let resolve = |state: &_| {
        let disk = resolve::disk(state, &request.disk)?;
        let volume = resolve::snapshot_id(state, disk, &request.snapshot)?;
        Ok(Spec::RevertSnapshot { disk: disk.id, volume, discard_newer })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn get_snapshot(
    core: &Core,
    request: v1::GetSnapshotRequest,
) -> Result<v1::GetSnapshotResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let disk = resolve::disk(&view.state, &request.disk)?;
    let volume = resolve::snapshot(&view.state, disk, &request.snapshot)?;
    let snapshot = present::snapshot(&view.state, disk, volume);
    Ok(v1::GetSnapshotResponse { snapshot, revision: view.state.applied_index() })
}

pub(crate) async fn list_snapshots(
    core: &Core,
    request: v1::ListSnapshotsRequest,
) -> Result<v1::ListSnapshotsResponse, Refusal> {
    let page = Page::<u64>::parse("snapshots", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let disk = resolve::disk(&view.state, &request.disk)?;
    // The page key is the position in the chain, from 1. If the chain changes between pages, the revision shows it.
    let rows = (1_u64..).zip(present::snapshots(&view.state, disk, present::USERS_SHOWN));
    let (items, next) = page.take(rows, view.state.applied_index(), |snapshot| snapshot);
    Ok(v1::ListSnapshotsResponse { items, page: Some(next) })
}
