//! Disks, who has them, and what they consist of: attachments, volumes, placements.

use super::domain::domain_link;
use super::domain::way_to_activate;
use super::lock::of_resource;
use super::lock::session_link;
use super::parts::NAMED_MAX;
use super::parts::events;
use super::parts::fact;
use super::parts::link;
use super::parts::lock_link;
use super::parts::seconds;
use super::parts::txn_link;
use super::parts::way;
use crate::present;
use crate::services::cluster::status_checks::quoted;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::VolumeUser;
use sdm_state::remedies::remedies;
use sdm_state::tables::attachments::Attachment;
use sdm_state::tables::attachments::AttachmentState;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::locks::Resource;

/// Attachments, of several, that are given a way out each.
const WAYS_SHOWN: usize = 3;

pub(super) fn of_disk(state: &State, id: DiskId, now_ms: u64) -> v1::Explanation {
    let Some(disk) = state.disks.get(&id) else { return v1::Explanation::default() };
    let name = state.disk_word(id);
    let held = of_resource(state, &Resource::Disk(id), now_ms);
    let is_locked = held.state != "free";
    let size = disk.volumes.last().and_then(|leaf| state.volumes.get(leaf)).map_or(0, |leaf| leaf.virtual_size);
    let mut told = v1::Explanation {
        kind: "disk".to_owned(),
        id: id.to_string(),
        title: format!("a disk of {size} bytes, {} volumes", disk.volumes.len()),
        state: if is_locked {
            "locked"
        } else if !state.is_legal(disk) {
            "illegal"
        } else {
            state.attachments_of(id).next().map_or("free", |attachment| attachment.state.word())
        }
        .to_owned(),
        events: events(state, std::slice::from_ref(&name), None),
        not_safe: held.not_safe,
        blocks: held.blocks,
        ..Default::default()
    };
    if held.kind == "lock" {
        let lock = held.id.parse().ok().and_then(|id: u64| state.locks.get(&id));
        told.chain.extend(lock.map(|lock| lock_link(state, "locked by", lock)));
    }
    told.chain.extend(held.chain);
    if is_locked {
        told.ways_out = held.ways_out;
    }
    told.chain.extend(state.attachments_of(id).take(NAMED_MAX).map(|one| attachment_link(state, one)));
    told.ways_out.extend(state.attachments_of(id).take(WAYS_SHOWN).flat_map(|one| ways_to_detach(state, one)));
    told.ways_out.extend(state.domain_of(disk).and_then(|domain| way_to_activate(state, domain)));
    if !is_locked {
        told.ways_out.push(way("all of it", format!("sdm disk show {}", disk.name)));
    }
    if !state.is_legal(disk) {
        illegal(state, disk, &mut told);
    }
    if let Some(placement) = state.placements.get(&disk.placement) {
        told.chain.push(link("lies in", "placement", placement.id, format!("placement/{}", placement.id)));
        told.chain.push(domain_link(state, "of", placement.domain));
    }
    told.chain.push(txn_link(state, "made by", disk.created_by));
    told.facts.extend(disk.volumes.iter().take(NAMED_MAX).map(|volume| fact("volume", volume.to_string())));
    told.name = name;
    told
}

/// What it means that a volume of a disk is illegal, and what can be done.
fn illegal(state: &State, disk: &Disk, told: &mut v1::Explanation) {
    let volumes = disk.volumes.iter().filter_map(|id| state.volumes.get(id));
    for volume in volumes.filter(|volume| !volume.legal).take(NAMED_MAX) {
        told.facts
            .push(fact("illegal", format!("volume {} must not be used: {}", volume.id, barred_by(state, volume))));
        for remedy in ways_to_legality(state, Some(disk), volume) {
            told.ways_out.retain(|earlier| *earlier != remedy);
            told.ways_out.push(remedy);
        }
    }
}

fn barred_by(state: &State, volume: &Volume) -> String {
    let unknown = || "an operator said so, or it was not on the storage when that was read".to_owned();
    state.why_illegal(volume).unwrap_or_else(unknown)
}

fn ways_to_legality(state: &State, disk: Option<&Disk>, volume: &Volume) -> impl Iterator<Item = v1::WayOut> {
    remedies(state, disk, volume).into_iter().map(|(when, command)| way(when, command))
}

