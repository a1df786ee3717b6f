//! A history in which clients, operators and workers run every operation, valid or not, in three domains.

use crate::histories::Coverage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Rng;
use crate::models::actions::Action;
use crate::models::actions::DiskOperation;
use crate::models::actions::Maintenance;
use crate::models::actions::MemberChange;
use crate::models::actions::Throttle;
use crate::world;
use crate::world::MEMBER_LEVEL;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::values::Rate;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AcquireLocks;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::job_control::has_open_job;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::members::AnnouncedMember;
use sdm_state::tables::cluster::setting_keys::SETTINGS;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use world::World;
use world::identity;
use world::name;
use world::request;

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];

const DISKS: u64 = 5;
const CLIENTS: u64 = 4;

pub struct OperationHistory {
    pub world: World,
    pub domains: Vec<DomainId>,
    processes: u32,
    boots: u32,
    requests: Vec<(u8, Spec)>,
    clients: BTreeMap<u64, (SessionRef, u64)>,
}

impl OperationHistory {
    pub fn new() -> Self {
        let settings = Settings { state_hash_every: 8, retention_ms: 20_000, chain_max: 6, ..Settings::default() };
        let mut world = World::founded_with(settings);
        let first = world.open_worker("w1", "p0");
        let domains = ["d0", "d1", "d2"].map(|domain| world.add_domain("w1", first, domain)).to_vec();
        Self::of(world, domains)
    }

    /// A history in a cluster that has worker w1 and three domains.
    pub fn of(world: World, domains: Vec<DomainId>) -> Self {
        Self { world, domains, processes: 0, boots: 0, requests: Vec::new(), clients: BTreeMap::new() }
    }

    fn disk(&self, n: u64) -> DiskId {
        let known = self.world.state.disk_named(&name(&format!("disk{n}"))).map(|disk| disk.id);
        known.unwrap_or_else(|| DiskId::derive("no such disk", &[]))
    }

    pub fn begin(&mut self, spec: Spec) {
        let Ok(n) = u8::try_from(100 + self.requests.len()) else { return };
        self.world.begin_as(request(n), spec.clone(), 30_000);
        self.requests.push((n, spec));
    }

    fn disk_spec(&self, operation: DiskOperation, disks: u64, rng: &mut Rng) -> Spec {
        let number = rng.below(disks);
        let disk = self.disk(number);
        let own_name = name(&format!("disk{number}"));
        let other_name = name(&format!("disk{}", rng.below(DISKS)));
        let domain = rng.one_of(&self.domains);
        let chain = self.world.state.disks.get(&disk).map(|row| row.volumes.clone()).unwrap_or_default();
        let volume = rng.pick(&chain).unwrap_or_default();
        let snapshot = rng.chance(50).then_some(volume);
        let format = rng.one_of(&[Format::Raw, Format::Qcow2]);
        let description = format!("words {}", rng.below(256));
        match operation {
            DiskOperation::Create => Spec::CreateDisk {
                name: own_name,
                domain,
                size: 1 << 20,
                format: Format::Raw,
                preallocated: false,
                description: String::new(),
            },
            DiskOperation::Import => Spec::ImportDisk {
                name: own_name,
                domain,
                format: Format::Qcow2,
                file_size: 1 << 20,
                allocated_bytes: 1 << 19,
            },
            DiskOperation::Export => Spec::ExportDisk { disk },
            DiskOperation::Move if rng.below(2) == 0 => Spec::RelocateDisk { disk, to: domain },
            DiskOperation::Move => Spec::MoveDisk { disk, to: domain },
            DiskOperation::Delete => Spec::DeleteDisk { disk },
            DiskOperation::Rename => Spec::RenameDisk { disk, name: other_name },
            DiskOperation::Describe => Spec::DescribeDisk { disk, description },
            DiskOperation::Resize => Spec::ResizeDisk { disk, size: (2 + rng.below(8)) << 20 },
            DiskOperation::Copy => Spec::CopyDisk {
                disk,
                snapshot,
                name: other_name,
                description,
                to: domain,
                format: rng.chance(50).then_some(format),
                preallocated: rng.chance(20),
                collapse: rng.chance(75),
                template: rng.chance(50),
            },
            DiskOperation::Clone => Spec::CloneLinked { disk, snapshot, name: other_name, description },
            DiskOperation::Convert => Spec::ConvertDisk { disk, format, preallocated: rng.chance(33) },
            DiskOperation::Flatten => Spec::FlattenDisk { disk },
            DiskOperation::CreateSnapshot => {
                Spec::CreateSnapshot { disk, name: name(&format!("s{}", rng.below(4))), description }
            }
            DiskOperation::DeleteSnapshot => Spec::DeleteSnapshot { disk, volume, in_place: rng.chance(6) },
            DiskOperation::RevertSnapshot => Spec::RevertSnapshot { disk, volume, discard_newer: rng.chance(50) },
            DiskOperation::SetLegality => Spec::SetVolumeLegality { disk, volume, legal: rng.chance(75) },
            DiskOperation::AcceptVolume => Spec::AcceptVolume { disk, volume },
            DiskOperation::RepairProjection => Spec::RepairProjection { disk },
        }
    }

