//! Resolves an id or a name to all objects that match. There may be several: locks, jobs, sessions, members and events
//! are all numbered by log index, and objects of different kinds may share a name.

use super::parts::link;
use crate::services::lock::resource;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::Id;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id::id_prefix;
use sdm_proto::request_id::issued_at_ms;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::job_work;
use sdm_state::job_control::txn_of_job;
use sdm_state::runs;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::locks::Resource;
use uuid::Uuid;

/// An object that can be explained.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Object {
    Lock(u64),
    Resource(Resource),
    Session(u64),
    Txn(TxnId),
    Job(u64),
    Attempt(Token),
    Event(u64),
    Member(u64),
    Worker(WorkerId),
    Domain(DomainId),
    Disk(DiskId),
    Volume(VolumeId),
    Placement(PlacementId),
    Garbage(Token),
    Plan(u64),
    Attachment(Token),
    Vm(Uuid),
    Replica(Name),
}

const OBJECT_BYTES_MAX: usize = 256;

/// The kinds that may prefix an id or a name.
const NOUNS: &str = "lock, session, txn, job, token, event, member, worker, domain, disk, snapshot, volume, placement, \
                     garbage, gc-plan, attachment, vm, replica, user, name, resource";

/// All objects that match `text`. The result is never empty.
pub(super) fn find(state: &State, text: &str) -> Result<Vec<Object>, Refusal> {
    if text.is_empty() || text.len() > OBJECT_BYTES_MAX {
        let message = format!("an id or a name must be 1 to {OBJECT_BYTES_MAX} bytes long");
        return Err(Refusal::new(Class::Invalid, Reason::BadObject, message).hint("sdm explain disk/web-01"));
    }
    let found = match text.split_once('/') {
        Some(("user" | "name", _)) => vec![Object::Resource(resource(state, text)?)],
        Some(("resource", rest)) => vec![Object::Resource(resource(state, rest)?)],
        Some((noun, rest)) if is_noun(noun) => of_noun(state, noun, rest),
        Some(_) => Vec::new(),
        None => [
            "lock",
            "session",
            "txn",
            "job",
            "token",
            "event",
            "member",
            "worker",
            "domain",
            "disk",
            "volume",
            "placement",
            "garbage",
            "gc-plan",
            "attachment",
            "snapshot",
            "vm",
            "replica",
        ]
        .into_iter()
        .flat_map(|noun| of_noun(state, noun, text))
        .collect(),
    };
    let mut found = drop_fallback_matches(state, found);
    // A snapshot and its volume usually have the same id.
    found.dedup_by(|one, other| matches!((one, other), (Object::Volume(one), Object::Volume(other)) if one == other));
    if found.is_empty() {
        found = in_garbage(state, text);
    }
    if found.is_empty() {
        found = by_id_prefix(state, text);
    }
    if found.is_empty() { Err(unknown(state, text)) } else { Ok(found) }
}

/// Whether the object `kind/name` exists. Unlike `find`, this does not search the garbage.
pub(crate) fn exists(state: &State, object: &str) -> bool {
    object.split_once('/').is_some_and(|(noun, name)| !of_noun(state, noun, name).is_empty())
}

/// Drops forgotten domains and events if anything else matches. A forgotten domain's name may have been reused, and an
/// object that a log entry created has the same number as that entry's events.
fn drop_fallback_matches(state: &State, mut found: Vec<Object>) -> Vec<Object> {
    let is_meant = |object: &Object| match object {
        Object::Domain(id) => state.domains.contains(id),
        Object::Event(_) => false,
        _ => true,
    };
    if found.iter().any(is_meant) {
        found.retain(is_meant);
    }
    found
}

