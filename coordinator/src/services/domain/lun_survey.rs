//! Compares the disks on changed LUNs with the catalog, before the LUNs are accepted.

use super::acceptance::examine;
use super::acceptance::request_hash;
use super::acceptance::root_of;
use super::luns::bad_answer;
use super::luns::query;
use crate::consensus::core::Core;
use crate::present::plural;
use crate::request::call::Call;
use sdm_proto::block::Lun;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::order::LunAnswer;
use sdm_proto::order::LunIdentity;
use sdm_proto::order::LunQuery;
use sdm_proto::order::StoredDisk;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use std::collections::BTreeMap;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

const DISKS_PER_MESSAGE: usize = 1000;

/// The padding of a raw volume is smaller than this.
const SIZE_TOLERANCE: u64 = 4096;

/// Runs the survey in the background, because it can take longer than a client waits for an answer.
pub(crate) async fn survey_luns(
    core: &Core,
    request: v1::SurveyLunsRequest,
) -> Result<ReceiverStream<Result<v1::SurveyLunsResponse, Status>>, Refusal> {
    let request = request.accept.unwrap_or_default();
    request_hash(&request)?;
    let view = Call::begin(core).read().await?;
    let (to, stream) = mpsc::channel(1);
    let core = core.clone();
    tokio::spawn(async move {
        let result = tokio::select! {
            biased;
            () = to.closed() => return,
            () = core.closing().cancelled() => {
                Err(Refusal::new(Class::Unavailable, Reason::TryAgain, "the member is shutting down").hint("try again"))
            }
            result = survey(&core, &view.state, &request) => result,
        };
        let messages = match result {
            Ok(messages) => messages.into_iter().map(Ok).collect(),
            Err(refusal) => vec![Err(to_status(&refusal))],
        };
        for message in messages {
            // The client may have disconnected.
            let _ = to.send(message).await;
        }
    });
    Ok(ReceiverStream::new(stream))
}

async fn survey(
    core: &Core,
    state: &State,
    request: &v1::AcceptLunsRequest,
) -> Result<Vec<v1::SurveyLunsResponse>, Refusal> {
    let (accept, identity) = examine(core, state, request).await?;
    let devices: Vec<String> = identity.luns.iter().map(|lun| lun.path.clone()).collect();
    let root = root_of(state, &devices);
    if accept.found.needs_absence && request.header.as_ref().is_some_and(|header| header.dry_run) {
        query(core, state, root.clone(), LunQuery::Identity { devices: devices.clone(), needs_absence: true }).await?;
    }
    let interrupted = identity.pending_domain.is_some();
    let luns = compare_luns(state, accept.domain, &identity);
    let mut messages = vec![v1::SurveyLunsResponse { luns, disks: Vec::new(), interrupted }];
    if interrupted {
        return Ok(messages);
    }
    let mut stored: Vec<StoredDisk> = Vec::new();
    loop {
        let after = stored.last().map(|disk| disk.placement);
        let answer = query(core, state, root.clone(), LunQuery::Disks { devices: devices.clone(), after }).await?;
        let LunAnswer::Disks { disks, is_last } = answer else { return Err(bad_answer()) };
        stored.extend(disks);
        if is_last {
            break;
        }
        if stored.last().map(|disk| disk.placement) <= after {
            return Err(bad_answer());
        }
    }
    // The disks of a clone get ids that no catalog has.
    let empty = State::default();
    let catalog = if accept.domain.uuid() == identity.domain { state } else { &empty };
    for disks in compare_disks(catalog, accept.domain, &stored).chunks(DISKS_PER_MESSAGE) {
        messages.push(v1::SurveyLunsResponse { disks: disks.to_vec(), ..Default::default() });
    }
    Ok(messages)
}

