//! The setup that the tests of live transactions share: a VM that writes two disks, and the reports of its host.

use crate::world::World;
use crate::world::done_with;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Assignment;
use sdm_proto::order::LiveOrder;
use sdm_proto::order::Order;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::QemuBuild;
use sdm_proto::vm::QemuRelease;
use sdm_proto::vm::StableVolume;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::live;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::ChainReport;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::runs::RunDisk;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::live::FreezeOptions;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveResult;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;

pub const VM: Uuid = Uuid::from_u128(27);

/// What every measured volume has allocated.
pub const MEASURED_BYTES: u64 = 700_000;

/// Asks to begin a run of [`VM`] that writes these disks, with a lease for each where the domain has SANLock.
pub fn begin_run(world: &mut World, worker: &str, disks: &[DiskId], kind: BeginKind) -> Reply {
    let session = world.session_of(worker);
    world.apply(Command::ReportVmHost { session });
    let used = |id: &DiskId| {
        let (state, disk) = (&world.state, world.state.disks.get(id).unwrap());
        let chain = disk.volumes.iter().map(|id| (*id, state.volumes.get(id).unwrap().format)).collect();
        RunDisk { domain: state.domain_of(disk).unwrap().id, disk: *id, chain, access: Access::Write, leased: true }
    };
    let begin =
        BeginRun { devices: [].into(), vm: VM, name: "web".into(), kind, disks: disks.iter().map(used).collect() };
    let reply = world.apply(Command::Run { session, sequence: world.index, request: RunRequest::Begin(begin) });
    if let Reply::Run(token) = reply {
        world.apply(Command::Run { session, sequence: world.index, request: RunRequest::ConfirmLeases(token) });
    }
    reply
}

/// The host of [`VM`] reports that its QEMU is gone.
pub fn end_run(world: &mut World, saved: bool) {
    let side = world.state.runs.get(&VM).expect("a run").sides[0].clone();
    let session = world.session_of(&world.state.worker_label(side.worker));
    let request = RunRequest::End(EndRun { token: side.token, locks_free: true, saved });
    assert_eq!(world.apply(Command::Run { session, sequence: world.index, request }), Reply::Done);
}

/// The host of [`VM`] reports that the VM uses these volumes of the disk, with overlays above them.
pub fn report_chain(world: &mut World, disk: DiskId, volumes: &[VolumeId], overlays: &[&str]) -> Reply {
    let side = world.state.runs.get(&VM).expect("a run").sides[0].clone();
    let session = world.session_of(&world.state.worker_label(side.worker));
    let report = ChainReport {
        token: side.token,
        disk,
        expected: world.state.disks.get(&disk).unwrap().volumes.clone(),
        volumes: volumes.to_vec(),
        overlays: overlays.iter().map(|path| (*path).to_owned()).collect(),
        at_end: false,
    };
    world.apply(Command::Run { session, sequence: world.index, request: RunRequest::ReportChain(report) })
}

/// The host of [`VM`] reports that libvirt does not show the disk.
pub fn report_missing_disk(world: &mut World, disk: DiskId) -> Reply {
    let attachment = world.state.attachments_of(disk).next().expect("an attachment").clone();
    let session = world.session_of(&world.state.worker_label(attachment.worker));
    let request = RunRequest::ReportMissingDisk { attachment: attachment.token, unix_ms: 0 };
    world.apply(Command::Run { session, sequence: world.index, request })
}

/// The transaction's assignment, and its worker.
pub fn assignment_of(world: &World, txn: TxnId) -> Option<(String, Assignment)> {
    world.state.workers.values().find_map(|row| {
        let worker = row.identity.name.to_string();
        let is_own = |at: &Assignment| {
            at.txn == txn && !matches!(at.order, Order::DeletePlacement(_) | Order::ProjectPlacement(_))
        };
        Some((worker.clone(), world.assignments(&worker).into_iter().find(is_own)?))
    })
}