fn attachment_link(state: &State, attachment: &Attachment) -> v1::ExplainedLink {
    let owner = match attachment.session() {
        Some(session) => format!("for session {session}"),
        None => "durably".to_owned(),
    };
    v1::ExplainedLink {
        state: attachment.state.word().to_owned(),
        since_ms: match attachment.state {
            AttachmentState::Attached => attachment.since_ms,
            AttachmentState::Unfenced { since_ms } => since_ms,
        },
        text: format!(
            "{} at worker {}, {owner}, {}",
            attachment.access.word(),
            state.worker_word(attachment.worker),
            quoted(&attachment.by, &attachment.why)
        ),
        ..link("attached as", "attachment", attachment.token, format!("attachment/{}", attachment.token))
    }
}

/// How an attachment ends, in the words of the refusals that it causes: "when it is so: a command; when not: another".
fn ways_to_detach(state: &State, attachment: &Attachment) -> Vec<v1::WayOut> {
    let hint = present::attachment(state, attachment).hint;
    let ways = hint.split("; ").map(|one| match one.split_once(": ") {
        Some((when, command)) => way(when, command),
        None => way(one, ""),
    });
    ways.collect()
}

pub(super) fn of_volume(state: &State, id: VolumeId) -> v1::Explanation {
    let Some(volume) = state.volumes.get(&id) else { return v1::Explanation::default() };
    let users: Vec<v1::ExplainedLink> = state
        .volume_users(id)
        .take(NAMED_MAX)
        .map(|user| match user {
            VolumeUser::Disk(disk) => link("used by", "disk", disk, state.disk_word(disk)),
            VolumeUser::Trash(row) => link("used by", "garbage", row, format!("garbage/{row}")),
        })
        .collect();
    let snapshot = volume.snapshot.as_ref();
    let mut told = v1::Explanation {
        kind: if snapshot.is_some() { "snapshot" } else { "volume" }.to_owned(),
        id: id.to_string(),
        name: snapshot.map_or_else(|| format!("volume/{id}"), |snapshot| format!("snapshot/{}", snapshot.name)),
        title: format!("a {} volume of {} bytes", volume.format.word(), volume.virtual_size),
        state: if volume.legal { "legal" } else { "illegal" }.to_owned(),
        facts: vec![fact("allocated bytes", volume.allocated_bytes.to_string())],
        ..Default::default()
    };
    told.facts.extend(volume.parent.map(|parent| fact("parent", parent.to_string())));
    if let Some(snapshot) = snapshot {
        told.facts.push(fact("description", snapshot.description.clone()));
        told.chain.push(txn_link(state, "made by", snapshot.txn));
    }
    if !volume.legal {
        told.facts.push(fact("illegal", barred_by(state, volume)));
        told.ways_out.extend(ways_to_legality(state, None, volume));
    }
    told.ways_out.extend(users.first().map(|user| way("who uses it", format!("sdm explain {}", user.name))));
    told.chain.extend(users);
    told
}

pub(super) fn of_placement(state: &State, id: PlacementId) -> v1::Explanation {
    let Some(placement) = state.placements.get(&id) else { return v1::Explanation::default() };
    let name = format!("placement/{id}");
    v1::Explanation {
        kind: "placement".to_owned(),
        id: id.to_string(),
        title: format!("where {} lies", state.disk_word(placement.disk)),
        state: "current".to_owned(),
        chain: vec![
            link("of", "disk", placement.disk, state.disk_word(placement.disk)),
            domain_link(state, "in", placement.domain),
            txn_link(state, "made by", placement.txn),
        ],
        facts: vec![fact("token", placement.token.to_string())],
        events: events(state, std::slice::from_ref(&name), None),
        name,
        ..Default::default()
    }
}