/// Finds garbage by its former identity: the name or id of a disk in the trash, or the id of a placement or domain.
fn in_garbage(state: &State, text: &str) -> Vec<Object> {
    let (noun, word) = text.split_once('/').map_or((None, text), |(noun, word)| (Some(noun), word));
    let id = Uuid::try_parse(word).ok();
    let may_be = |known: &str| noun.is_none_or(|noun| noun == known);
    let is_disk = |disk: &Disk| disk.name.as_str() == word || Some(disk.id.uuid()) == id;
    let is_meant = |row: &&Garbage| {
        (may_be("disk") && row.trash.as_ref().is_some_and(|kept| is_disk(&kept.disk)))
            || (may_be("placement") && row.placement.is_some_and(|placement| Some(placement.uuid()) == id))
            || (may_be("domain") && row.place.whole_domain && Some(row.place.domain.uuid()) == id)
    };
    state.garbage.values().filter(is_meant).map(|row| Object::Garbage(row.id)).take(super::parts::NAMED_MAX).collect()
}

/// Finds objects by the start of their id, as the status page abbreviates it.
fn by_id_prefix(state: &State, text: &str) -> Vec<Object> {
    let (noun, word) = text.split_once('/').map_or((None, text), |(noun, word)| (Some(noun), word));
    let Some(prefix) = id_prefix(word) else { return Vec::new() };
    let ids = (state.txns.values().map(|row| ("txn", row.id.uuid())))
        .chain(state.disks.values().map(|row| ("disk", row.id.uuid())))
        .chain(state.volumes.values().map(|row| ("volume", row.id.uuid())))
        .chain(state.placements.values().map(|row| ("placement", row.id.uuid())))
        .chain(state.domains.values().map(|row| ("domain", row.id.uuid())))
        .chain(state.workers.values().map(|row| ("worker", row.identity.id.uuid())))
        .chain(state.runs.values().map(|row| ("vm", row.id)));
    let ids = ids.filter(|(kind, _)| noun.is_none_or(|noun| noun == *kind)).map(|(kind, id)| (kind, id.to_string()));
    let matching = ids.filter(|(_, id)| id.starts_with(&prefix)).take(super::parts::NAMED_MAX);
    matching.flat_map(|(kind, id)| of_noun(state, kind, &id)).collect()
}

fn is_noun(noun: &str) -> bool {
    NOUNS.split(", ").any(|known| known == noun.trim()) || matches!(noun, "transaction" | "request" | "plan")
}

/// The objects of one kind that match `text`.
fn of_noun(state: &State, noun: &str, text: &str) -> Vec<Object> {
    let number = text.parse::<u64>().ok();
    let token = text.parse::<Token>().ok();
    let uuid = Uuid::try_parse(text).ok();
    let name = text.parse::<Name>().ok();
    let one = |object: Option<Object>| object.into_iter().collect();
    match noun {
        "lock" => {
            let by_number = number.filter(|id| state.locks.contains(id));
            let of_token = |token| state.locks.values().find(|lock| lock.granted.is_some_and(|own| own.token == token));
            one(by_number.or_else(|| token.and_then(of_token).map(|lock| lock.id)).map(Object::Lock))
        }
        "session" => one(number.filter(|id| state.sessions.contains(id)).map(Object::Session)),
        "txn" | "transaction" | "request" => {
            one(uuid.map(Id::from_uuid).filter(|id| state.txns.contains(id)).map(Object::Txn))
        }
        "job" => {
            let is_running = |id: &u64| txn_of_job(state, *id).and_then(|txn| job_work(state, txn)).is_some();
            one(number.filter(is_running).map(Object::Job))
        }
        "token" => one(token.filter(|token| state.attempt(*token).is_some()).map(Object::Attempt)),
        "event" => {
            let has_events =
                |index: &u64| state.events.from_key(&(*index, 0)).next().is_some_and(|(key, _)| key.0 == *index);
            one(number.filter(has_events).map(Object::Event))
        }
        "member" => {
            let by_name = || state.members.values().find(|member| member.name.as_str() == text).map(|member| member.id);
            one(number.filter(|id| state.members.contains(id)).or_else(by_name).map(Object::Member))
        }
        "worker" => {
            let by_name =
                || state.workers.values().find(|row| row.identity.name.as_str() == text).map(|row| row.identity.id);
            one(uuid.map(Id::from_uuid).filter(|id| state.workers.contains(id)).or_else(by_name).map(Object::Worker))
        }
        "domain" => {
            let by_name = || name.as_ref().and_then(|name| state.domain_named(name)).map(|domain| domain.id);
            let known = |id: &DomainId| state.domains.contains(id) || state.forgotten.contains(id);
            // Several forgotten domains may have had this name. Take the latest.
            let forgotten = || {
                let named = state.forgotten.values().filter(|row| name.as_ref() == Some(&row.name));
                named.max_by_key(|row| row.at_ms).map(|row| row.domain)
            };
            let found = uuid.map(Id::from_uuid).filter(known).or_else(by_name).or_else(forgotten);
            one(found.map(Object::Domain))
        }
        "disk" => {
            let by_name = || name.as_ref().and_then(|name| state.disk_named(name)).map(|disk| disk.id);
            one(uuid.map(Id::from_uuid).filter(|id| state.disks.contains(id)).or_else(by_name).map(Object::Disk))
        }
        "volume" => one(uuid.map(Id::from_uuid).filter(|id| state.volumes.contains(id)).map(Object::Volume)),
        "snapshot" => snapshots(state, text),
        "replica" => one(name.filter(|name| state.replicas.contains(name)).map(Object::Replica)),
        "placement" => one(uuid.map(Id::from_uuid).filter(|id| state.placements.contains(id)).map(Object::Placement)),
        "garbage" => one(token.filter(|id| state.garbage.contains(id)).map(Object::Garbage)),
        "gc-plan" | "plan" => one(number.filter(|id| state.gc_plans.contains(id)).map(Object::Plan)),
        "attachment" => one(token.filter(|id| state.attachments.contains(id)).map(Object::Attachment)),
        "vm" => {
            let named = runs::runs_named(state, text).take(super::parts::NAMED_MAX).map(|run| run.id);
            let stopped =
                runs::find_definition(state, text).ok().map(|row| row.id).filter(|id| !state.runs.contains(id));
            uuid.filter(|id| state.runs.contains(id)).into_iter().chain(named).chain(stopped).map(Object::Vm).collect()
        }
        _ => Vec::new(),
    }
}

