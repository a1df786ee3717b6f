//! Resolves names and ids in requests. A UUID is always an id and anything else must be a name, so the two cannot be
//! confused. A failed lookup suggests existing names.

use crate::present::worker_state;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id::id_prefix;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::gc::garbage::Garbage;
use uuid::Uuid;

/// Names that a refusal lists at most.
const SUGGESTIONS_MAX: usize = 5;

/// The most rows that are scanned for similar names, to bound the cost of a refusal.
const ROWS_SCANNED_MAX: usize = 2_000;

/// Validates a new name.
pub(crate) fn new_name(text: &str) -> Result<Name, Refusal> {
    text.parse::<Name>().map_err(|error| {
        Refusal::new(Class::Invalid, Reason::BadName, error.to_string())
            .hint("a name has 1 to 128 letters, digits, '.', '_' or '-', and begins with a letter or digit")
    })
}

pub(crate) fn txn_id(text: &str) -> Result<TxnId, Refusal> {
    text.parse().map_err(|_| {
        let message = format!("{:?} is not a transaction id", short(text));
        Refusal::new(Class::Invalid, Reason::BadRequestId, message)
            .hint("a transaction id is a UUID; see sdm txn list --verbose")
    })
}

/// Like [`txn_id`], but also accepts the start of the id of one transaction in the state.
pub(crate) fn txn_id_or_prefix(state: &State, text: &str) -> Result<TxnId, Refusal> {
    const MATCHES_SHOWN: usize = 8;
    if text.parse::<TxnId>().is_ok() {
        return txn_id(text);
    }
    let Some(prefix) = id_prefix(text) else { return txn_id(text) };
    let found: Vec<_> = state.txns.values().filter(|txn| txn.id.to_string().starts_with(&prefix)).collect();
    match found[..] {
        [txn] => Ok(txn.id),
        [] => {
            let message = format!("no recent transaction has an id that starts with {prefix}");
            Err(Refusal::new(Class::NotFound, Reason::TxnNotFound, message)
                .hint("an archived transaction needs its whole id; see sdm txn list --verbose"))
        }
        _ => {
            let message = format!("{prefix} matches {} transactions", found.len());
            let refusal = Refusal::new(Class::Invalid, Reason::Ambiguous, message).hint("pass more of the id");
            Err(found.iter().take(MATCHES_SHOWN).fold(refusal, |refusal, txn| {
                refusal.blocker("transaction", txn.id.to_string(), txn.summary.to_string())
            }))
        }
    }
}

/// Returns `text` in lower case. It must be a prefix of a known kind, because any other filter would silently match
/// nothing.
pub(crate) fn kind_prefix(of: &str, text: &str, known: &[&str]) -> Result<String, Refusal> {
    let prefix = text.to_lowercase();
    if known.iter().any(|kind| kind.starts_with(&prefix)) {
        return Ok(prefix);
    }
    let message = format!("no {of} kind starts with {:?}", short(text));
    Err(Refusal::new(Class::Invalid, Reason::BadKind, message).hint(format!("known kinds: {}", known.join(", "))))
}

pub(crate) fn domain<'a>(state: &'a State, text: &str) -> Result<&'a Domain, Refusal> {
    let found = match Reference::parse(text)? {
        Reference::Id(uuid) => state.domains.get(&sdm_proto::ids::Id::from_uuid(uuid)),
        Reference::Name(name) => state.domain_named(&name),
    };
    found.ok_or_else(|| {
        let names = state.domains.values().map(|domain| domain.name.as_str());
        unknown("domain", Reason::DomainNotFound, text, state.domains.len(), names)
    })
}

pub(crate) fn disk<'a>(state: &'a State, text: &str) -> Result<&'a Disk, Refusal> {
    let found = match Reference::parse(text)? {
        Reference::Id(uuid) => state.disks.get(&sdm_proto::ids::Id::from_uuid(uuid)),
        Reference::Name(name) => state.disk_named(&name),
    };
    found.filter(|disk| !state.is_hidden(disk)).ok_or_else(|| {
        if is_in_trash(state, text) {
            let message = format!("there is no disk {text}: it was deleted, and is in the trash");
            return Refusal::new(Class::NotFound, Reason::DiskNotFound, message)
                .hint(format!("to restore it: sdm gc trash restore {text}; to list the trash: sdm gc trash list"));
        }
        if let Some(absence) = text.parse().ok().and_then(|id| runs::absence_of(state, id)) {
            return absence;
        }
        let names = state.disks.values().map(|disk| disk.name.as_str());
        unknown("disk", Reason::DiskNotFound, text, state.disks.len(), names)
    })
}

