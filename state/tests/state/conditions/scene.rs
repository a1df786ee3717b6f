//! Builds a cluster in which one disk is ready for a use and is in a condition.

use crate::crafted::Row;
use crate::crafted::with_rows;
use crate::tasks::goals;
use crate::tasks::leader;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::block::lun;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ovirt::DiskType;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::plan::conditions::Condition;
use sdm_state::plan::conditions::Use;
use sdm_state::replicas::next_step;
use sdm_state::shared_storage::block;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::OvirtDisk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::replicas::FileCheck;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::runs::RunDisk;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tasks::drain_goal;

/// The VM of the use, and the VM of the condition.
pub const OWN_VM: u8 = 1;
const OTHER_VM: u8 = 2;

pub struct Scene {
    pub world: World,
    /// The disk's domain, and the target of a move, a copy or a replica.
    pub home: DomainId,
    pub target: DomainId,
    spare: DomainId,
    pub disk: DiskId,
    pub trash: Option<Token>,
    requests: u32,
}

pub fn create_replica(replica: &str, disk: DiskId, domain: DomainId) -> Spec {
    let policy = PolicyChange { keep: Some("30".parse().unwrap()), ..Default::default() };
    let change = ReplicaChange::Create { disks: vec![disk], vm: None, domain, policy, local_s: 0 };
    Spec::Replica { name: name(replica), change }
}

pub fn snapshot(disk: DiskId, snapshot: &str) -> Spec {
    Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() }
}

pub fn copy(disk: DiskId, snapshot: Option<VolumeId>, new: &str, to: DomainId, template: bool) -> Spec {
    let (name, description) = (name(new), String::new());
    Spec::CopyDisk {
        disk,
        snapshot,
        name,
        description,
        to,
        format: None,
        preallocated: false,
        collapse: true,
        template,
    }
}

pub fn attach(disk: DiskId, host: &str, access: Access) -> Spec {
    Spec::Attachment(AttachmentChange::Attach { disk, worker: worker_id(host), access, session: None })
}

fn needs_snapshot(kind: Use) -> bool {
    use Use::*;
    matches!(kind, ExportSnapshot | Serve | CopySnapshot | CloneSnapshot | DeleteSnapshot | MergeInPlace)
        || matches!(kind, Revert | RevertVm | ApplyIncrement | Flatten)
}

impl Scene {
    /// `None` if the condition cannot be built for the use.
    pub fn build(level: u32, kind: Use, condition: Option<Condition>) -> Option<Self> {
        use Condition::*;
        let is_on_lun = kind == Use::LeaveLun || matches!(condition, Some(Unconfirmed | RestoredLuns | MissingLun));
        let mut scene = Self::new(level, is_on_lun);
        let is_of_replica = matches!(kind, Use::AddPoint | Use::Promote | Use::DeleteReplica);
        if is_of_replica || matches!(condition, Some(Replica | DamagedReplica)) {
            scene.use_disk_of_replica()?;
        } else if condition == Some(Template) {
            scene.commit(copy(scene.disk, None, "template", scene.home, true))?;
            scene.disk = scene.disk_named("template");
        } else if needs_snapshot(kind) || condition == Some(Shared) {
            scene.commit(snapshot(scene.disk, "base"))?;
        }
        scene.give_checksum();
        if let Some(condition) = condition {
            if is_of_replica && matches!(condition, Template | OvfStore) {
                return None;
            }
            scene.shape(condition)?;
        }
        if kind == Use::Convert && scene.row().volumes.len() > 1 && !matches!(condition, Some(Replica | DamagedReplica))
        {
            return None;
        }
        scene.prepare(kind, condition)?;
        if let Some(condition) = condition {
            scene.cause(condition)?;
        }
        if matches!(kind, Use::DetachDomain | Use::ForgetDomain) && condition != Some(Maintenance) {
            scene.cause(Maintenance)?;
        }
        Some(scene)
    }

