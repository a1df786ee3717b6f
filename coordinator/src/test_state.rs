//! A state fixture for unit tests, built only from commands: a cluster, worker `a`, the domains nfs1 and nfs2, and
//! optionally the 1 MiB raw disk web-01 in nfs1 or the block domain san1. It panics if a command is refused.

use sdm_proto::block::BlockLayout;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::LayoutResult;
use sdm_proto::block::Lun;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::token::Token;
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
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::jobs::Job;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::CreateBlockDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;

pub(crate) struct Sample {
    pub(crate) state: State,
    index: u64,
    clock_ms: u64,
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(crate) fn identity(label: &str) -> WorkerIdentity {
    WorkerIdentity {
        id: WorkerId::derive("sample", &[label.as_bytes()]),
        name: name(label),
        address: format!("{label}.example:7401"),
        reach: Vec::new(),
        machine_id: format!("machine-{label}"),
        boot_id: "boot-1".to_owned(),
        process_nonce: format!("nonce-{label}"),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: 0,
    }
}

impl Sample {
    pub(crate) fn new() -> Self {
        Self::at_level(sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX)
    }

    /// Like `new`, but founds the cluster at this feature level.
    pub(crate) fn at_level(feature_level_max: u32) -> Self {
        let mut sample = Self { state: State::default(), index: 0, clock_ms: 1_000 };
        let member = AddMember {
            name: name("m1"),
            address: "m1.example:7400".to_owned(),
            incarnation: "1".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level_max,
        };
        let cluster_id = ClusterId::derive("sample", &[]);
        sample.apply(Command::Found(Found {
            cluster_id,
            pool_id: PoolId::derive("sample", &[]),
            epoch: 1,
            member,
            settings: sdm_state::tables::cluster::settings::Settings::default(),
        }));
        sample.arrive("a");
        for domain in ["nfs1", "nfs2"] {
            sample.begin_domain(domain);
            sample.done(Vec::new());
            sample.see("a", domain, None);
        }
        sample
    }

    pub(crate) fn with_disk() -> Self {
        let mut sample = Self::new();
        sample.make_disk("web-01");
        sample
    }

    /// Adds san1, which has 100 extents of 4 MiB and 20 volume slots.
    pub(crate) fn with_block_domain() -> Self {
        let mut sample = Self::new();
        let path = "/dev/mapper/san1".to_owned();
        let extent_bytes = 4 << 20;
        let options = BlockOptions { devices: vec![path.clone()], extent_bytes, volumes: Some(20), io_timeout_s: 10 };
        let create =
            CreateBlockDomain { domain: DomainId::derive("sample", &[]), name: name("san1"), options, sanlock: false };
        sample.begin(Spec::Domain(DomainChange::CreateBlock(Box::new(create))));
        let layout = BlockLayout {
            extent_bytes,
            extents: 100,
            volume_slots: 20,
            mark_slots: 40,
            lockspace_offset: 8 << 20,
            leases_offset: 16 << 20,
            luns: vec![Lun { path, wwid: "naa.6001".to_owned(), bytes: 1 << 30 }],
            removed: Default::default(),
        };
        sample.report(Report::Layout(Box::new(LayoutResult { layout, has_sanlock: false })));
        sample.see("a", "san1", None);
        sample
    }

    /// Aborts the creation of a disk in san1, so that worker `a` blocks one extent of garbage.
    pub(crate) fn leave_blocked_garbage(&mut self) {
        let txn = self.begin_disk_in("aborted", "san1");
        self.abort(txn);
    }

    /// Worker `a` releases the extents of its closed attempts.
    pub(crate) fn release_extents(&mut self) {
        let grants = sdm_state::shared_storage::block::closed_grants(&self.state, self.worker("a").identity.id);
        for token in grants.map(|grant| grant.id).collect::<Vec<_>>() {
            let report = Report::Done { volumes: Vec::new(), bytes: 0 };
            self.apply(Command::ReportAttempt { session: self.session("a"), token, report });
        }
    }

    pub(crate) fn abort(&mut self, txn: TxnId) {
        self.apply(Command::Abort { txn, reason: "not needed".to_owned() });
    }

    /// Makes a raw disk of 1 MiB in nfs1.
    pub(crate) fn make_disk(&mut self, disk: &str) {
        self.make_disk_in(disk, "nfs1");
    }

    pub(crate) fn make_disk_in(&mut self, disk: &str, domain: &str) {
        let id = self.begin_disk_in(disk, domain);
        let volume = self.state.txns.get(&id).unwrap().marker.as_ref().unwrap().volumes[0];
        self.done(vec![VolumeResult {
            volume,
            virtual_size: 1 << 20,
            file_size: 1 << 20,
            allocated_bytes: 1 << 20,
            blake3: Some([7; 32]),
            digest: None,
        }]);
    }

