//! A test cluster that applies entries in order and checks every invariant after each one.

pub mod block;
mod fixture;
mod sanlock;

pub use fixture::Fixture;
pub use sanlock::enable_sanlock;
pub use sanlock::lease_held;

use sdm_proto::block::LunFault;
use sdm_proto::block::LunFaultKind;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::order::Assignment;
use sdm_proto::order::BuildPlacement;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::CreateDisk;
use sdm_proto::order::LayerSource;
use sdm_proto::order::Order;
use sdm_proto::order::Stream;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_proto::values::Rate;
use sdm_proto::values::labels::Labels;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::AddMember;
use sdm_state::command::Begin;
use sdm_state::command::Found;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::invariants;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use std::cell::Cell;

pub struct World {
    pub state: State,
    pub index: u64,
    pub now_ms: u64,
    /// What was applied, in order from index 1.
    pub entries: Vec<Entry>,
    /// A test of a large state turns this off, and checks the invariants itself.
    pub checks_each_entry: bool,
    /// What the new layer of a sync allocates, instead of the usual small size.
    pub increment_bytes: Option<u64>,
    hosts: block::Hosts,
    worker_sets: invariants::WorkerSetCheck,
    requests: u8,
}

pub fn name(text: &str) -> Name {
    text.parse().expect("a good name")
}

pub fn request(n: u8) -> TxnId {
    TxnId::derive("test request", &[&[n]])
}

pub fn worker_id(worker: &str) -> WorkerId {
    WorkerId::derive("test worker", &[worker.as_bytes()])
}

pub fn identity(worker: &str, process: &str) -> WorkerIdentity {
    WorkerIdentity {
        id: worker_id(worker),
        name: name(worker),
        address: format!("{worker}:7500"),
        reach: Vec::new(),
        machine_id: format!("machine of {worker}"),
        boot_id: "boot".into(),
        process_nonce: process.into(),
        version: "test".into(),
        feature_level: 0,
    }
}

thread_local! {
    /// The highest level that the members of this thread's tests support. A recording of histories lowers it.
    pub static MEMBER_LEVEL: Cell<u32> = const { Cell::new(FEATURE_LEVEL_MAX) };
}

pub fn member(member: &str) -> AddMember {
    AddMember {
        name: name(member),
        address: format!("{member}:7400"),
        incarnation: format!("incarnation of {member}"),
        version: "test".into(),
        feature_level_max: MEMBER_LEVEL.get(),
    }
}

impl World {
    pub fn empty() -> Self {
        Self {
            state: State::default(),
            index: 0,
            now_ms: 0,
            entries: Vec::new(),
            checks_each_entry: true,
            increment_bytes: None,
            hosts: Default::default(),
            worker_sets: Default::default(),
            requests: 0,
        }
    }

    /// A copy of the state and the clock, without the past entries.
    pub fn fork(&self) -> Self {
        Self { state: self.state.clone(), index: self.index, now_ms: self.now_ms, ..Self::empty() }
    }

    /// Founded, with its first member.
    pub fn founded() -> Self {
        Self::founded_with(Settings::default())
    }

    /// The same with other limits.
    pub fn founded_with(settings: Settings) -> Self {
        Self::founded_by(member("m1"), settings)
    }

    /// Founds a cluster as a build that supports at most this feature level would.
    pub fn founded_at(level: u32) -> Self {
        Self::founded_by(AddMember { feature_level_max: level, ..member("m1") }, Settings::default())
    }

