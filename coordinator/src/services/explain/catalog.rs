//! Explains disks, attachments, volumes and placements.

use super::domain::activate_suggestion;
use super::domain::domain_link;
use super::lock::of_resource;
use super::lock::session_link;
use super::parts::ExplanationExt;
use super::parts::NAMED_MAX;
use super::parts::fact;
use super::parts::link;
use super::parts::lock_link;
use super::parts::outline;
use super::parts::seconds;
use super::parts::suggestion;
use super::parts::txn_link;
use super::vm::vm_link;
use crate::present;
use crate::services::cluster::status_checks::attribution;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::VolumeUser;
use sdm_state::remedies::remedies;
use sdm_state::runs;
use sdm_state::tables::attachments::Attachment;
use sdm_state::tables::attachments::AttachmentState;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::locks::Resource;

/// The most attachments of a disk for which a detach command is suggested.
const DETACH_SUGGESTIONS_MAX: usize = 3;

pub(super) fn of_disk(state: &State, id: DiskId, now_ms: u64) -> v1::Explanation {
    let Some(disk) = state.disks.get(&id) else { return v1::Explanation::default() };
    let name = state.disk_label(id);
    let held = of_resource(state, &Resource::Disk(id), now_ms);
    let is_locked = held.state != "free";
    let size = disk.volumes.last().and_then(|leaf| state.volumes.get(leaf)).map_or(0, |leaf| leaf.virtual_size);
    let mut explanation = v1::Explanation {
        title: format!("a disk of {size} bytes, {}", present::plural(disk.volumes.len(), "volume")),
        state: if is_locked {
            "locked"
        } else if !state.is_legal(disk) {
            "illegal"
        } else {
            state.attachments_of(id).next().map_or("free", |attachment| attachment.state.as_str())
        }
        .to_owned(),
        not_safe: held.not_safe,
        blocks: held.blocks,
        ..outline(state, "disk", id, name)
    };
    if held.kind == "lock" {
        let lock = held.id.parse().ok().and_then(|id: u64| state.locks.get(&id));
        explanation.chain.extend(lock.map(|lock| lock_link(state, "locked by", lock)));
    }
    explanation.chain.extend(held.chain);
    if is_locked {
        explanation.ways_out = held.ways_out;
    }
    explanation.chain.extend(state.attachments_of(id).take(NAMED_MAX).map(|one| attachment_link(state, one)));
    explanation
        .ways_out
        .extend(state.attachments_of(id).take(DETACH_SUGGESTIONS_MAX).flat_map(|one| detach_suggestions(state, one)));
    explanation.ways_out.extend(state.domain_of(disk).and_then(|domain| activate_suggestion(state, domain)));
    if !is_locked {
        explanation.suggest("show the disk's details", format!("sdm disk show {}", disk.name));
    }
    if !state.is_legal(disk) {
        illegal(state, disk, &mut explanation);
    }
    if let Some(placement) = state.placements.get(&disk.placement) {
        explanation.chain.push(link("lies in", "placement", placement.id, format!("placement/{}", placement.id)));
        explanation.chain.push(domain_link(state, "of", placement.domain));
    }
    explanation.chain.push(txn_link(state, "made by", disk.created_by));
    explanation.facts.extend(disk.volumes.iter().take(NAMED_MAX).map(|volume| fact("volume", volume.to_string())));
    explanation
}

/// Adds the reason and the remedies for each illegal volume of the disk.
fn illegal(state: &State, disk: &Disk, explanation: &mut v1::Explanation) {
    let volumes = disk.volumes.iter().filter_map(|id| state.volumes.get(id));
    for volume in volumes.filter(|volume| !volume.legal).take(NAMED_MAX) {
        explanation
            .add_fact("illegal", format!("volume {} must not be used: {}", volume.id, illegal_reason(state, volume)));
        for remedy in legality_suggestions(state, Some(disk), volume) {
            explanation.ways_out.retain(|earlier| *earlier != remedy);
            explanation.ways_out.push(remedy);
        }
    }
}

fn illegal_reason(state: &State, volume: &Volume) -> String {
    let unknown = || "an operator set it illegal, or it was missing when the storage was read".to_owned();
    state.why_illegal(volume).unwrap_or_else(unknown)
}

fn legality_suggestions(state: &State, disk: Option<&Disk>, volume: &Volume) -> impl Iterator<Item = v1::WayOut> {
    remedies(state, disk, volume).into_iter().map(|(when, command)| suggestion(when, command))
}