/// A worker's result for the order, with the sizes of the chains that then apply.
pub fn result(state: &State, order: &LiveOrder, outcome: LiveOutcome) -> Report {
    let is_applied = outcome == LiveOutcome::Applied;
    let row = |layer: &StableVolume| state.volumes.get(&sdm_proto::ids::VolumeId::from_uuid(layer.volume));
    let size = |layer: &StableVolume| row(layer).map_or(0, |row| row.virtual_size);
    let mut volumes = Vec::new();
    for disk in &order.disks {
        let new = disk.new.as_ref().filter(|_| is_applied);
        let chain = new.unwrap_or(&disk.old);
        for layer in &chain.layers {
            let is_leaf = *layer == chain.leaf();
            // A merge gives a volume the size of its child.
            let child = disk.old.layers.iter().skip_while(|old| old.volume != layer.volume).nth(1);
            let merged = child.filter(|_| new.is_some() && order.volume == Some(layer.volume));
            let file_size = if is_leaf { size(&disk.old.leaf()) } else { size(merged.unwrap_or(layer)) };
            volumes.push(VolumeResult {
                volume: sdm_proto::ids::VolumeId::from_uuid(layer.volume),
                virtual_size: file_size.max(if is_applied && is_leaf { order.size } else { 0 }),
                file_size,
                allocated_bytes: MEASURED_BYTES,
                blake3: None,
                digest: None,
            });
        }
    }
    let frozen = is_applied && order.freeze && !order.run_ended;
    Report::Live(Box::new(LiveResult {
        outcome,
        device: None,
        untouched: false,
        switched: None,
        volumes,
        bytes: 0,
        frozen,
        note: "".into(),
    }))
}

pub fn answer(world: &mut World, txn: TxnId, outcome: LiveOutcome) {
    let (worker, assignment) = assignment_of(world, txn).expect("an attempt");
    let Order::Live(order) = &assignment.order else { panic!("{assignment:?}") };
    world.report(world.session_of(&worker), assignment.token, result(&world.state, order, outcome));
}

/// Completes the transaction's builds.
pub fn build(world: &mut World, txn: TxnId) {
    while let Some((worker, at)) = assignment_of(world, txn).filter(|(_, at)| matches!(at.order, Order::BuildChain(_)))
    {
        world.report(world.session_of(&worker), at.token, done_with(&at.order, &at.stream).unwrap());
    }
}

pub fn refusal(reason: Reason) -> Refusal {
    Refusal::new(Class::Precondition, reason, "a worker's words")
}

pub fn failure(reason: Reason) -> Report {
    Report::Failed { reason: reason.into(), message: "a worker's words".into(), hint: String::new() }
}

pub fn snapshot_vm(snapshot: &str) -> Spec {
    snapshot_vm_with(snapshot, FreezeOptions::default())
}

pub fn snapshot_vm_with(snapshot: &str, freeze_options: FreezeOptions) -> Spec {
    Spec::SnapshotVm { vm: VM, name: name(snapshot), description: String::new(), freeze: true, freeze_options }
}

/// The host of [`VM`] reports whether its guest runs.
pub fn report_guest(world: &mut World, halt: Option<Halt>) -> Reply {
    let side = world.state.runs.get(&VM).expect("a run").sides[0].clone();
    let session = world.session_of(&world.state.worker_label(side.worker));
    let request = RunRequest::ReportGuest { token: side.token, halt };
    world.apply(Command::Run { session, sequence: world.index, request })
}

/// The host of [`VM`] reports this release of QEMU.
pub fn report_qemu(world: &mut World, release: QemuRelease) -> Reply {
    let side = world.state.runs.get(&VM).expect("a run").sides[0].clone();
    let session = world.session_of(&world.state.worker_label(side.worker));
    let request = RunRequest::ReportQemu { token: side.token, qemu: QemuBuild::new(release, "", &[]) };
    world.apply(Command::Run { session, sequence: world.index, request })
}

pub const FAULTY_QEMU: QemuRelease = QemuRelease(10, 0, 2);
pub const FIXED_QEMU: QemuRelease = QemuRelease(10, 0, 13);

pub fn too_slow() -> LiveOutcome {
    LiveOutcome::Unchanged(refusal(Reason::QemuScanTooSlow))
}

/// Hosts `w1` and `w2` reach both domains. The VM runs on `w1`, and its disks are in the first domain.
pub struct LiveFixture {
    pub world: World,
    pub domains: [DomainId; 2],
    /// The first one has the snapshot `base`.
    pub disks: [DiskId; 2],
}

impl LiveFixture {
    pub fn stopped() -> Self {
        Self::stopped_in(World::founded())
    }