    fn founded_by(member: AddMember, settings: Settings) -> Self {
        let mut world = Self::empty();
        world.apply(Command::Found(Found {
            cluster_id: ClusterId::derive("test cluster", &[]),
            pool_id: PoolId::derive("test pool", &[]),
            epoch: 1,
            member,
            settings,
        }));
        world
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let entropy = [u8::try_from(self.index % 251).unwrap_or(0); 16];
        let entry = Entry { stamp_ms: self.now_ms, unix_ms: 0, entropy, command };
        let reply = self.state.apply(self.index, &entry);
        self.entries.push(entry.clone());
        if self.checks_each_entry
            && let Err(wrong) = invariants::check(&self.state)
        {
            panic!("after {entry} (index {}): {}", self.index, wrong.join("; "));
        }
        if self.checks_each_entry {
            self.hosts.check(&self.state, &entry.command);
        }
        if let Err(wrong) = self.worker_sets.advance(&self.state) {
            panic!("after {entry} (index {}): {wrong}", self.index);
        }
        reply
    }

    pub fn refused(&mut self, command: Command) -> Refusal {
        match self.apply(command) {
            Reply::Refused(refusal) => refusal,
            other => panic!("expected a refusal, got {other}"),
        }
    }

    /// Lets time pass in steps that the state accepts.
    pub fn pass(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.now_ms = until.min(self.now_ms + 60_000);
            self.apply(Command::Tick);
        }
    }

    pub fn open_worker(&mut self, worker: &str, process: &str) -> SessionRef {
        let open = OpenSession {
            owner: SessionOwner::Worker(identity(worker, process)),
            ttl_ms: 10_000,
            nonce: format!("{worker} {process}"),
        };
        match self.apply(Command::OpenSession(open)) {
            Reply::Session { session, .. } => session,
            other => panic!("no session: {other}"),
        }
    }

    pub fn reach(&mut self, session: SessionRef, domain: DomainId, free_bytes: u64) {
        self.reach_with_faults(session, domain, free_bytes, &[]);
    }

    pub fn reach_with_faults(
        &mut self,
        session: SessionRef,
        domain: DomainId,
        free_bytes: u64,
        kinds: &[LunFaultKind],
    ) {
        let probe = DomainProbe {
            error: None,
            total_bytes: 1 << 40,
            free_bytes,
            file_system: format!("fs of {domain}"),
            sequence: self.index,
            seen_ms: 0,
            ownership: None,
            mount: None,
            lun_faults: kinds.iter().map(|kind| LunFault { kind: *kind, lun: 0 }).collect(),
            missing_luns: Vec::new(),
            lacks_inodes: false,
        };
        self.apply(Command::ReportDomains { session, items: vec![DomainReport { domain, probe }] });
    }

    pub fn unreach(&mut self, session: SessionRef, domain: DomainId) {
        let probe = DomainProbe {
            error: Some("the domain's I/O hangs".into()),
            total_bytes: 0,
            free_bytes: 0,
            file_system: String::new(),
            sequence: self.index,
            seen_ms: 0,
            ownership: None,
            mount: None,
            lun_faults: Vec::new(),
            missing_luns: Vec::new(),
            lacks_inodes: false,
        };
        self.apply(Command::ReportDomains { session, items: vec![DomainReport { domain, probe }] });
    }

    pub fn begin_as(&mut self, id: TxnId, spec: Spec, lock_wait_ms: u64) -> Reply {
        self.begin_with(id, spec, lock_wait_ms, None)
    }

    pub fn begin_with(&mut self, id: TxnId, spec: Spec, lock_wait_ms: u64, limit: Option<Rate>) -> Reply {
        self.apply(Command::Begin(Begin { lock_wait_ms, limit, ..self.request_for(id, spec) }))
    }

    pub fn request_for(&self, id: TxnId, spec: Spec) -> Begin {
        Begin {
            id,
            request_hash: *blake3_of(&spec),
            not_after_ms: self.now_ms + 600_000,
            looked_up_ms: self.now_ms,
            unix_ms: 0,
            initiator: "test".into(),
            reason: String::new(),
            lock_wait_ms: 0,
            spec,
            under: None,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        }
    }

    /// Begins a transaction under a new id and returns the id.
    pub fn begin(&mut self, spec: Spec) -> TxnId {
        self.begin_limited(spec, None)
    }

    pub fn begin_limited(&mut self, spec: Spec, limit: Option<Rate>) -> TxnId {
        self.requests += 1;
        let id = request(self.requests);
        assert_eq!(self.begin_with(id, spec, 300_000, limit), Reply::Txn(id));
        id
    }

    /// Begins a transaction that creates a disk with these labels.
    pub fn begin_labelled(&mut self, spec: Spec, labels: Labels) -> (TxnId, Reply) {
        self.requests += 1;
        let id = request(self.requests);
        (id, self.apply(Command::Begin(Begin { labels, ..self.request_for(id, spec) })))
    }

    pub fn phase(&self, id: TxnId) -> &Phase {
        &self.state.txns.get(&id).expect("the transaction").phase
    }

    pub fn awaits_replica(&self, id: TxnId) -> bool {
        self.state.txns.get(&id).is_some_and(|txn| txn.awaits_replica())
    }

    pub fn refusal_of(&self, id: TxnId) -> &Refusal {
        match self.phase(id) {
            Phase::Aborted(refusal) | Phase::Refused(refusal) => refusal,
            other => panic!("not refused: {other:?}"),
        }
    }

    pub fn assignments(&self, worker: &str) -> Vec<Assignment> {
        self.state.assignments(worker_id(worker), 256)
    }

    pub fn report(&mut self, session: SessionRef, token: Token, report: Report) -> Reply {
        self.apply(Command::ReportAttempt { session, token, report })
    }

    /// Does everything that the worker is assigned, successfully.
    pub fn work(&mut self, worker: &str, session: SessionRef) {
        for assignment in self.assignments(worker) {
            if let Some(report) = self.answer(&assignment) {
                self.report(session, assignment.token, report);
            }
        }
    }

    /// A worker and a domain that it reaches.
    pub fn with_domain(&mut self, worker: &str, domain: &str) -> (SessionRef, DomainId) {
        let session = self.open_worker(worker, "p1");
        (session, self.add_domain(worker, session, domain))
    }

    pub fn add_domain(&mut self, worker: &str, session: SessionRef, domain: &str) -> DomainId {
        let spec = Spec::CreateDomain {
            name: name(domain),
            path: format!("/srv/{domain}"),
            local: true,
            ownership: Default::default(),
        };
        let id = self.begin(spec);
        self.work(worker, session);
        assert!(matches!(self.phase(id), Phase::Committed(_)), "{:?}", self.phase(id));
        let domain = self.state.domain_named(&name(domain)).expect("the domain").id;
        self.reach(session, domain, 1 << 39);
        domain
    }

    pub fn add_disk(&mut self, worker: &str, session: SessionRef, disk: &str, domain: DomainId) -> DiskId {
        let spec = Spec::CreateDisk {
            name: name(disk),
            domain,
            size: 1 << 20,
            format: Format::Raw,
            preallocated: false,
            description: String::new(),
        };
        let id = self.begin(spec);
        self.work(worker, session);
        assert!(matches!(self.phase(id), Phase::Committed(_)), "{:?}", self.phase(id));
        self.state.disk_named(&name(disk)).expect("the disk").id
    }
}