    fn new(level: u32, is_on_lun: bool) -> Self {
        let mut world = World::founded_at(level);
        world.checks_each_entry = false;
        let (session, target) = world.with_domain("w1", "target");
        let spare = world.add_domain("w1", session, "spare");
        let home = if is_on_lun {
            world.add_block_domain("w1", "home", 200, 64)
        } else {
            world.add_domain("w1", session, "home")
        };
        for session in [session, world.open_worker("w2", "p1")] {
            world.apply(Command::ReportVmHost { session });
            for domain in [home, target, spare] {
                world.reach(session, domain, 1 << 39);
            }
        }
        let mut scene = Self { world, home, target, spare, disk: DiskId::default(), trash: None, requests: 0 };
        scene.disk = scene.add_disk("disk", home);
        scene
    }

    fn add_disk(&mut self, disk: &str, domain: DomainId) -> DiskId {
        let (format, description) = (sdm_state::tables::catalog::Format::Raw, String::new());
        let spec =
            Spec::CreateDisk { name: name(disk), domain, size: 1 << 20, format, preallocated: false, description };
        self.commit(spec).expect("a disk");
        self.disk_named(disk)
    }

    pub fn disk_named(&self, disk: &str) -> DiskId {
        self.world.state.disk_named(&name(disk)).expect("the disk").id
    }

    pub fn row(&self) -> &Disk {
        let state = &self.world.state;
        match self.trash {
            Some(id) => &state.garbage.get(&id).unwrap().trash.as_ref().unwrap().disk,
            None => state.disks.get(&self.disk).unwrap(),
        }
    }

    pub fn base(&self) -> &Volume {
        self.world.state.volumes.get(&self.row().volumes[0]).unwrap()
    }

    pub fn request_id(&mut self) -> TxnId {
        self.requests += 1;
        TxnId::derive("scene", &[&self.requests.to_be_bytes()])
    }

    fn begin(&mut self, spec: Spec) -> TxnId {
        let id = self.request_id();
        self.world.begin_as(id, spec, 0);
        id
    }

    fn commit(&mut self, spec: Spec) -> Option<()> {
        let id = self.begin(spec);
        self.settle();
        (self.world.phase(id).as_str() == "committed" || self.world.awaits_replica(id)).then_some(())
    }

    /// Does all work, and collects all garbage.
    fn settle(&mut self) {
        for _ in 0..6 {
            leader::work(&mut self.world);
            let garbage: Vec<Token> = self.world.state.garbage.values().map(|row| row.id).collect();
            if !garbage.is_empty() {
                self.world.apply(Command::Collect { garbage });
            }
        }
    }

    fn craft(&mut self, row: Row) {
        let state = with_rows(&self.world.state, &[row]);
        self.world = self.world.fork();
        self.world.checks_each_entry = false;
        self.world.state = state;
    }

    fn give_checksum(&mut self) {
        self.craft(Row::Volume(Volume { blake3: Some([7; 32]), digest: Some([7; 32]), ..self.base().clone() }));
    }

    pub fn next_step(&self, replica: &str) -> Option<Spec> {
        next_step(&self.world.state, self.world.state.replicas.get(&name(replica))?)
    }

    /// Runs a sync until its next step is the wanted one, or to its end.
    fn sync_until(&mut self, replica: &str, is_wanted: fn(&Spec) -> bool) -> Option<()> {
        let local_s = self.world.index;
        let change = ReplicaChange::Sync { compare: false, is_scheduled: false, local_s, lock_wait_ms: None };
        self.commit(Spec::Replica { name: name(replica), change })?;
        while self.world.state.replicas.get(&name(replica))?.task.is_some() {
            if self.next_step(replica).is_some_and(|step| is_wanted(&step)) {
                break;
            }
            self.world.apply(Command::AdvanceReplica { name: name(replica), unix_ms: 0, refusal: None });
            self.settle();
        }
        Some(())
    }

    fn use_disk_of_replica(&mut self) -> Option<()> {
        let source = self.add_disk("source", self.spare);
        self.commit(create_replica("held", source, self.home))?;
        self.sync_until("held", |_| false)?;
        self.disk = self.disk_named("held.source");
        Some(())
    }