    fn maintenance_spec(&self, action: Maintenance, rng: &mut Rng) -> Spec {
        let disk = self.disk(rng.below(DISKS));
        let domain = rng.one_of(&self.domains);
        let worker = world::worker_id(rng.one_of(&WORKERS));
        let access = rng.one_of(&[Access::Read, Access::Write]);
        match action {
            Maintenance::AttachInSession => {
                let session = self.clients.values().next().map(|(session, _)| *session);
                Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session })
            }
            Maintenance::Attach => Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session: None }),
            Maintenance::Detach => {
                let stopped = rng.chance(50);
                Spec::Attachment(AttachmentChange::Detach { disk, worker: stopped.then_some(worker), stopped })
            }
            Maintenance::DeactivateDomain => Spec::Domain(DomainChange::Maintenance { domain }),
            Maintenance::ActivateDomain => Spec::Domain(DomainChange::Activate { domain }),
            Maintenance::RenameDomain => {
                Spec::Domain(DomainChange::Rename { domain, name: name(rng.one_of(&["x1", "x2"])) })
            }
            Maintenance::DetachDomain => Spec::Domain(DomainChange::Detach { domain }),
            Maintenance::Drain => Spec::Worker(WorkerChange::Drain { worker }),
            Maintenance::Undrain => Spec::Worker(WorkerChange::Undrain { worker }),
            Maintenance::ConfirmDown => {
                let session = self.world.state.workers.get(&worker).and_then(|row| row.last_session());
                Spec::Worker(WorkerChange::ConfirmDown { worker, session: session.unwrap_or_default() })
            }
            Maintenance::RemoveWorker => Spec::Worker(WorkerChange::Remove { worker }),
        }
    }

    fn throttle(&mut self, action: Throttle, rng: &mut Rng) {
        let state = &self.world.state;
        let jobs: Vec<_> = state.open_txns_from(0).filter(|txn| has_open_job(state, txn)).map(|txn| txn.id).collect();
        let txn = rng.pick(&jobs).unwrap_or(request(100));
        let worker = rng.one_of(&WORKERS);
        let limit = Rate::from_wire(rng.below(6).pow(5) * 1000);
        let change = match action {
            Throttle::PauseJob => ThrottleChange::PauseJob { txn },
            Throttle::ResumeJob => ThrottleChange::ResumeJob { txn },
            Throttle::LimitJob => ThrottleChange::LimitJob { txn, limit },
            Throttle::LimitWorker => ThrottleChange::LimitWorker { worker: world::worker_id(worker), limit },
            Throttle::LimitDomain => ThrottleChange::LimitDomain { domain: rng.one_of(&self.domains), limit },
            Throttle::ReportJobSlots => {
                if let Some(session) = self.world.live_session(worker) {
                    self.world.apply(Command::ReportJobSlots { session, max_jobs: rng.one_of(&[1, 1, 2]) });
                }
                return;
            }
            Throttle::ReportOldWorker => {
                if let Some(session) = self.world.live_session(worker) {
                    self.world.apply(Command::ReportOldWorker { session });
                }
                return;
            }
        };
        self.begin(Spec::Throttle(change));
    }

    fn change_setting(&mut self, rng: &mut Rng) {
        let setting = &SETTINGS[rng.index(SETTINGS.len())];
        let lowest = setting.allowed.as_ref().map_or(0, |allowed| *allowed.start());
        // Timeouts above their defaults would outlast the time in which a history must heal.
        let value = rng.one_of(&[setting.default_value(), lowest]);
        self.begin(Spec::ChangeSetting { key: setting.key.to_owned(), value });
    }

    fn repeat(&mut self, rng: &mut Rng) {
        let Some((n, spec)) = rng.pick(&self.requests) else { return };
        let before = self.world.state.txns.get(&request(n)).cloned();
        self.world.begin_as(request(n), spec, 30_000);
        assert_eq!(self.world.state.txns.get(&request(n)).cloned(), before, "done twice");
    }

    /// A worker that comes back reaches two of the three domains, so some moves need a pull.
    pub fn bring_back(&mut self, worker: usize, rebooted: bool) {
        self.processes += 1;
        if rebooted {
            self.boots += 1;
        }
        let boot_id = format!("boot {}", self.boots);
        let identity = WorkerIdentity { boot_id, ..identity(WORKERS[worker], &format!("p{}", self.processes)) };
        let nonce = format!("worker {}", self.processes);
        let open = OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce };
        let Reply::Session { session, .. } = self.world.apply(Command::OpenSession(open)) else { panic!() };
        for (at, domain) in self.domains.clone().into_iter().enumerate() {
            if at != worker {
                self.world.reach(session, domain, 1 << 39);
            }
        }
    }

    /// A client's session, opened when it has none, and the number of its next request.
    fn client(&mut self, client: u64) -> (SessionRef, u64) {
        if !self.clients.contains_key(&client) {
            self.processes += 1;
            let owner = SessionOwner::Client(format!("client {client}"));
            let open = OpenSession { owner, ttl_ms: 10_000, nonce: format!("client {}", self.processes) };
            let Reply::Session { session, .. } = self.world.apply(Command::OpenSession(open)) else { panic!() };
            self.clients.insert(client, (session, 0));
        }
        let known = self.clients.get_mut(&client).expect("just made");
        known.1 += 1;
        *known
    }

    fn lock(&mut self, rng: &mut Rng) {
        let (session, sequence) = self.client(rng.below(CLIENTS));
        let mode = rng.one_of(&[Mode::IntentShared, Mode::IntentExclusive, Mode::Shared, Mode::Exclusive]);
        let resources = vec![(Resource::User(lock_name(rng)), mode), (Resource::User(lock_name(rng)), mode)];
        let wait_ms = rng.one_of(&[0, 20_000]);
        let acquire = AcquireLocks { session, sequence, resources, wait_ms, why: "history".into() };
        self.world.apply(Command::AcquireLocks(acquire));
    }

    fn unlock(&mut self, rng: &mut Rng) {
        let (session, sequence) = self.client(rng.below(CLIENTS));
        let own = self.world.state.locks.values().find(|lock| lock.owner == Owner::Session(session.id));
        let lock = own.map_or(0, |lock| lock.id);
        self.world.apply(Command::ReleaseLocks { session, sequence, lock });
    }

    fn change_member(&mut self, change: MemberChange, rng: &mut Rng) {
        let member = rng.one_of(&[0_u8, 1, 2]);
        let name = name(&format!("m{member}"));
        let id = self.world.state.members.values().find(|known| known.name == name).map_or(99_999, |known| known.id);
        let point = self.world.state.last_hash_point().map_or((1, [0; 32]), |point| (point.index, point.own));
        self.world.apply(match change {
            MemberChange::Add => Command::AddMember(world::member(&name.to_string())),
            MemberChange::Remove => Command::RemoveMember { id },
            MemberChange::Announce => Command::AnnounceMember(AnnouncedMember {
                name,
                address: String::new(),
                learner: member.is_multiple_of(2),
            }),
            MemberChange::Withdraw => Command::WithdrawMember { name },
            MemberChange::ReportVersion => Command::ReportMember {
                id,
                version: format!("{}", self.world.index),
                feature_level_max: MEMBER_LEVEL.get(),
            },
            MemberChange::ReportStart => {
                Command::ReportStart { id, starts: self.world.index % 5, address: format!("m:{}", self.world.index) }
            }
            MemberChange::ReportHash => Command::ReportStateHash { member: id, index: point.0, hash: point.1 },
            MemberChange::ReportWrongHash => {
                Command::ReportStateHash { member: id, index: point.0, hash: [member; 32] }
            }
        });
    }

    /// With all workers live, all jobs resumed, every order succeeding and the collector running, all work must end.
    pub fn heal(&mut self) {
        for (_, (session, _)) in std::mem::take(&mut self.clients) {
            self.world.apply(Command::CloseSession(session));
        }
        for (worker, name) in WORKERS.into_iter().enumerate() {
            self.bring_back(worker, false);
            self.begin(Spec::Worker(WorkerChange::Undrain { worker: world::worker_id(name) }));
        }
        let paused: Vec<_> = self.world.state.open_txns_from(0).filter(|txn| txn.paused).map(|txn| txn.id).collect();
        for txn in paused {
            self.begin(Spec::Throttle(ThrottleChange::ResumeJob { txn }));
        }
        self.finish_work();
    }

    pub fn finish_work(&mut self) {
        for _ in 0..400 {
            for worker in WORKERS {
                let session = self.world.session_of(worker);
                self.world.work(worker, session);
            }
            let garbage = self.world.state.garbage.values().map(|garbage| garbage.id).collect();
            self.world.apply(Command::Collect { garbage });
            let state = &self.world.state;
            if state.open_txns() == 0
                && state.garbage.is_empty()
                && state.projections.is_empty()
                && state.domains.values().all(|domain| domain.describing.is_none())
                && state.grants.is_empty()
            {
                return;
            }
            self.world.pass(1_000);
        }
        let state = &self.world.state;
        let open: Vec<_> = state.open_txns_from(0).collect();
        panic!("still open: {open:?}; left: {:?} {:?} {:?}", state.garbage, state.projections, state.grants);
    }
}

