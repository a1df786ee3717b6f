//! Gets, lists and verifies disks.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::domain::check::CheckStream;
use crate::services::domain::check::DomainCheck;
use crate::services::domain::luns::find_lun;
use sdm_proto::ids::DiskId;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::LabelFilter;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::luns;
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
    let users_shown = if request.omit_sharers { 0 } else { present::USERS_SHOWN };
    let (items, page) = if request.device.is_empty() {
        disk_page(core, request.page.as_ref(), &request.domain, users_shown, wanted).await?
    } else {
        let page = Page::<DiskId>::parse("disks", request.page.as_ref())?;
        let (_, lun) = find_lun(core, &request.domain, &request.device, true).await?;
        let view = Call::begin(core).read().await?;
        let is_on_lun = |disk: &Disk| luns::uses(&view.state, disk.placement, &lun.extents);
        page_in(&view.state, &page, &request.domain, users_shown, |disk| wanted(disk) && is_on_lun(disk))?
    };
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
    users_shown: usize,
    wanted: impl Fn(&Disk) -> bool,
) -> Result<(Vec<v1::Disk>, v1::PageResponse), Refusal> {
    let page = Page::<DiskId>::parse("disks", page)?;
    let view = Call::begin(core).read().await?;
    page_in(&view.state, &page, domain, users_shown, wanted)
}

fn page_in(
    state: &State,
    page: &Page<DiskId>,
    domain: &str,
    users_shown: usize,
    wanted: impl Fn(&Disk) -> bool,
) -> Result<(Vec<v1::Disk>, v1::PageResponse), Refusal> {
    let first = page.first_key();
    let disks: Box<dyn Iterator<Item = &Disk>> = match domain {
        "" => Box::new(state.disks.from_key(&first).map(|(_, disk)| disk)),
        text => Box::new(state.disks_in_from(resolve::domain(state, text)?.id, first)),
    };
    let rows = disks.filter(|disk| wanted(disk) && !state.is_hidden(disk)).map(|disk| (disk.id, disk));
    Ok(page.take(rows, state.applied_index(), |disk| present::disk_with(state, disk, users_shown)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use prost::Message;
    use sdm_proto::limits;
    use std::collections::BTreeSet;

    #[test]
    fn linked_clones_with_the_longest_names_are_listed_in_pages_of_bounded_bytes() {
        const CLONES: u64 = 120;
        let mut sample = Sample::with_disk();
        sample.make_snapshot("web-01", "golden");
        for number in 0..CLONES {
            sample.make_clone("web-01", &format!("desktop-{number:056}"));
        }
        for domain in ["", "nfs1"] {
            let mut listed = Vec::new();
            let mut request = v1::PageRequest { page_size: 1000, page_token: String::new() };
            loop {
                let page = Page::parse("disks", Some(&request)).unwrap();
                let (items, next) = page_in(&sample.state, &page, domain, present::USERS_SHOWN, |_| true).unwrap();
                let bytes_before_last: usize = items.iter().rev().skip(1).map(Message::encoded_len).sum();
                assert!(bytes_before_last < limits::PAGE_BYTES, "{bytes_before_last}");
                listed.extend(items);
                if next.next_page_token.is_empty() {
                    break;
                }
                request.page_token = next.next_page_token;
            }
            assert!(!request.page_token.is_empty(), "the list must need several pages");
            let ids: BTreeSet<&String> = listed.iter().map(|disk| &disk.id).collect();
            assert_eq!((listed.len() as u64, ids.len() as u64), (CLONES + 1, CLONES + 1));
            for disk in &listed {
                let others = ids.iter().copied().filter(|id| **id != disk.id).take(100);
                assert!(disk.shares_with.iter().map(|other| &other.id).eq(others));
                assert_eq!(disk.shares_with_count, CLONES);
                let volumes: Vec<_> = disk.volumes.iter().map(|row| (row.users_count, row.role.as_str())).collect();
                assert_eq!(volumes, [(CLONES + 1, "shared"), (1, "leaf")]);
            }
            let source = listed.iter().find(|disk| disk.name == "web-01").unwrap();
            assert_eq!(source.snapshots[0].shared_by_count, CLONES);
        }
    }
}