    pub(crate) fn make_snapshot(&mut self, disk: &str, snapshot: &str) {
        let disk = self.disk(disk).id;
        self.build_chain(Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() });
    }

    /// Makes a linked clone of the disk's first snapshot.
    pub(crate) fn make_clone(&mut self, disk: &str, clone: &str) {
        let source = self.disk(disk);
        let snapshot = Some(source.volumes[0]);
        self.build_chain(Spec::CloneLinked {
            disk: source.id,
            snapshot,
            name: name(clone),
            description: String::new(),
        });
    }

    /// Runs a transaction that builds one placement in one step.
    fn build_chain(&mut self, spec: Spec) {
        let id = self.begin(spec);
        let volumes = &self.state.txns.get(&id).unwrap().marker.as_ref().unwrap().volumes;
        let result = |&volume| VolumeResult {
            volume,
            virtual_size: 1 << 20,
            file_size: 1 << 20,
            allocated_bytes: 1 << 20,
            blake3: None,
            digest: None,
        };
        self.done(volumes.iter().map(result).collect());
    }

    /// Reports a feature level and raises the cluster to it.
    pub(crate) fn raise_feature_level(&mut self, level: u32) {
        self.apply(Command::ReportMember { id: 1, version: String::new(), feature_level_max: level });
        self.apply(Command::RaiseFeatureLevel { level });
    }