pub(super) fn attachment_link(state: &State, attachment: &Attachment) -> v1::ExplainedLink {
    let by = || attribution(&attachment.by, &attachment.why);
    let owner = match (attachment.session(), runs::run_of_attachment(state, attachment)) {
        (Some(session), _) => format!("for session {session}, {}", by()),
        (None, Some(run)) => format!("for VM {}", runs::vm_label(&run.name)),
        (None, None) => format!("persistent, {}", by()),
    };
    v1::ExplainedLink {
        state: attachment.state.as_str().to_owned(),
        since_ms: match attachment.state {
            AttachmentState::Attached => attachment.since_ms,
            AttachmentState::Unfenced { since_ms } => since_ms,
        },
        text: format!("{} on worker {}, {owner}", attachment.access.as_str(), state.worker_label(attachment.worker)),
        ..link("attached as", "attachment", attachment.token, format!("attachment/{}", attachment.token))
    }
}

fn detach_suggestions(state: &State, attachment: &Attachment) -> Vec<v1::WayOut> {
    suggestions(&present::attachment(state, attachment).hint)
}

/// Splits a hint of the form "condition: command; condition: command".
pub(super) fn suggestions(hint: &str) -> Vec<v1::WayOut> {
    let ways = hint.split("; ").map(|one| match one.split_once(": ") {
        Some((when, command)) => suggestion(when, command),
        None => suggestion(one, ""),
    });
    ways.collect()
}

pub(super) fn of_volume(state: &State, id: VolumeId) -> v1::Explanation {
    let Some(volume) = state.volumes.get(&id) else { return v1::Explanation::default() };
    let users: Vec<v1::ExplainedLink> = state
        .volume_users(id)
        .take(NAMED_MAX)
        .map(|user| match user {
            VolumeUser::Disk(disk) => link("used by", "disk", disk, state.disk_label(disk)),
            VolumeUser::Trash(row) => link("used by", "garbage", row, format!("garbage/{row}")),
        })
        .collect();
    let snapshot = volume.snapshot.as_ref();
    let mut explanation = v1::Explanation {
        kind: if snapshot.is_some() { "snapshot" } else { "volume" }.to_owned(),
        id: id.to_string(),
        name: snapshot.map_or_else(|| format!("volume/{id}"), |snapshot| format!("snapshot/{}", snapshot.name)),
        title: format!("a {} volume of {} bytes", volume.format.as_str(), volume.virtual_size),
        state: if volume.legal { "legal" } else { "illegal" }.to_owned(),
        facts: vec![fact("allocated bytes", volume.allocated_bytes.to_string())],
        ..Default::default()
    };
    explanation.facts.extend(volume.parent.map(|parent| fact("parent", parent.to_string())));
    if let Some(snapshot) = snapshot {
        explanation.facts.extend(snapshot.id.map(|id| fact("snapshot id", id.to_string())));
        explanation.add_fact("description", snapshot.description.clone());
        explanation.chain.push(txn_link(state, "made by", snapshot.txn));
    }
    if !volume.legal {
        explanation.add_fact("illegal", illegal_reason(state, volume));
        explanation.ways_out.extend(legality_suggestions(state, None, volume));
    }
    explanation
        .ways_out
        .extend(users.first().map(|user| suggestion("see what uses the volume", format!("sdm explain {}", user.name))));
    explanation.chain.extend(users);
    explanation
}

pub(super) fn of_placement(state: &State, id: PlacementId) -> v1::Explanation {
    let Some(placement) = state.placements.get(&id) else { return v1::Explanation::default() };
    let noun = if state.extent_maps.contains(&id) { "extents" } else { "directory" };
    v1::Explanation {
        title: format!("the {noun} of {}", state.disk_label(placement.disk)),
        state: "current".to_owned(),
        chain: vec![
            link("of", "disk", placement.disk, state.disk_label(placement.disk)),
            domain_link(state, "in", placement.domain),
            txn_link(state, "made by", placement.txn),
        ],
        facts: vec![fact("token", placement.token.to_string())],
        ..outline(state, "placement", id, format!("placement/{id}"))
    }
}