/// Snapshots with this name or id, on any disk or (DISK/NAME) on one.
fn snapshots(state: &State, text: &str) -> Vec<Object> {
    let (disk, name) = text.split_once('/').map_or((None, text), |(disk, name)| (Some(disk), name));
    let id = Uuid::try_parse(name).ok().map(Id::from_uuid);
    if id.is_none() && name.parse::<Name>().is_err() {
        return Vec::new();
    }
    let of_disk = |volume: &&sdm_state::tables::catalog::Volume| {
        disk.is_none_or(|disk| state.disks.get(&volume.disk).is_some_and(|row| row.name.as_str() == disk))
    };
    let named = state.volumes.values().filter(|volume| match id {
        Some(_) => volume.snapshot_id() == id,
        None => volume.snapshot.as_ref().is_some_and(|snapshot| snapshot.name.as_str() == name),
    });
    named.filter(of_disk).map(|volume| Object::Volume(volume.id)).take(super::parts::NAMED_MAX).collect()
}

/// Describes one of several matches, with the prefixed name that selects it.
pub(super) fn candidate(state: &State, object: &Object) -> v1::ExplainedLink {
    let numbered = |kind: &str, id: &dyn std::fmt::Display| link("", kind, id, format!("{kind}/{id}"));
    match object {
        Object::Lock(id) => {
            let lock = state.locks.get(id);
            v1::ExplainedLink {
                text: lock.map(|lock| state.describe_lock_resources(lock)).unwrap_or_default(),
                ..numbered("lock", id)
            }
        }
        Object::Resource(resource) => numbered("resource", resource),
        Object::Session(id) => numbered("session", id),
        Object::Txn(id) => super::parts::txn_link(state, "", *id),
        Object::Job(id) => numbered("job", id),
        Object::Attempt(token) => numbered("token", token),
        Object::Event(index) => numbered("event", index),
        Object::Member(id) => {
            let name = state.members.get(id).map(|member| member.name.to_string()).unwrap_or_default();
            link("", "member", id, format!("member/{name}"))
        }
        Object::Worker(id) => link("", "worker", id, format!("worker/{}", state.worker_label(*id))),
        Object::Domain(id) => match state.forgotten.get(id) {
            Some(row) => {
                let text = format!("{}, forgotten", row.name);
                v1::ExplainedLink { text, ..numbered("domain", id) }
            }
            None => link("", "domain", id, state.resource_name(&Resource::Domain(*id))),
        },
        Object::Disk(id) => link("", "disk", id, state.disk_label(*id)),
        Object::Volume(id) => {
            let of = state.volumes.get(id).map(|volume| state.disk_label(volume.disk)).unwrap_or_default();
            v1::ExplainedLink { text: format!("of {of}"), ..numbered("volume", id) }
        }
        Object::Placement(id) => numbered("placement", id),
        Object::Garbage(id) => {
            let text = state.garbage.get(id).map(|row| row.evidence.clone()).unwrap_or_default();
            v1::ExplainedLink { text: text.into(), ..numbered("garbage", id) }
        }
        Object::Plan(id) => numbered("gc-plan", id),
        Object::Attachment(id) => numbered("attachment", id),
        Object::Replica(name) => super::parts::link("", "replica", name, format!("replica/{name}")),
        Object::Vm(id) => match state.runs.get(id) {
            Some(run) => super::vm::vm_link(state, "", run),
            None => link("", "vm", id, super::vm::of_vm(state, *id).name),
        },
    }
}