    pub fn stopped_in(mut world: World) -> Self {
        let (w1, first) = world.with_domain("w1", "d1");
        let domains = [first, world.add_domain("w1", w1, "d2")];
        let disks = ["root", "data"].map(|disk| world.add_disk("w1", w1, disk, first));
        let snapshot =
            world.begin(Spec::CreateSnapshot { disk: disks[0], name: name("base"), description: String::new() });
        world.step_of(snapshot);
        let mut fixture = Self { world, domains, disks };
        fixture.collect();
        fixture.connect("w2");
        fixture
    }

    pub fn new() -> Self {
        let mut fixture = Self::stopped();
        assert!(matches!(fixture.start("w1"), Reply::Run(_)));
        fixture
    }

    pub fn start(&mut self, worker: &str) -> Reply {
        begin_run(&mut self.world, worker, &self.disks, BeginKind::Start)
    }

    /// Starts a new process of the worker on the same boot.
    pub fn connect(&mut self, worker: &str) {
        let session = self.world.open_worker(worker, &format!("process {}", self.world.index));
        self.world.apply(Command::ReportVmHost { session });
        for domain in self.domains {
            self.world.reach(session, domain, 1 << 39);
        }
    }

    pub fn confirm_down(&mut self, worker: &str) {
        let session = self.world.worker(worker).last_session().unwrap();
        self.world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id(worker), session }));
    }

    /// Deletes all garbage that is not held.
    pub fn collect(&mut self) {
        let garbage = self.world.state.garbage.values().map(|row| row.id).collect();
        self.world.apply(Command::Collect { garbage });
        let live = self.world.state.workers.values().filter(|row| row.is_live());
        for worker in live.map(|row| row.identity.name.to_string()).collect::<Vec<_>>() {
            let upkeep = |at: &Assignment| matches!(at.order, Order::DeletePlacement(_) | Order::ProjectPlacement(_));
            for at in self.world.assignments(&worker).into_iter().filter(upkeep) {
                self.world.report(self.world.session_of(&worker), at.token, done_with(&at.order, &at.stream).unwrap());
            }
        }
    }

    /// Begins a transaction and completes its builds.
    pub fn begin(&mut self, spec: Spec) -> TxnId {
        let txn = self.world.begin(spec);
        build(&mut self.world, txn);
        txn
    }

    pub fn move_root(&self) -> Spec {
        Spec::MoveDisk { disk: self.disks[0], to: self.domains[1] }
    }

    pub fn txn(&self, txn: TxnId) -> &Txn {
        self.world.state.txns.get(&txn).unwrap()
    }

    pub fn root(&self) -> Disk {
        self.world.state.disks.get(&self.disks[0]).unwrap().clone()
    }

    pub fn root_leaf(&self) -> &Volume {
        self.world.state.volumes.get(self.root().volumes.last().unwrap()).unwrap()
    }

    pub fn links(&self) -> Vec<PlacementId> {
        live::linked_placements(&self.world.state, &self.root()).into_iter().map(|(_, placement)| placement).collect()
    }

    pub fn assignment(&self, txn: TxnId) -> Assignment {
        assignment_of(&self.world, txn).expect("an attempt").1
    }

    pub fn order(&self, txn: TxnId) -> LiveOrder {
        match self.assignment(txn).order {
            Order::Live(order) => order,
            other => panic!("{other:?}"),
        }
    }

    pub fn answer(&mut self, txn: TxnId, outcome: LiveOutcome) {
        answer(&mut self.world, txn, outcome);
    }

    pub fn report(&mut self, txn: TxnId, report: Report) {
        let (worker, assignment) = assignment_of(&self.world, txn).expect("an attempt");
        self.world.report(self.world.session_of(&worker), assignment.token, report);
    }

    pub fn abort(&mut self, txn: TxnId) {
        assert_eq!(self.world.apply(Command::Abort { txn, reason: "enough".into() }), Reply::Txn(txn));
    }

    /// Whether the placement is garbage, and if so whether it is held.
    pub fn is_held(&self, placement: PlacementId) -> Option<bool> {
        self.world.state.garbage.values().find(|row| row.placement == Some(placement)).map(|row| row.held.is_some())
    }

    pub fn history(&self, txn: TxnId) -> String {
        self.txn(txn).history.iter().map(|event| event.text.as_str()).collect::<Vec<_>>().join("\n")
    }
}
