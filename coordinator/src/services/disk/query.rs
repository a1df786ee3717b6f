//! Gets, lists and verifies disks.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::domain::check::CheckStream;
use crate::services::domain::check::DomainCheck;
use sdm_proto::ids::DiskId;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::LabelFilter;
use sdm_proto::wire::v1;
use sdm_state::tables::catalog::Disk;

pub(crate) async fn get_disk(core: &Core, request: v1::GetDiskRequest) -> Result<v1::GetDiskResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let disk = resolve::disk(&view.state, &request.disk)?;
    let disk = Some(present::disk(&view.state, disk));
    Ok(v1::GetDiskResponse { disk, revision: view.state.applied_index() })
}

pub(crate) async fn list_disks(core: &Core, request: v1::ListDisksRequest) -> Result<v1::ListDisksResponse, Refusal> {
    let filter = LabelFilter::parse(&request.label_filter)?;
    let wanted = |disk: &Disk| (disk.template || !request.templates_only) && filter.matches(&disk.labels);
    let (items, page) = disk_page(core, request.page.as_ref(), &request.domain, wanted).await?;
    Ok(v1::ListDisksResponse { items, page: Some(page) })
}

pub(crate) async fn verify_disk(core: &Core, request: v1::VerifyDiskRequest) -> Result<CheckStream, Refusal> {
    DomainCheck::of_disk(core.clone(), &request.disk).await.map(DomainCheck::start)
}

/// One page of the disks that match `wanted`. An empty `domain` means all domains.
pub(in crate::services) async fn disk_page(
    core: &Core,
    page: Option<&v1::PageRequest>,
    domain: &str,
    wanted: impl Fn(&Disk) -> bool,
) -> Result<(Vec<v1::Disk>, v1::PageResponse), Refusal> {
    let page = Page::<DiskId>::parse("disks", page)?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let first = page.first_key();
    let wanted = |disk: &Disk| wanted(disk) && !state.is_hidden(disk);
    let (rows, next) = match domain {
        "" => {
            let rows = state.disks.from_key(&first).map(|(id, row)| (*id, row)).filter(|(_, row)| wanted(row));
            page.take(rows, state.applied_index())
        }
        text => {
            let domain = resolve::domain(state, text)?.id;
            let rows = state.disks_in_from(domain, first).map(|row| (row.id, row)).filter(|(_, row)| wanted(row));
            page.take(rows, state.applied_index())
        }
    };
    Ok((rows.into_iter().map(|row| present::disk(state, row)).collect(), next))
}