fn compare_luns(state: &State, domain: DomainId, identity: &LunIdentity) -> Vec<v1::SurveyedLun> {
    let shown = |former: &Lun| v1::SurveyedLun {
        former_path: former.path.clone(),
        former_wwid: former.wwid.clone(),
        ..Default::default()
    };
    let mut luns = Vec::new();
    for (lun, former) in identity.luns.iter().zip(&identity.layout.luns) {
        luns.push(v1::SurveyedLun { path: lun.path.clone(), wwid: lun.wwid.clone(), ..shown(former) });
    }
    let known = block::layout(state, domain).into_iter().flat_map(|layout| &layout.luns);
    for lun in identity.absent.iter().chain(known) {
        if luns.iter().all(|other| other.wwid != lun.wwid && other.former_wwid != lun.wwid) {
            luns.push(shown(lun));
        }
    }
    luns
}

fn compare_disks(state: &State, domain: DomainId, stored: &[StoredDisk]) -> Vec<v1::SurveyedDisk> {
    let mut by_disk: BTreeMap<DiskId, Vec<&StoredDisk>> = BTreeMap::new();
    for found in stored {
        by_disk.entry(DiskId::from_uuid(found.disk.unwrap_or(found.placement))).or_default().push(found);
    }
    let mut disks: Vec<_> = by_disk.iter().filter_map(|(id, found)| compare_disk(state, domain, *id, found)).collect();
    for disk in state.disks_in_from(domain, DiskId::default()).filter(|disk| !by_disk.contains_key(&disk.id)) {
        let note = "the LUNs do not have it, so it becomes illegal".to_owned();
        disks.push(v1::SurveyedDisk {
            name: disk.name.to_string(),
            state: "missing".to_owned(),
            note,
            spans_luns: false,
        });
    }
    disks.sort_by(|disk, other| disk.name.cmp(&other.name));
    disks
}

fn compare_disk(state: &State, domain: DomainId, id: DiskId, placements: &[&StoredDisk]) -> Option<v1::SurveyedDisk> {
    let known = state.disks.get(&id);
    let recorded = placements.iter().find(|found| known.is_some_and(|disk| disk.placement.uuid() == found.placement));
    let found = recorded.or(placements.iter().find(|found| !found.is_superseded))?;
    let is_on_luns = |id: PlacementId| placements.iter().any(|found| found.placement == id.uuid());
    let size = state.chain(id).last().map_or(0, |leaf| leaf.virtual_size);
    let other_domain = known.and_then(|disk| state.domain_of(disk)).filter(|home| home.id != domain);
    let (word, mut notes) = if let Some(home) = other_domain {
        ("moved", vec![format!("the catalog has it in domain {}", home.name)])
    } else if let Some(problem) = found.problems.first() {
        ("damaged", vec![problem.clone()])
    } else if let Some(disk) = known {
        let has_same_volumes = disk.volumes.iter().map(|id| id.uuid()).eq(found.volumes.iter().copied());
        if !has_same_volumes {
            let volumes = plural(found.volumes.len() as u64, "volume");
            (
                "changed",
                vec![format!("its snapshots differ: {volumes} on the LUNs, {} in the catalog", disk.volumes.len())],
            )
        } else if found.virtual_bytes.abs_diff(size) >= SIZE_TOLERANCE {
            ("changed", vec![format!("it has {} bytes on the LUNs, and {size} in the catalog", found.virtual_bytes)])
        } else {
            ("same", Vec::new())
        }
    } else if state.garbage_in(domain).any(|row| row.trash.as_ref().is_some_and(|trash| is_on_luns(trash.placement.id)))
    {
        ("trashed", vec!["it stays in the trash, and is held there".to_owned()])
    } else {
        ("new", Vec::new())
    };
    if recorded.is_none() && placements.len() > 1 {
        notes.push(format!("it has {} placements", placements.len()));
    }
    if found.is_illegal && word != "trashed" {
        notes.push("the LUNs mark it as deleted or illegal".to_owned());
    }
    if found.was_in_use {
        notes.push("a VM was writing it".to_owned());
    }
    Some(v1::SurveyedDisk {
        name: known.map_or_else(|| found.name.clone(), |disk| disk.name.to_string()),
        state: word.to_owned(),
        note: notes.join("; "),
        spans_luns: found.spans_luns,
    })
}