/// Whether a deleted disk with this name or id can be restored and is not about to be purged.
fn is_in_trash(state: &State, text: &str) -> bool {
    let is_it = |disk: &Disk| disk.name.as_str() == text || disk.id.to_string() == text;
    let mut waiting = state.garbage.values().filter(|row| waits(state, row));
    waiting.any(|row| state.restorable(row).is_ok_and(|trashed| is_it(&trashed.disk)))
}

/// Whether garbage is kept for now: held, or not due.
pub(crate) fn waits(state: &State, row: &Garbage) -> bool {
    row.held.is_some() || row.due_ms > state.meta.clock_ms
}

/// Resolves a worker. Names are not unique, so it prefers the live worker, then the one that was lost last.
pub(crate) fn worker<'a>(state: &'a State, text: &str) -> Result<&'a Worker, Refusal> {
    let found = match Reference::parse(text)? {
        Reference::Id(uuid) => state.workers.get(&sdm_proto::ids::Id::from_uuid(uuid)),
        Reference::Name(name) => state
            .workers
            .values()
            .filter(|worker| worker.identity.name == name)
            .max_by_key(|worker| (worker.is_live(), worker.since_ms, worker.identity.id)),
    };
    found.ok_or_else(|| {
        let names = state.workers.values().map(|worker| worker.identity.name.as_str());
        unknown("worker", Reason::WorkerNotFound, text, state.workers.len(), names)
    })
}

/// Resolves the worker that a change is for. A name that several workers have must fit exactly one by `is_meant`.
pub(crate) fn worker_where<'a>(
    state: &'a State,
    text: &str,
    is_meant: impl Fn(&Worker) -> bool,
) -> Result<&'a Worker, Refusal> {
    let named: Vec<&Worker> = state.workers.values().filter(|row| row.identity.name.as_str() == text).collect();
    if named.len() <= 1 {
        return worker(state, text);
    }
    let mut meant = named.iter().copied().filter(|row| is_meant(row));
    if let (Some(only), None) = (meant.next(), meant.next()) {
        return Ok(only);
    }
    let message = format!("{} workers are named {text}", named.len());
    let refusal = Refusal::new(Class::Invalid, Reason::HostAmbiguous, message).hint("pass one of their ids instead");
    Err(named.iter().take(SUGGESTIONS_MAX).fold(refusal, |refusal, row| {
        let word = worker_state(row);
        let session = row.last_session().unwrap_or_default();
        let seconds = state.meta.clock_ms.saturating_sub(row.since_ms) / 1000;
        let description = format!("{word} for {seconds} s, at {}, session {session}", row.identity.address);
        refusal.blocker("worker", row.identity.id.to_string(), description)
    }))
}

pub(crate) fn domain_of<'a>(state: &'a State, disk: &Disk) -> Result<&'a Domain, Refusal> {
    state.domain_of(disk).ok_or_else(|| {
        Refusal::new(Class::Internal, Reason::DiskNowhere, format!("disk {} is not in any domain", disk.name))
    })
}

/// The snapshot of a disk that this text names: its volume.
pub(crate) fn snapshot<'a>(state: &'a State, disk: &Disk, text: &str) -> Result<&'a Volume, Refusal> {
    let reference = Reference::parse(text)?;
    let chain = || disk.volumes.iter().filter_map(|id| state.volumes.get(id));
    let own = || chain().filter(|volume| volume.disk == disk.id && volume.snapshot.is_some());
    let named = |volume: &Volume| match &reference {
        Reference::Id(uuid) => volume.snapshot_id().unwrap_or(volume.id).uuid() == *uuid,
        Reference::Name(name) => volume.snapshot.as_ref().is_some_and(|snapshot| snapshot.name == *name),
    };
    if let Some(found) = own().find(|volume| named(volume)) {
        return Ok(found);
    }
    let message = match chain().find(|volume| named(volume)) {
        Some(volume) if volume.disk != disk.id => {
            let owner = state.disks.get(&volume.disk).map_or("a deleted disk", |owner| owner.name.as_str());
            format!("{text} is a snapshot of {owner}; disk {} only shares it", disk.name)
        }
        Some(_) => format!("volume {text} of disk {} is not a snapshot", disk.name),
        None => format!("disk {} has no snapshot {text}", disk.name),
    };
    let names: Vec<&str> =
        own().filter_map(|volume| Some(volume.snapshot.as_ref()?.name.as_str())).take(SUGGESTIONS_MAX).collect();
    let is_layer = |volume: &Volume| named(volume) && disk.volumes.last() != Some(&volume.id);
    let hint = match names.as_slice() {
        _ if chain().any(|volume| is_layer(volume) && is_remnant(disk, volume)) => {
            format!("it was deleted, but is not merged yet; to do that: sdm snapshot delete {} {text}", disk.name)
        }
        _ if chain().any(is_layer) => format!("to merge it into the layer above: sdm disk flatten {}", disk.name),
        [] => format!("the disk has no snapshots; see sdm disk tree {}", disk.name),
        names => format!("existing snapshots: {}; see sdm snapshot list {}", names.join(", "), disk.name),
    };
    Err(Refusal::new(Class::NotFound, Reason::SnapshotNotFound, message).hint(hint))
}

