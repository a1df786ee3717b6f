//! Builds a large state directly, for benchmarks. The state satisfies all invariants, but its domains have no storage.

use crate::command::Entry;
use crate::command::Found;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Format;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::locks::Granted;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use crate::tables::reply::Reply;
use crate::tables::sessions::Holder;
use crate::tables::sessions::Session;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::location::Location;
use sdm_proto::names::BadName;
use sdm_proto::names::Name;
use sdm_proto::token::Token;

/// The size of the state to build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fill {
    /// The total over all disks.
    pub volumes: u64,
    /// The volumes are divided evenly among the disks.
    pub disks: u64,
    /// Disks are assigned to domains round-robin.
    pub domains: u64,
    /// Lock requests that wait for [`BUSY`], each in its own session.
    pub waiting: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FillError {
    #[error("{volumes} volumes in {disks} disks in {domains} domains: every disk needs a volume and a domain")]
    Shape { volumes: u64, disks: u64, domains: u64 },
    #[error("too many {what}: {requested} requested, but the settings allow {most}")]
    TooMany { what: &'static str, requested: u64, most: u64 },
    /// The first entry was refused.
    #[error("cannot bootstrap the cluster: {0}")]
    Refused(String),
    #[error(transparent)]
    Name(#[from] BadName),
}

/// Virtual size of each volume, in bytes. Nothing depends on it.
const VOLUME_BYTES: u64 = 10 << 30;

/// Allocated bytes of each volume.
const ALLOCATED_BYTES: u64 = 1 << 30;

/// Name of the disk of this number: `fill-0000042`.
#[must_use]
pub fn disk_name(number: u64) -> String {
    format!("fill-{number:07}")
}

/// The resource that all waiting lock requests ask for.
pub const BUSY: &str = "fill/busy";

impl Fill {
    /// Bootstraps a cluster with `found` and fills its state.
    pub fn state(self, found: Found) -> Result<State, FillError> {
        self.check(&found)?;
        let mut state = State::default();
        let entry = Entry { stamp_ms: 0, unix_ms: 0, entropy: [0; 16], command: crate::command::Command::Found(found) };
        if let Reply::Refused(refusal) = state.apply(1, &entry) {
            return Err(FillError::Refused(refusal.to_string()));
        }
        let domains = (0..self.domains).map(|number| put_domain(&mut state, number)).collect::<Result<Vec<_>, _>>()?;
        let each = self.volumes / self.disks;
        let more = self.volumes % self.disks;
        for (number, domain) in (0..self.disks).zip(domains.iter().cycle()) {
            state.meta.applied_index += 1;
            put_disk(&mut state, number, *domain, each + u64::from(number < more))?;
        }
        if self.waiting > 0 {
            put_session(&mut state, true);
            for _ in 0..self.waiting {
                put_session(&mut state, false);
            }
        }
        Ok(state)
    }

    fn check(self, found: &Found) -> Result<(), FillError> {
        let Self { volumes, disks, domains, waiting } = self;
        if disks == 0 || domains == 0 || volumes < disks {
            return Err(FillError::Shape { volumes, disks, domains });
        }
        let settings = &found.settings;
        let bounds = [
            ("disks", disks, settings.disks_max),
            ("domains", domains, settings.domains_max),
            // One extra session holds the contended lock.
            ("waiting lock requests", waiting, settings.sessions_max.min(settings.locks_max).saturating_sub(1)),
        ];
        match bounds.into_iter().find(|(_, requested, most)| requested > most) {
            Some((what, requested, most)) => Err(FillError::TooMany { what, requested, most }),
            None => Ok(()),
        }
    }
}

fn creator(state: &State, what: &str, number: u64) -> TxnId {
    TxnId::derive("fill", &[state.cluster_id().bytes(), what.as_bytes(), &number.to_be_bytes()])
}

fn put_domain(state: &mut State, number: u64) -> Result<DomainId, FillError> {
    state.meta.applied_index += 1;
    let token = Token { epoch: state.meta.epoch, index: state.meta.applied_index, ordinal: 0 };
    let id = token.domain(state.cluster_id());
    let name: Name = format!("fill-{number}").parse()?;
    let location = Location::File { path: format!("/srv/sdm-fill/{number}"), local: false };
    let created_by = creator(state, "domain", number);
    let created_ms = state.meta.clock_ms;
    state.put_domain(Domain::new(id, name, location, created_by, created_ms));
    Ok(id)
}

fn put_disk(state: &mut State, number: u64, domain: DomainId, volumes: u64) -> Result<(), FillError> {
    let cluster = state.cluster_id();
    let created_by = creator(state, "disk", number);
    let index = state.meta.applied_index.to_be_bytes();
    let id = DiskId::derive("disk", &[cluster.bytes(), created_by.bytes(), &index]);
    let token = Token { epoch: state.meta.epoch, index: state.meta.applied_index, ordinal: 0 };
    let placement = token.placement(cluster);
    let mut chain: Vec<VolumeId> = Vec::new();
    for layer in 0..volumes {
        let volume = VolumeId::derive("volume", &[id.bytes(), &layer.to_be_bytes()]);
        state.put_volume(Volume {
            parent: chain.last().copied(),
            file_size: VOLUME_BYTES,
            allocated_bytes: ALLOCATED_BYTES,
            blake3: Some(*blake3::hash(volume.bytes()).as_bytes()),
            ..Volume::new(volume, id, if layer == 0 { Format::Raw } else { Format::Qcow2 }, VOLUME_BYTES)
        });
        chain.push(volume);
    }
    state.put_placement(Placement::new(placement, domain, id, token, created_by));
    let name = disk_name(number).parse()?;
    state.put_disk(Disk::new(id, name, placement, chain, created_by, state.meta.clock_ms));
    Ok(())
}

/// A session that holds the busy name, or waits for it.
fn put_session(state: &mut State, holds: bool) {
    state.meta.applied_index += 1;
    let id = state.meta.applied_index;
    let now = state.meta.clock_ms;
    state.put_session(Session {
        id,
        epoch: id,
        holder: Holder::Client("fill".to_owned()),
        ttl_ms: state.meta.settings.session_ttl_max_ms,
        opened_ms: now,
        nonce: format!("fill-{id}"),
        last_sequence: 0,
        last_reply: None,
        broken: Vec::new(),
    });
    state.meta.applied_index += 1;
    let lock = state.meta.applied_index;
    let token = Token { epoch: state.meta.epoch, index: lock, ordinal: 0 };
    state.put_lock(LockSet {
        id: lock,
        owner: Owner::Session(id),
        resources: [(Resource::User(BUSY.to_owned()), Mode::Exclusive)].into(),
        why: "measuring".into(),
        requested_ms: now,
        deadline_ms: now.saturating_add(state.meta.settings.session_ttl_max_ms),
        granted: holds.then_some(Granted { token, at_ms: now }),
        txn: None,
    });
}