/// The catalog that an order writes.
pub fn catalog_in(json: &str) -> DomainCatalog {
    serde_json::from_str(json).expect("a catalog")
}

/// The report of an order that succeeded; None for the source of a pull, which reports nothing.
pub fn done(order: &Order) -> Option<Report> {
    done_with(order, &None)
}

/// Like `done`, for an order whose source may be a stream.
pub fn done_with(order: &Order, stream: &Option<Stream>) -> Option<Report> {
    let result = |known: &CatalogVolume| VolumeResult {
        volume: VolumeId::from_uuid(known.volume),
        virtual_size: known.virtual_size.max(1 << 20),
        file_size: 1 << 20,
        allocated_bytes: 1 << 19,
        blake3: Some([7; 32]),
        digest: None,
    };
    let volumes = match order {
        Order::CreateDisk(CreateDisk { placement, .. }) | Order::BuildPlacement(BuildPlacement { placement, .. }) => {
            placement.volumes.iter().map(|spec| result(&spec.unplaced())).collect()
        }
        Order::SendPlacement(order) if order.is_export => order.volumes.iter().map(result).collect(),
        Order::BuildChain(order) => {
            let source: &[CatalogVolume] = match (&order.source, stream) {
                (Some(source), _) => &source.volumes,
                (_, Some(Stream::Pull(source))) => &source.volumes,
                _ => &[],
            };
            order
                .placement
                .volumes
                .iter()
                .zip(&order.layers)
                .map(|(spec, from)| built(spec.unplaced(), from, source))
                .collect()
        }
        Order::ResizeVolume(order) => {
            let size = order.virtual_bytes;
            vec![VolumeResult { virtual_size: size, file_size: size, blake3: None, ..result(&order.leaf) }]
        }
        Order::MergeInPlace(order) => {
            order.volumes.last().map(|row| VolumeResult { blake3: None, ..result(row) }).into_iter().collect()
        }
        Order::CommitLayer(order) => {
            let lower = &order.volumes[0];
            let CatalogVolume { file_bytes: file_size, allocated_bytes, .. } = *lower;
            vec![VolumeResult { file_size, allocated_bytes, blake3: None, ..result(lower) }]
        }
        Order::HashVolume(order) => {
            let blake3 = Some(order.volume.recorded.blake3.map_or([9; 32], |hash| hash.0));
            vec![VolumeResult { blake3, ..result(&order.volume) }]
        }
        // Tests that read a catalog section build the report themselves.
        Order::SendPlacement(_) | Order::ReadCatalog(_) | Order::AdoptImages(_) => return None,
        _ => Vec::new(),
    };
    Some(Report::Done { volumes, bytes: 1 << 20 })
}