pub(super) fn of_attachment(state: &State, id: Token) -> v1::Explanation {
    let Some(attachment) = state.attachments.get(&id) else { return v1::Explanation::default() };
    let disk = state.disk_label(attachment.disk);
    let worker = state.worker_label(attachment.worker);
    let mut explanation = v1::Explanation {
        title: format!("{} access to {disk} on worker {worker}", attachment.access.as_str()),
        state: attachment.state.as_str().to_owned(),
        chain: vec![
            link("to", "disk", attachment.disk, disk.clone()),
            link("at", "worker", attachment.worker, format!("worker/{worker}")),
        ],
        facts: vec![
            fact("by", attachment.by.clone()),
            fact("why", attachment.why.clone()),
            fact("attached for", format!("{} s", seconds(state.meta.clock_ms, attachment.since_ms))),
        ],
        ways_out: detach_suggestions(state, attachment),
        ..outline(state, "attachment", id, format!("attachment/{id}"))
    };
    match (attachment.session(), runs::run_of_attachment(state, attachment)) {
        (Some(session), _) => explanation.chain.push(session_link(state, "as long as", session)),
        (None, Some(run)) => explanation.chain.push(vm_link(state, "as long as", run)),
        (None, None) => explanation.add_fact("lasts", "until it is detached"),
    }
    explanation.chain.extend(attachment.granted_by().map(|txn| txn_link(state, "given by", txn)));
    explanation.suggest("see what uses the disk", format!("sdm explain {disk}"));
    explanation
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::command::SessionRef;
    use sdm_state::tables::attachments::Access;
    use sdm_state::tables::attachments::AttachmentChange;
    use sdm_state::tables::txn::Spec;

    fn attach(sample: &mut Sample, session: Option<SessionRef>) {
        let (disk, worker) = (sample.disk("web-01").id, sample.worker("a").identity.id);
        let access = Access::Write;
        sample.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session }));
    }

    fn explanation(sample: &Sample) -> v1::Explanation {
        of_disk(&sample.state, sample.disk("web-01").id, sample.state.meta.clock_ms)
    }

    #[test]
    fn attached_disk_shows_holder_and_detach_command() {
        let mut sample = Sample::with_disk();
        assert_eq!(explanation(&sample).state, "free");
        attach(&mut sample, None);
        let disk = explanation(&sample);
        assert_eq!((disk.state.as_str(), disk.chain[0].kind.as_str()), ("attached", "attachment"));
        assert_eq!(disk.chain[0].text, "write on worker a, persistent, by op@example:1");
        assert!(disk.chain[0].since_ms > 0);
        assert_eq!(disk.ways_out[0].command, "sdm disk detach web-01 --host a");
        let attachment = sample.state.attachments.values().next().unwrap().token;
        assert_eq!(of_attachment(&sample.state, attachment).ways_out[0], disk.ways_out[0]);
        let lock = of_resource(&sample.state, &Resource::Disk(sample.disk("web-01").id), 0);
        assert_eq!((lock.state.as_str(), lock.ways_out[0].command.as_str()), ("free", "sdm explain disk/web-01"));
    }

    #[test]
    fn an_illegal_volume_shows_who_marked_it_and_the_remedy() {
        let mut sample = Sample::with_disk();
        let disk = sample.disk("web-01").id;
        let volume = sample.disk("web-01").volumes[0];
        sample.begin(Spec::SetVolumeLegality { disk, volume, legal: false });
        let suggestion = format!("sdm volume set-legal {volume} --reason TEXT");
        for explanation in [explanation(&sample), of_volume(&sample.state, volume)] {
            assert_eq!(explanation.state, "illegal");
            let why = explanation.facts.iter().find(|fact| fact.name == "illegal").map(|fact| fact.value.as_str());
            assert!(why.is_some_and(|why| why.contains("marked by op@example")), "{explanation:?}");
            assert!(explanation.ways_out.iter().any(|out| out.command == suggestion), "{explanation:?}");
        }
    }

    #[test]
    fn lost_client_attachment_names_required_proof() {
        let mut sample = Sample::with_disk();
        let session = sample.open_client("vm-agent");
        attach(&mut sample, Some(session));
        assert!(explanation(&sample).chain[0].text.contains(&format!("for session {}", session.id)));
        sample.close(session);
        let disk = explanation(&sample);
        assert_eq!(disk.state, "unfenced");
        assert_eq!(disk.ways_out[0].command, "sdm disk detach web-01 --host a --stopped --reason TEXT");
        sample.lose("a");
        let disk = explanation(&sample);
        assert!(disk.ways_out[0].command.starts_with("sdm worker confirm-down a --session "), "{disk:?}");
    }

    #[test]
    fn disk_with_several_readers_shows_each_lock() {
        let mut sample = Sample::with_disk();
        let readers = [sample.begin_export("web-01"), sample.begin_export("web-01")];
        let disk = explanation(&sample);
        assert_eq!(disk.state, "locked");
        for (at, reader) in readers.iter().enumerate() {
            let lock = sample.state.txns.get(reader).unwrap().lock.unwrap();
            assert_eq!((disk.chain[at].kind.as_str(), &disk.chain[at].id), ("lock", &lock.to_string()));
            assert!(disk.chain[at].text.contains(&reader.to_string()), "{disk:?}");
            assert_eq!(disk.ways_out[at].command, format!("sdm lock explain {lock}"));
        }
    }
}