fn unknown(state: &State, text: &str) -> Refusal {
    let shown: String = text.chars().take(80).collect();
    let message = format!("no object has the id or name {shown:?}");
    let hint = match text.rsplit('/').next().and_then(|id| id.parse::<TxnId>().ok()) {
        Some(id) => {
            let hours = state.meta.settings.request_window_ms / 3_600_000;
            let issued = issued_at_ms(id).map(|at| {
                let ago = state.meta.clock_ms.saturating_sub(at) / 1000;
                format!("; as a request id it was issued {ago} s ago")
            });
            format!(
                "searched transactions, disks, domains, volumes, placements, workers and garbage; \
                     transaction results are kept for at most {hours} h, and only the last {}; a request that \
                     was refused before it started is not recorded{}; the history has older transactions \
                     (sdm txn show {id}) and deleted disks (sdm txn list --kind disk-delete)",
                state.meta.settings.finished_txns_max,
                issued.unwrap_or_default()
            )
        }
        None => {
            let name = text.strip_prefix("disk/").unwrap_or(text).parse::<Name>().ok();
            let history =
                name.map(|name| format!("if it was deleted, see its history: sdm txn list --object {name}; "));
            format!(
                "{}searched these kinds: {NOUNS}; see sdm disk list, sdm lock list, sdm events",
                history.unwrap_or_default()
            )
        }
    };
    Refusal::new(Class::NotFound, Reason::NothingKnown, message).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn everything_is_found_by_its_id_and_by_its_name() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let state = &sample.state;
        let disk = sample.disk("web-01").clone();
        let lock = state.txns.get(&mover).unwrap().lock.unwrap();
        let find = |text: String| find(state, &text).unwrap_or_else(|refusal| panic!("{text}: {refusal}"));
        assert_eq!(find("web-01".into()), [Object::Disk(disk.id)]);
        assert_eq!(find(disk.id.to_string()), [Object::Disk(disk.id)]);
        assert_eq!(find("disk/web-01".into()), [Object::Disk(disk.id)]);
        assert_eq!(find("nfs1".into()), [Object::Domain(sample.domain("nfs1").id)]);
        assert_eq!(find(disk.placement.to_string()), [Object::Placement(disk.placement)]);
        assert_eq!(find(disk.volumes[0].to_string()), [Object::Volume(disk.volumes[0])]);
        assert_eq!(find(mover.to_string()), [Object::Txn(mover)]);
        assert_eq!(find("a".into()), [Object::Worker(sample.worker("a").identity.id)]);
        assert_eq!(find("m1".into()), [Object::Member(1)]);
        assert_eq!(find(format!("lock/{lock}")), [Object::Lock(lock)]);
        let both = find(lock.to_string());
        assert!(both.contains(&Object::Lock(lock)) && both.contains(&Object::Job(lock)), "{both:?}");
        let attempt = sample.only_job().work.attempt.as_ref().unwrap().token;
        assert_eq!(find(attempt.to_string()), [Object::Attempt(attempt)]);
        let session = sample.session("a").id;
        assert!(find(session.to_string()).contains(&Object::Session(session)));
        assert_eq!(find("resource/disk/web-01".into()), [Object::Resource(Resource::Disk(disk.id))]);
        assert_eq!(find("user/backup".into()), [Object::Resource(Resource::User("backup".into()))]);
    }

    #[test]
    fn unknown_object_refusal_lists_searched_kinds() {
        let sample = Sample::with_disk();
        let refusal = find(&sample.state, "nothing").unwrap_err();
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::NotFound, "NOTHING_KNOWN"));
        assert!(refusal.hint.as_str().contains("searched these kinds: lock, session"), "{refusal}");
        let refusal = find(&sample.state, "0f0f0f0f-1111-4222-8333-444444444444").unwrap_err();
        assert!(refusal.hint.as_str().contains("kept for at most 24 h"), "{refusal}");
        assert_eq!(find(&sample.state, "").unwrap_err().reason, "BAD_OBJECT");
    }

    #[test]
    fn garbage_is_found_by_former_name() {
        let mut sample = Sample::with_disk();
        let disk = sample.disk("web-01").clone();
        let trash = sample.delete_to_trash("web-01");
        let (id, placement) = (disk.id, disk.placement);
        let words = ["web-01".into(), "disk/web-01".into(), id.to_string(), format!("disk/{id}")];
        for text in words.into_iter().chain([placement.to_string(), format!("placement/{placement}")]) {
            assert_eq!(find(&sample.state, &text), Ok(vec![Object::Garbage(trash)]), "{text}");
        }
        assert_eq!(find(&sample.state, "domain/web-01").unwrap_err().reason, "NOTHING_KNOWN");
        let leaf = disk.volumes[0];
        assert_eq!(find(&sample.state, &leaf.to_string()), Ok(vec![Object::Volume(leaf)]));
        let explanation = super::super::catalog::of_volume(&sample.state, leaf);
        assert_eq!(explanation.ways_out[0].command, format!("sdm explain garbage/{trash}"));
        // The name now refers to the new disk. The old disk is found only by its id.
        sample.make_disk("web-01");
        let new = sample.disk("web-01").id;
        assert_eq!(find(&sample.state, "disk/web-01"), Ok(vec![Object::Disk(new)]));
        assert_eq!(find(&sample.state, &id.to_string()), Ok(vec![Object::Garbage(trash)]));
    }

    #[test]
    fn number_finds_plan_and_prefix_finds_events() {
        let mut sample = Sample::with_disk();
        sample.delete_to_trash("web-01");
        let plan = sample.plan_collection();
        for text in [plan.to_string(), format!("gc-plan/{plan}"), format!("plan/{plan}")] {
            assert_eq!(find(&sample.state, &text), Ok(vec![Object::Plan(plan)]), "{text}");
        }
        assert_eq!(find(&sample.state, &format!("event/{plan}")), Ok(vec![Object::Event(plan)]));
    }

    #[test]
    fn a_forgotten_domain_is_found_by_its_id_and_by_its_name() {
        let mut sample = Sample::new();
        let domain = sample.domain("nfs1").id;
        sample.see("a", "nfs1", Some("it is gone"));
        let txn = sample.begin(sdm_state::tables::txn::Spec::Domain(
            sdm_state::tables::txn::domain_spec::DomainChange::Forget { domain },
        ));
        assert!(!sample.state.domains.contains(&domain), "{:?}", sample.state.txns.get(&txn));
        for text in [domain.to_string(), "nfs1".into(), "domain/nfs1".into()] {
            assert_eq!(find(&sample.state, &text), Ok(vec![Object::Domain(domain)]), "{text}");
        }
        let explanation = super::super::domain::of_domain(&sample.state, domain);
        assert_eq!((explanation.state.as_str(), explanation.name.as_str()), ("forgotten", "domain/nfs1"));
        assert!(explanation.facts.iter().any(|fact| fact.value == "op@example:1"), "{explanation:?}");
        assert!(
            explanation.ways_out.iter().any(|suggestion| suggestion.command == format!("sdm txn show {txn}")),
            "{explanation:?}"
        );
    }
}