/// The id of the snapshot that this text names. The state finds its volume when it grants the locks.
pub(crate) fn snapshot_id(state: &State, disk: &Disk, text: &str) -> Result<VolumeId, Refusal> {
    snapshot(state, disk, text).map(|volume| volume.snapshot_id().unwrap_or(volume.id))
}

/// Like `snapshot_id`, but also accepts the id of a layer that an aborted or deferred deletion has left.
pub(crate) fn deletable_snapshot_id(state: &State, disk: &Disk, text: &str) -> Result<VolumeId, Refusal> {
    let layer = text.parse::<VolumeId>().ok().and_then(|id| state.volumes.get(&id));
    layer.filter(|row| is_remnant(disk, row)).map_or_else(|| snapshot_id(state, disk, text), |row| Ok(row.id))
}

fn is_remnant(disk: &Disk, volume: &Volume) -> bool {
    let is_frozen = disk.volumes.iter().rev().skip(1).any(|id| *id == volume.id);
    let is_aborted = volume.overwritten && volume.snapshot.is_none() && volume.disk == disk.id;
    is_frozen && (is_aborted || volume.pending_merge.is_some())
}

/// Like `snapshot_id`, but an empty name gives `None`.
pub(crate) fn snapshot_if_any(state: &State, disk: &Disk, text: &str) -> Result<Option<VolumeId>, Refusal> {
    if text.is_empty() { Ok(None) } else { snapshot_id(state, disk, text).map(Some) }
}

pub(crate) fn volume<'a>(state: &'a State, text: &str) -> Result<&'a Volume, Refusal> {
    let Ok(uuid) = Uuid::try_parse(text) else {
        let message = format!("{:?} is not a volume id", short(text));
        return Err(Refusal::new(Class::Invalid, Reason::BadVolumeId, message)
            .hint("a volume id is a UUID; see sdm disk tree DISK"));
    };
    // Programs of the first release pass a snapshot's id as that of its volume.
    let id = VolumeId::from_uuid(uuid);
    let of_snapshot = || state.volumes.values().find(|volume| volume.snapshot_id() == Some(id));
    state.volumes.get(&id).or_else(of_snapshot).ok_or_else(|| {
        Refusal::new(Class::NotFound, Reason::VolumeNotFound, format!("there is no volume {text}"))
            .hint("to list the volumes of a disk: sdm disk tree DISK")
    })
}

/// The refusal for an unknown or forgotten transaction.
pub(crate) fn unknown_txn(state: &State, id: TxnId) -> Refusal {
    let settings = &state.meta.settings;
    Refusal::new(Class::NotFound, Reason::TxnNotFound, format!("there is no transaction {id}")).hint(format!(
        "a request that was refused before it began (unknown name, invalid value) is not recorded and \
             changed nothing; a finished transaction is forgotten after {} h, or once {} newer ones have \
             finished; see sdm txn list --verbose",
        settings.request_window_ms / 3_600_000,
        settings.finished_txns_max
    ))
}

enum Reference {
    Id(Uuid),
    Name(Name),
}

impl Reference {
    fn parse(text: &str) -> Result<Self, Refusal> {
        match Uuid::try_parse(text) {
            Ok(uuid) => Ok(Self::Id(uuid)),
            Err(_) => new_name(text).map(Self::Name),
        }
    }
}

fn unknown<'a>(noun: &str, reason: Reason, text: &str, count: usize, names: impl Iterator<Item = &'a str>) -> Refusal {
    let message = format!("there is no {noun} {text}");
    let (list, first) = match noun {
        "worker" => ("sdm worker list", "start one on a host: `sdm worker`"),
        "domain" => ("sdm domain list", "create one: sdm domain create NAME --path PATH"),
        _ => ("sdm disk list", "create one: sdm disk create NAME --domain DOMAIN --size 40GiB"),
    };
    let hint = if count == 0 {
        format!("there are no {noun}s yet; {first}")
    } else {
        let mut near: Vec<&str> = names.take(ROWS_SCANNED_MAX).collect();
        if count > SUGGESTIONS_MAX {
            near.retain(|name| is_similar(name, text));
            near.truncate(SUGGESTIONS_MAX);
        }
        near.sort_unstable();
        match (near.is_empty(), count > SUGGESTIONS_MAX) {
            (true, _) => format!("see {list}"),
            (false, true) => format!("did you mean {}? See {list}", near.join(" or ")),
            (false, false) => format!("existing {noun}s: {}", near.join(", ")),
        }
    };
    Refusal::new(Class::NotFound, reason, message).hint(hint)
}