    /// The conditions that must hold before the use is prepared.
    fn shape(&mut self, condition: Condition) -> Option<()> {
        let disk = self.disk;
        match condition {
            Condition::OvfStore => {
                let ovirt = Some(Box::new(OvirtDisk { disk_type: DiskType::OvfStore, alias: None }));
                self.craft(Row::Disk(Disk { ovirt, ..self.row().clone() }));
            }
            Condition::Shared => {
                let snapshot = self.base().snapshot_id();
                self.commit(Spec::CloneLinked { disk, snapshot, name: name("sharer"), description: String::new() })?;
            }
            Condition::LongChain | Condition::FullChain => {
                let length = if condition == Condition::LongChain { 22 } else { 25 };
                while self.row().volumes.len() < length {
                    if self.world.state.replicas.is_empty() {
                        self.commit(snapshot(disk, &format!("s{}", self.requests)))?;
                    } else {
                        self.sync_until("held", |_| false)?;
                    }
                }
                let leaf = self.world.state.chain(disk).last()?.clone();
                self.craft(Row::Volume(Volume { unwritten: false, ..leaf }));
            }
            _ => {}
        }
        Some(())
    }

    fn prepare(&mut self, kind: Use, condition: Option<Condition>) -> Option<()> {
        let disk = self.disk;
        let is_point = |step: &Spec| matches!(step, Spec::AddPoint { .. });
        match kind {
            Use::RevertVm => self.define(OWN_VM, Access::Write)?,
            Use::DeleteVm => self.define(OWN_VM, self.access())?,
            Use::PlugRead | Use::PlugWrite => {
                let boot = self.add_disk("boot", self.spare);
                self.start("w1", OWN_VM, boot, Access::Write, BeginKind::Start)?;
            }
            Use::Anchor | Use::CopyPoint => {
                self.commit(create_replica("own", disk, self.target))?;
                self.sync_until("own", if kind == Use::Anchor { |_| true } else { is_point })?;
            }
            Use::AddPoint => self.sync_until("held", is_point)?,
            Use::RestoreTrash => {
                if matches!(condition, Some(Condition::Illegal | Condition::OvfStore)) {
                    self.cause(Condition::Illegal)?;
                }
                self.commit(Spec::Garbage(GarbageOrder::SetRetention {
                    domain: self.home,
                    retention_ms: Some(1 << 30),
                }))?;
                self.commit(Spec::DeleteDisk { disk })?;
                self.trash = self.world.state.garbage.values().find(|row| row.trash.is_some()).map(|row| row.id);
            }
            // A flat disk stays as it is.
            Use::Flatten if !self.row().template && self.world.state.replicas.is_empty() => {
                let snapshot = self.base().snapshot_id();
                self.commit(Spec::CloneLinked { disk, snapshot, name: name("clone"), description: String::new() });
            }
            Use::LeaveLun => {
                let lun = self.lun_of_disk()?;
                self.commit(Spec::Domain(DomainChange::Drain { domain: self.home, lun, is_on: true }))?;
            }
            _ => {}
        }
        Some(())
    }

    /// A second LUN, as if it held exactly the disk's base.
    fn lun_of_disk(&mut self) -> Option<LunExtents> {
        if block::layout(&self.world.state, self.home)?.luns.len() == 1 {
            self.commit(Spec::Domain(DomainChange::Extend { domain: self.home, devices: vec![lun("second", 1)] }))?;
        }
        let state = &self.world.state;
        let wwid = block::layout(state, self.home)?.luns[1].wwid.clone();
        let runs = &block::allocation_of(state, self.row().placement, self.base().id)?.runs;
        Some(LunExtents { wwid, extents: runs.iter().copied().collect() })
    }

    /// A VM only reads a disk that it cannot write.
    fn access(&self) -> Access {
        let is_read_only = self.row().template || sdm_state::holding_replica(&self.world.state, self.disk).is_some();
        if is_read_only { Access::Read } else { Access::Write }
    }

    fn define(&mut self, n: u8, access: Access) -> Option<()> {
        let mut spec = goals::define(n, &[self.disk]);
        if let Spec::Definition { change: DefinitionChange::Define { definition, .. }, .. } = &mut spec {
            definition.drives[0].read_only = access == Access::Read;
        }
        self.commit(spec)
    }

    pub fn run(&mut self, host: &str, request: RunRequest) -> Reply {
        self.world.apply(Command::Run { session: self.world.session_of(host), sequence: self.world.index, request })
    }