fn lock_name(rng: &mut Rng) -> String {
    format!("bench/{}", rng.below(3))
}

impl History for OperationHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachEntry;

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        match action {
            Action::Disk(operation, disks) => self.begin(self.disk_spec(operation, disks, rng)),
            Action::Maintenance(action) => self.begin(self.maintenance_spec(action, rng)),
            Action::Throttle(action) => self.throttle(action, rng),
            Action::Member(change) => self.change_member(change, rng),
            Action::ChangeSetting => self.change_setting(rng),
            Action::Noop => self.begin(Spec::Noop { resource: lock_name(rng) }),
            Action::Repeat => self.repeat(rng),
            Action::Work => {
                let worker = rng.one_of(&WORKERS);
                if let Some(session) = self.world.live_session(worker) {
                    self.world.work(worker, session);
                }
            }
            Action::RestartWorker => self.bring_back(rng.index(WORKERS.len()), false),
            Action::RebootHost => self.bring_back(rng.index(WORKERS.len()), true),
            Action::Lock => self.lock(rng),
            Action::Unlock => self.unlock(rng),
            Action::EndClient => {
                if let Some((session, _)) = self.clients.remove(&rng.below(CLIENTS)) {
                    self.world.apply(Command::ExpireSessions { sessions: vec![session] });
                }
            }
        }
    }

    fn finish(&mut self) -> Coverage {
        self.heal();
        let state = &self.world.state;
        assert!(state.locks.is_empty(), "{:?}", state.locks);
        assert!(state.jobs.is_empty());
        assert_eq!(state.disks.len(), state.placements.len());
        let used: BTreeSet<_> = state.disks.values().flat_map(|disk| &disk.volumes).collect();
        assert_eq!(state.volumes.len(), used.len());
        Coverage::default()
    }
}