/// Returns a worker's result for a layer. Links are unchanged, byte copies keep their hash, and the rest is new.
fn built(row: CatalogVolume, from: &LayerSource, source: &[CatalogVolume]) -> VolumeResult {
    let hash_of = |id| source.iter().find(|row| row.volume == id).and_then(|row| row.recorded.blake3);
    let (allocated_bytes, blake3) = match from {
        LayerSource::Link | LayerSource::LinkCopy(_) => (row.allocated_bytes, None),
        LayerSource::Fresh | LayerSource::Mirror => (4096, None),
        LayerSource::Changes(changes) if changes.base_layers == 0 => (1 << 20, Some([8; 32])),
        LayerSource::Changes(_) | LayerSource::Received(_) => (1 << 16, Some([8; 32])),
        LayerSource::Bytes { volume } => (1 << 19, Some(hash_of(*volume).map_or([7; 32], |hash| hash.0))),
        LayerSource::Flatten { .. } => (1 << 20, Some([8; 32])),
    };
    VolumeResult {
        volume: VolumeId::from_uuid(row.volume),
        virtual_size: row.virtual_size,
        file_size: if *from == LayerSource::Link { row.file_bytes } else { row.virtual_size },
        allocated_bytes,
        blake3,
        digest: row.recorded.digest.map(|hash| hash.0),
    }
}

/// How often indexes are compared with the rows. The check is as slow as reading a snapshot, and a wrong index stays
/// wrong.
const INDEXES_CHECKED_EVERY: u64 = 8;

/// Checks the invariants after every entry of a long history, and the indexes periodically.
pub fn check_after(index: u64, state: &State) -> Result<(), String> {
    let everything = index.is_multiple_of(INDEXES_CHECKED_EVERY);
    let checked = if everything { invariants::check(state) } else { invariants::check_rules(state) };
    checked.map_err(|wrong| wrong.join("; "))
}

pub fn blake3_of(spec: &Spec) -> Box<[u8; 32]> {
    let text = format!("{spec:?}");
    let mut hash = [0_u8; 32];
    for (at, byte) in text.bytes().enumerate() {
        hash[at % 32] = hash[at % 32].wrapping_mul(31).wrapping_add(byte);
    }
    Box::new(hash)
}