/// Whether the names differ in one position, or one is a prefix of the other.
fn is_similar(name: &str, text: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let text = text.to_ascii_lowercase();
    if name.starts_with(&text) || text.starts_with(&name) {
        return true;
    }
    let alike =
        |a: &mut dyn Iterator<Item = u8>, b: &mut dyn Iterator<Item = u8>| a.zip(b).take_while(|(x, y)| x == y).count();
    let front = alike(&mut name.bytes(), &mut text.bytes());
    let back = alike(&mut name.bytes().rev(), &mut text.bytes().rev());
    front + back + 1 >= name.len().max(text.len())
}

/// The start of a request's text, for a refusal that repeats it.
pub(crate) fn short(text: &str) -> String {
    text.chars().take(64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use crate::test_state::identity;
    use sdm_state::Command;
    use sdm_state::command::OpenSession;
    use sdm_state::command::SessionOwner;
    use sdm_state::tables::cluster::workers::WorkerIdentity;
    use sdm_state::tables::txn::Spec;

    #[test]
    fn a_disk_is_found_by_its_name_and_by_its_id() {
        let sample = Sample::with_disk();
        let by_name = disk(&sample.state, "web-01").unwrap();
        let by_id = disk(&sample.state, &by_name.id.to_string()).unwrap();
        assert_eq!(by_name, by_id);
    }

    #[test]
    fn list_filter_accepts_only_known_kinds() {
        for text in ["", "disk", "disk-move"] {
            assert!(kind_prefix("transaction", text, &Spec::KINDS).is_ok(), "{text}");
        }
        let refusal = kind_prefix("transaction", "snapshots", &Spec::KINDS).unwrap_err();
        assert_eq!(refusal.reason, "BAD_KIND");
        assert!(refusal.hint.as_str().contains("snapshot-create"), "{}", refusal.hint);
    }

    #[test]
    fn deleted_disk_is_reported_in_trash_while_retained() {
        let tells = |sample: &Sample| {
            disk(&sample.state, "web-01").unwrap_err().hint.as_str().contains("sdm gc trash restore web-01")
        };
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        assert!(!tells(&sample), "its domain keeps nothing");

        let mut sample = Sample::with_disk();
        sample.delete_to_trash("web-01");
        assert!(tells(&sample));
        sample.pass(60_000);
        assert!(!tells(&sample), "it is due");
    }

    #[test]
    fn unknown_domain_refusal_lists_existing_domains() {
        let sample = Sample::with_disk();
        let refusal = domain(&sample.state, "nfs3").unwrap_err();
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::NotFound, "DOMAIN_NOT_FOUND"));
        assert_eq!(refusal.hint.as_str(), "existing domains: nfs1, nfs2");
        let refusal = domain(&State::default(), "nfs1").unwrap_err();
        assert!(refusal.hint.as_str().contains("sdm domain create"), "{}", refusal.hint);
    }

    #[test]
    fn unknown_id_is_not_found_and_bad_name_is_invalid() {
        let sample = Sample::with_disk();
        let unknown_id = "0f0f0f0f-1111-4222-8333-444444444444";
        assert_eq!(disk(&sample.state, unknown_id).unwrap_err().reason, "DISK_NOT_FOUND");
        for text in ["", "../x", "a b"] {
            assert_eq!(disk(&sample.state, text).unwrap_err().reason, "BAD_NAME", "{text:?}");
        }
    }

    #[test]
    fn duplicate_worker_name_resolves_to_live_worker_by_default() {
        let mut sample = Sample::with_disk();
        let lost = sample.worker("a").identity.id;
        sample.lose("a");
        let identity = WorkerIdentity { name: "a".parse().unwrap(), ..identity("new") };
        let owner = SessionOwner::Worker(identity.clone());
        sample.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce: "new".to_owned() }));
        let found =
            |is_meant: &dyn Fn(&Worker) -> bool| worker_where(&sample.state, "a", is_meant).unwrap().identity.id;
        assert_eq!(worker(&sample.state, "a").unwrap().identity.id, identity.id);
        assert_eq!(found(&|worker| worker.identity.id == lost), lost);
        assert_eq!(found(&|worker| !worker.is_live()), lost);
        for is_meant in [false, true] {
            let refusal = worker_where(&sample.state, "a", |_| is_meant).unwrap_err();
            assert_eq!((refusal.reason.as_str(), refusal.blockers.len()), ("HOST_AMBIGUOUS", 2));
        }
    }

    #[test]
    fn typos_are_recognized() {
        assert!(is_similar("web-01", "web-1"));
        assert!(is_similar("web-01", "web-02"));
        assert!(is_similar("web-01", "wb-01"));
        assert!(is_similar("web-01", "WEB"));
        assert!(!is_similar("web-01", "db-7"));
    }
}