    pub fn start(&mut self, host: &str, n: u8, disk: DiskId, access: Access, kind: BeginKind) -> Option<Token> {
        let state = &self.world.state;
        let chain = state.chain(disk).map(|row| (row.id, row.format)).collect();
        let disks = vec![RunDisk { domain: state.domain_of_disk(disk)?, disk, chain, access, leased: false }];
        let begin = BeginRun { vm: vm(n), name: format!("vm{n}"), kind, disks, devices: [].into() };
        if let Reply::Run(token) = self.run(host, RunRequest::Begin(begin)) { Some(token) } else { None }
    }

    fn cause(&mut self, condition: Condition) -> Option<()> {
        let disk = self.disk;
        match condition {
            Condition::OvfStore | Condition::Replica | Condition::Template | Condition::Shared => {}
            Condition::LongChain | Condition::FullChain => self.define(OTHER_VM, Access::Read)?,
            Condition::Defined => {
                let has_writer = self.world.state.definitions.contains(&vm(OWN_VM));
                self.define(OTHER_VM, if has_writer { Access::Read } else { self.access() })?;
            }
            Condition::Running | Condition::Paused | Condition::Migrating => {
                let token = self.start("w1", OTHER_VM, disk, Access::Write, BeginKind::Start)?;
                if condition == Condition::Paused {
                    self.run("w1", RunRequest::ReportGuest { token, halt: Some(Halt::Suspended) });
                } else if condition == Condition::Migrating {
                    self.start("w2", OTHER_VM, disk, Access::Write, BeginKind::Incoming)?;
                }
            }
            Condition::Saved => {
                self.world.state.disks.get(&disk)?;
                let token = self.start("w1", OTHER_VM, disk, self.access(), BeginKind::Start)?;
                self.run("w1", RunRequest::End(EndRun { token, locks_free: true, saved: true }));
                self.settle();
            }
            Condition::Written => self.commit(attach(disk, "w2", Access::Write))?,
            Condition::Read => self.commit(attach(disk, "w2", Access::Read))?,
            Condition::Illegal if self.trash.is_some() => {}
            Condition::Illegal => {
                self.commit(Spec::SetVolumeLegality { disk, volume: self.base().id, legal: false })?
            }
            Condition::Damaged | Condition::DamagedReplica => {
                let check = FileCheck {
                    unread: Default::default(),
                    is_unverifiable: false,
                    at_ms: 0,
                    unix_ms: 0,
                    result: CheckResult::Damaged("a bit has flipped".into()),
                };
                self.craft(Row::Volume(Volume { check: Some(Box::new(check)), ..self.base().clone() }));
            }
            Condition::BesideBackup => self.put_backup_beside()?,
            Condition::Maintenance => self.commit(Spec::Domain(DomainChange::Maintenance { domain: self.home }))?,
            Condition::Draining => {
                for domain in [self.home, self.target] {
                    self.begin(goals::spec(drain_goal(&self.world.state, domain, self.spare, None, false)));
                }
            }
            Condition::Unconfirmed => {
                let state = &self.world.state;
                let id = block::allocation_of(state, self.row().placement, self.base().id)?.id;
                let mut row = state.allocations.get(&id)?.clone();
                row.is_unconfirmed = true;
                self.craft(Row::Allocation(row));
            }
            Condition::RestoredLuns => {
                let evidence = "they have a deleted volume".into();
                let suspicion = Default::default();
                self.world.apply(Command::ReportOutdated { domain: self.home, acceptance: None, evidence, suspicion });
            }
            Condition::MissingLun => {
                let lun = self.lun_of_disk()?;
                let mut row = self.world.state.domains.get(&self.home)?.clone();
                row.block.as_mut()?.missing.push(lun);
                self.craft(Row::Domain(row));
            }
        }
        Some(())
    }

    /// Gives the disk a backup in the target. That of a running sync, or of a replica's disk, gets its source beside it.
    fn put_backup_beside(&mut self) -> Option<()> {
        let state = &self.world.state;
        if state.replicas.contains(&name("held")) {
            return self.commit(Spec::MoveDisk { disk: self.disk_named("source"), to: self.home });
        }
        if state.replicas.contains(&name("own")) {
            return self.commit(Spec::MoveDisk { disk: self.disk, to: self.target });
        }
        self.commit(create_replica("beside", self.disk, self.target))
    }
}