    /// Applies a command and returns its reply.
    pub(crate) fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        self.clock_ms += 1;
        let entry = Entry { stamp_ms: self.clock_ms, unix_ms: 0, entropy: [9; 16], command };
        let reply = self.state.apply(self.index, &entry);
        assert!(!matches!(reply, Reply::Refused(_)), "{reply}");
        reply
    }

    /// Advances the cluster clock.
    pub(crate) fn pass(&mut self, ms: u64) {
        self.clock_ms += ms;
        self.apply(Command::Tick);
    }

    /// A worker says hello.
    pub(crate) fn arrive(&mut self, label: &str) -> SessionRef {
        let open = OpenSession {
            owner: SessionOwner::Worker(identity(label)),
            ttl_ms: 10_000,
            nonce: identity(label).process_nonce,
        };
        match self.apply(Command::OpenSession(open)) {
            Reply::Session { session, .. } => session,
            other => panic!("{other}"),
        }
    }

    /// A client opens a session.
    pub(crate) fn open_client(&mut self, label: &str) -> SessionRef {
        let owner = SessionOwner::Client(label.to_owned());
        match self.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce: label.to_owned() })) {
            Reply::Session { session, .. } => session,
            other => panic!("{other}"),
        }
    }

    /// Closes a session.
    pub(crate) fn close(&mut self, session: SessionRef) {
        self.apply(Command::CloseSession(session));
    }

    pub(crate) fn session(&self, label: &str) -> SessionRef {
        let id = self.worker(label).session.unwrap();
        self.state.sessions.get(&id).unwrap().reference()
    }

    /// A worker's session ends.
    pub(crate) fn lose(&mut self, label: &str) {
        let session = self.session(label);
        self.apply(Command::ExpireSessions { sessions: vec![session] });
    }

    /// A worker reports on a domain.
    pub(crate) fn see(&mut self, label: &str, domain: &str, error: Option<&str>) {
        let probe = DomainProbe {
            error: error.map(str::to_owned),
            total_bytes: 100 << 30,
            free_bytes: 50 << 30,
            file_system: format!("fs-{domain}"),
            sequence: self.index,
            seen_ms: 0,
            ownership: None,
            mount: None,
            lun_faults: Vec::new(),
            missing_luns: Vec::new(),
            lacks_inodes: false,
        };
        let items = vec![DomainReport { domain: self.domain(domain).id, probe }];
        self.apply(Command::ReportDomains { session: self.session(label), items });
    }

    pub(crate) fn begin(&mut self, spec: Spec) -> TxnId {
        let id = TxnId::derive("sample", &[&self.index.to_be_bytes()]);
        let begin = Begin {
            id,
            request_hash: [1; 32],
            not_after_ms: u64::MAX,
            looked_up_ms: u64::MAX,
            unix_ms: 0,
            initiator: "op@example:1".to_owned(),
            reason: String::new(),
            lock_wait_ms: 300_000,
            spec,
            under: None,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        };
        self.apply(Command::Begin(begin));
        id
    }

    pub(crate) fn begin_move(&mut self, disk: &str, to: &str) -> TxnId {
        let spec = Spec::MoveDisk { disk: self.disk(disk).id, to: self.domain(to).id };
        self.begin(spec)
    }

    /// Begins an import of 1 MiB.
    pub(crate) fn begin_import(&mut self, disk: &str, domain: &str) -> TxnId {
        let domain = self.domain(domain).id;
        let file_size = 1 << 20;
        let allocated_bytes = 1 << 20;
        self.begin(Spec::ImportDisk { name: name(disk), domain, format: Format::Raw, file_size, allocated_bytes })
    }

    pub(crate) fn begin_export(&mut self, disk: &str) -> TxnId {
        let disk = self.disk(disk).id;
        self.begin(Spec::ExportDisk { disk })
    }

    /// Begins creating a domain.
    pub(crate) fn begin_domain(&mut self, domain: &str) -> TxnId {
        self.begin(Spec::CreateDomain {
            name: name(domain),
            path: format!("/srv/{domain}"),
            local: false,
            ownership: Default::default(),
        })
    }

    /// Begins creating a 1 MiB raw disk in nfs1.
    pub(crate) fn begin_disk(&mut self, disk: &str) -> TxnId {
        self.begin_disk_in(disk, "nfs1")
    }

    pub(crate) fn begin_disk_in(&mut self, disk: &str, domain: &str) -> TxnId {
        let domain = self.domain(domain).id;
        self.begin(Spec::CreateDisk {
            name: name(disk),
            domain,
            size: 1 << 20,
            format: Format::Raw,
            preallocated: false,
            description: String::new(),
        })
    }

    /// Begins the deletion of a disk, which may have to wait.
    pub(crate) fn begin_delete(&mut self, disk: &str) -> TxnId {
        let disk: DiskId = self.disk(disk).id;
        self.begin(Spec::DeleteDisk { disk })
    }

    /// Deletes an unused disk.
    pub(crate) fn delete(&mut self, disk: &str) {
        self.begin_delete(disk);
    }

    /// Moves an unused disk of nfs1 to the trash for one minute, and returns the trash id.
    pub(crate) fn delete_to_trash(&mut self, disk: &str) -> Token {
        let domain = self.domain("nfs1").id;
        self.begin(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(60_000) }));
        self.delete(disk);
        self.only_garbage().id
    }

    /// Plans a collection of all garbage, including the trash, and returns the plan's id.
    pub(crate) fn plan_collection(&mut self) -> u64 {
        self.begin(Spec::Garbage(GarbageOrder::PlanCollection { domain: None, kind: None, trash: true }));
        self.state.gc_plans.values().last().unwrap().id
    }

    /// Worker `a` reports on its latest attempt.
    pub(crate) fn report(&mut self, report: Report) {
        let worker = self.worker("a").identity.id;
        let (token, _) = self.state.attempts_of(worker).last().unwrap();
        self.apply(Command::ReportAttempt { session: self.session("a"), token, report });
    }

    /// Reports a checkpoint of the latest attempt.
    pub(crate) fn checkpoint(&mut self, durable_bytes: u64) {
        self.report(Report::Checkpoint {
            durable_bytes,
            resume_point: Vec::new(),
            allocated_bytes: None,
            wanted: Vec::new(),
        });
    }

    /// A command connected to the latest attempt.
    pub(crate) fn connect_peer(&mut self) {
        self.report(Report::Peer { connected: true });
    }

    /// The latest attempt is done.
    pub(crate) fn done(&mut self, volumes: Vec<VolumeResult>) {
        self.report(Report::Done { volumes, bytes: 1 << 20 });
    }

    /// Collects all garbage that is due.
    pub(crate) fn collect(&mut self) -> Reply {
        let garbage: Vec<Token> = self.state.garbage.iter().map(|(id, _)| *id).collect();
        self.apply(Command::Collect { garbage })
    }

    pub(crate) fn domain(&self, text: &str) -> &Domain {
        self.state.domain_named(&name(text)).unwrap()
    }

    pub(crate) fn disk(&self, text: &str) -> &Disk {
        self.state.disk_named(&name(text)).unwrap()
    }

    pub(crate) fn worker(&self, label: &str) -> &Worker {
        self.state.workers.get(&identity(label).id).unwrap()
    }

    pub(crate) fn only_job(&self) -> &Job {
        assert_eq!(self.state.jobs.len(), 1);
        self.state.jobs.values().next().unwrap()
    }

    pub(crate) fn only_garbage(&self) -> &Garbage {
        assert_eq!(self.state.garbage.len(), 1);
        self.state.garbage.values().next().unwrap()
    }
}