pub(super) fn of_attachment(state: &State, id: Token) -> v1::Explanation {
    let Some(attachment) = state.attachments.get(&id) else { return v1::Explanation::default() };
    let disk = state.disk_word(attachment.disk);
    let worker = state.worker_word(attachment.worker);
    let name = format!("attachment/{id}");
    let mut told = v1::Explanation {
        kind: "attachment".to_owned(),
        id: id.to_string(),
        title: format!("{} access to {disk} at worker {worker}", attachment.access.word()),
        state: attachment.state.word().to_owned(),
        chain: vec![
            link("to", "disk", attachment.disk, disk.clone()),
            link("at", "worker", attachment.worker, format!("worker/{worker}")),
        ],
        facts: vec![
            fact("by", attachment.by.clone()),
            fact("why", attachment.why.clone()),
            fact("attached for", format!("{} s", seconds(state.meta.clock_ms, attachment.since_ms))),
        ],
        ways_out: ways_to_detach(state, attachment),
        events: events(state, std::slice::from_ref(&name), None),
        name,
        ..Default::default()
    };
    match attachment.session() {
        Some(session) => told.chain.push(session_link(state, "as long as", session)),
        None => told.facts.push(fact("lasts", "until it is detached")),
    }
    told.chain.push(txn_link(state, "given by", attachment.txn));
    told.ways_out.push(way("who has the disk", format!("sdm explain {disk}")));
    told
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::command::SessionRef;
    use sdm_state::tables::attachments::Access;
    use sdm_state::tables::attachments::AttachmentChange;
    use sdm_state::tables::members::FEATURE_LEVEL_MAX;
    use sdm_state::tables::txn::Spec;

    fn attach(sample: &mut Sample, session: Option<SessionRef>) {
        let (disk, worker) = (sample.disk("web-01").id, sample.worker("a").identity.id);
        let access = Access::Write;
        sample.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session }));
    }

    fn told(sample: &Sample) -> v1::Explanation {
        of_disk(&sample.state, sample.disk("web-01").id, sample.state.meta.clock_ms)
    }

    #[test]
    fn an_attached_disk_says_who_has_it_and_how_it_is_detached() {
        let mut sample = Sample::with_disk();
        assert_eq!(told(&sample).state, "free");
        sample.raise_feature_level(2);
        attach(&mut sample, None);
        let disk = told(&sample);
        assert_eq!((disk.state.as_str(), disk.chain[0].kind.as_str()), ("attached", "attachment"));
        assert_eq!(disk.chain[0].text, "write at worker a, durably, by op@example:1");
        assert!(disk.chain[0].since_ms > 0);
        assert_eq!(disk.ways_out[0].command, "sdm disk detach web-01 --host a");
        let attachment = sample.state.attachments.values().next().unwrap().token;
        assert_eq!(of_attachment(&sample.state, attachment).ways_out[0], disk.ways_out[0]);
        let lock = of_resource(&sample.state, &Resource::Disk(sample.disk("web-01").id), 0);
        assert_eq!((lock.state.as_str(), lock.ways_out[0].command.as_str()), ("free", "sdm explain disk/web-01"));
    }

    #[test]
    fn an_illegal_volume_says_who_barred_it_why_and_how_it_is_used_again() {
        let mut sample = Sample::with_disk();
        sample.raise_feature_level(FEATURE_LEVEL_MAX);
        let disk = sample.disk("web-01").id;
        let volume = sample.disk("web-01").volumes[0];
        sample.begin(Spec::SetVolumeLegality { disk, volume, legal: false });
        let way = format!("sdm volume set-legal {volume} --reason TEXT");
        for told in [told(&sample), of_volume(&sample.state, volume)] {
            assert_eq!(told.state, "illegal");
            let why = told.facts.iter().find(|fact| fact.name == "illegal").map(|fact| fact.value.as_str());
            assert!(why.is_some_and(|why| why.contains("said by op@example")), "{told:?}");
            assert!(told.ways_out.iter().any(|out| out.command == way), "{told:?}");
        }
    }

    #[test]
    fn what_a_lost_client_leaves_attached_names_the_proof_that_is_wanted() {
        let mut sample = Sample::with_disk();
        sample.raise_feature_level(2);
        let session = sample.open_client("vm-agent");
        attach(&mut sample, Some(session));
        assert!(told(&sample).chain[0].text.contains(&format!("for session {}", session.id)));
        sample.close(session);
        let disk = told(&sample);
        assert_eq!(disk.state, "unfenced");
        assert_eq!(disk.ways_out[0].command, "sdm disk detach web-01 --host a --stopped --reason TEXT");
        sample.lose("a");
        let disk = told(&sample);
        assert!(disk.ways_out[0].command.starts_with("sdm worker confirm-down a --session "), "{disk:?}");
    }

    #[test]
    fn a_disk_that_several_read_is_locked_by_each_of_them() {
        let mut sample = Sample::with_disk();
        let readers = [sample.begin_export("web-01"), sample.begin_export("web-01")];
        let disk = told(&sample);
        assert_eq!(disk.state, "locked");
        for (at, reader) in readers.iter().enumerate() {
            let lock = sample.state.txns.get(reader).unwrap().lock.unwrap();
            assert_eq!((disk.chain[at].kind.as_str(), &disk.chain[at].id), ("lock", &lock.to_string()));
            assert!(disk.chain[at].text.contains(&reader.to_string()), "{disk:?}");
            assert_eq!(disk.ways_out[at].command, format!("sdm lock explain {lock}"));
        }
    }
}
