//! Draws the arguments of a history's actions, both valid and invalid, and performs them.

use super::Checked;
use super::ContentsHistory;
use super::Hanging;
use super::WORKERS;
use super::actions::Action;
use super::actions::DISK_OPERATIONS;
use super::actions::DOMAIN_OPERATIONS;
use super::actions::DomainOperation;
use super::actions::EXECUTIONS;
use super::actions::Execution;
use super::actions::GARBAGE_OPERATIONS;
use super::actions::MAINTENANCE;
use super::actions::Maintenance;
use super::actions::WORKER_OPERATIONS;
use super::actions::WorkerOperation;
use super::executor::Reach;
use super::executor::failed;
use super::executor::guest_writes;
use super::executor::hash_of;
use super::model::Away;
use super::storage::BLOCK;
use super::storage::Directory;
use crate::models::actions::DiskOperation;
use crate::models::actions::GarbageOperation;
use crate::world;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::pending_merges;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::Orphan;
use sdm_state::tables::work::Report;

/// Hanging orders that are remembered.
const HANGING_MAX: usize = 12;

/// The largest disk, in blocks.
const BLOCKS_MAX: u64 = 7;

impl ContentsHistory {
    /// Sets up the workers and disks that most histories begin with.
    pub(super) fn prelude(&mut self) -> Checked {
        self.arrive(0, false)?;
        self.arrive(1, false)?;
        for number in 0..2 {
            let spec = self.create(number);
            self.begin(spec)?;
            self.do_all(0)?;
            self.do_all(1)?;
        }
        Ok(())
    }

    fn at(&mut self) -> usize {
        self.rng.index(WORKERS.len())
    }

    pub(super) fn take(&mut self, action: Action) -> Checked {
        match action {
            Action::ChangeDisk => {
                let spec = self.disk_spec();
                self.begin(spec)?;
                self.often_done()
            }
            Action::Maintain => {
                let spec = self.maintenance_spec();
                self.begin(spec)?;
                self.often_done()
            }
            Action::Work => self.work(),
            Action::GuestWrites => self.guest_writes(),
            Action::StartWorker => {
                let at = self.at();
                let rebooted = self.rng.chance(30);
                self.machine_starts(at, rebooted)
            }
            Action::LoseSession => self.lose_session(),
            Action::LateExecution => self.late_execution(),
            Action::RepeatReport => {
                let Some((session, token, report)) = self.rng.pick(&self.reported) else { return Ok(()) };
                self.apply_checked(Command::ReportAttempt { session, token, report }).map(drop)
            }
            Action::RepeatRequest => self.copy_of_a_request(),
            Action::Audit => self.audit(),
            Action::OpenClient => self.client_opens(),
            Action::DeleteBeneathClone => self.delete_beneath_clone(),
            Action::BeginMerge => {
                self.begin_merges()?;
                self.often_done()
            }
        }
    }

    fn delete_beneath_clone(&mut self) -> Checked {
        let (disk, clone) = (self.disk(), self.new_name());
        let snapshot = |snapshot| Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() };
        self.begin_and_work(snapshot("older"))?;
        self.begin_and_work(snapshot("newer"))?;
        self.begin_and_work(Spec::CloneLinked {
            disk,
            snapshot: None,
            name: clone.clone(),
            description: String::new(),
        })?;
        let Some(shot) = self.model.disks.get(&disk).and_then(|row| row.shots.first()) else { return Ok(()) };
        self.begin_and_work(Spec::DeleteSnapshot { disk, volume: shot.volume, in_place: false })?;
        match self.model.disk_named(clone.as_str()) {
            Some(disk) if self.rng.chance(50) => self.begin_and_work(Spec::FlattenDisk { disk }),
            Some(_) | None => Ok(()),
        }
    }

    fn begin_and_work(&mut self, spec: Spec) -> Checked {
        self.begin(spec)?;
        for at in (0..WORKERS.len()).chain(0..WORKERS.len()) {
            self.do_all(at)?;
        }
        Ok(())
    }

    /// Proposes the merge of every deleted snapshot, whether it is due or not.
    pub(super) fn begin_merges(&mut self) -> Checked {
        let volumes = pending_merges::volumes_from(&self.world.state, VolumeId::default());
        for volume in volumes.map(|row| row.id).collect::<Vec<_>>() {
            if let Reply::Txn(_) = self.apply_checked(Command::BeginMerge { volume, unix_ms: 0, refusal: None })? {
                self.coverage.reach("merge in the background");
            }
        }
        Ok(())
    }

    /// Usually completes pending work at once, so that histories make progress.
    fn often_done(&mut self) -> Checked {
        if self.rng.chance(70) {
            for at in 0..WORKERS.len() {
                self.do_all(at)?;
            }
        }
        Ok(())
    }

    fn machine_starts(&mut self, at: usize, rebooted: bool) -> Checked {
        if rebooted {
            self.hanging.retain(|hanging| hanging.host != at);
        } else {
            // The data directory's lock proves that the old process and its in-place writes have stopped.
            self.hanging.retain(|hanging| hanging.host != at || !hanging.in_place);
        }
        self.arrive(at, rebooted)
    }

    /// All domains but one are reached, another one each time.
    pub(super) fn look_around(&mut self, _at: usize, session: SessionRef) -> Checked {
        let beyond = self.rng.below(8);
        let domains: Vec<DomainId> = self.world.state.domains.values().map(|domain| domain.id).collect();
        let probe = |domain: &DomainId| DomainProbe {
            error: None,
            total_bytes: 1 << 40,
            free_bytes: 1 << 39,
            file_system: format!("fs of {domain}"),
            sequence: self.world.index,
            seen_ms: 0,
            ownership: None,
            mount: None,
            lun_faults: Vec::new(),
            missing_luns: Vec::new(),
            lacks_inodes: false,
        };
        let items: Vec<DomainReport> = (0..)
            .zip(&domains)
            .filter(|(at, _)| *at != beyond)
            .map(|(_, domain)| DomainReport { domain: *domain, probe: probe(domain) })
            .collect();
        self.apply_checked(Command::ReportDomains { session, items }).map(drop)
    }

    fn disk(&mut self) -> DiskId {
        let ids: Vec<DiskId> = self.model.disks.keys().copied().collect();
        let none = DiskId::derive("no such disk", &[]);
        if self.rng.chance(3) { none } else { self.rng.pick(&ids).unwrap_or(none) }
    }

    fn domain(&mut self) -> DomainId {
        let ids: Vec<DomainId> = self.model.domains.keys().copied().collect();
        let none = DomainId::derive("no such domain", &[]);
        if self.rng.chance(2) { none } else { self.rng.pick(&ids).unwrap_or(none) }
    }

    fn new_name(&mut self) -> Name {
        name(&format!("disk{}", self.rng.below(7)))
    }

    fn words(&mut self) -> String {
        format!("words {}", self.rng.below(100))
    }

    /// A named snapshot mostly, else any layer.
    fn volume(&mut self, disk: DiskId) -> VolumeId {
        let shots: Vec<VolumeId> =
            self.model.disks.get(&disk).into_iter().flat_map(|row| row.shots.iter().map(|shot| shot.volume)).collect();
        let chain = self.world.state.disks.get(&disk).map(|row| row.volumes.clone()).unwrap_or_default();
        let from = if self.rng.chance(80) && !shots.is_empty() { shots } else { chain };
        self.rng.pick(&from).unwrap_or_default()
    }

    fn create(&mut self, number: u64) -> Spec {
        let (domain, description) = (self.domain(), self.words());
        let size = (1 + self.rng.below(BLOCKS_MAX)) * BLOCK;
        let layouts = [(1, (Format::Qcow2, false)), (1, (Format::Raw, true)), (2, (Format::Raw, false))];
        let (format, preallocated) = self.rng.weighted(&layouts);
        Spec::CreateDisk { name: name(&format!("disk{number}")), domain, size, format, preallocated, description }
    }

    fn disk_spec(&mut self) -> Spec {
        let disk = self.disk();
        let volume = self.volume(disk);
        let snapshot = self.rng.chance(50).then_some(volume);
        match self.rng.weighted(DISK_OPERATIONS) {
            DiskOperation::Create => {
                let number = self.rng.below(7);
                self.create(number)
            }
            DiskOperation::Import => Spec::ImportDisk {
                name: self.new_name(),
                domain: self.domain(),
                format: if self.rng.chance(50) { Format::Raw } else { Format::Qcow2 },
                file_size: (1 + self.rng.below(BLOCKS_MAX)) * BLOCK,
                allocated_bytes: BLOCK,
            },
            DiskOperation::Export => Spec::ExportDisk { disk },
            DiskOperation::Move => Spec::MoveDisk { disk, to: self.domain() },
            DiskOperation::Delete => Spec::DeleteDisk { disk },
            DiskOperation::Rename => Spec::RenameDisk { disk, name: self.new_name() },
            DiskOperation::Describe => Spec::DescribeDisk { disk, description: self.words() },
            DiskOperation::Resize => {
                let size = self.model.disks.get(&disk).map_or(BLOCK, |row| row.size);
                let more = self.rng.below(3) * BLOCK;
                Spec::ResizeDisk { disk, size: size + more }
            }
            DiskOperation::Copy => Spec::CopyDisk {
                disk,
                snapshot,
                name: self.new_name(),
                description: self.words(),
                to: self.domain(),
                format: self.rng.one_of(&[None, Some(Format::Raw), Some(Format::Qcow2)]),
                preallocated: self.rng.chance(10),
                collapse: self.rng.chance(80),
                template: self.rng.chance(40),
            },
            DiskOperation::Clone => {
                Spec::CloneLinked { disk, snapshot, name: self.new_name(), description: self.words() }
            }
            DiskOperation::Convert => {
                let format = if self.rng.chance(50) { Format::Raw } else { Format::Qcow2 };
                Spec::ConvertDisk { disk, format, preallocated: false }
            }
            DiskOperation::CreateSnapshot => {
                let name = name(&format!("s{}", self.rng.below(4)));
                Spec::CreateSnapshot { disk, name, description: self.words() }
            }
            DiskOperation::DeleteSnapshot => Spec::DeleteSnapshot { disk, volume, in_place: self.rng.chance(30) },
            DiskOperation::Flatten => Spec::FlattenDisk { disk },
            DiskOperation::RevertSnapshot => Spec::RevertSnapshot { disk, volume, discard_newer: self.rng.chance(60) },
            DiskOperation::SetLegality => {
                // Mostly back again, or nothing could be done with it.
                let legal = self.model.illegal.contains(&volume) || self.rng.chance(60);
                Spec::SetVolumeLegality { disk, volume, legal }
            }
            DiskOperation::AcceptVolume => Spec::AcceptVolume { disk, volume },
            DiskOperation::RepairProjection => Spec::RepairProjection { disk },
        }
    }

    fn worker(&mut self) -> WorkerId {
        world::worker_id(WORKERS[self.at()])
    }

    fn maintenance_spec(&mut self) -> Spec {
        match self.rng.weighted(MAINTENANCE) {
            Maintenance::Attach => {
                let access = if self.rng.chance(60) { Access::Write } else { Access::Read };
                let session = if self.rng.chance(60) { self.rng.pick(&self.clients.clone()) } else { None };
                Spec::Attachment(AttachmentChange::Attach { disk: self.disk(), worker: self.worker(), access, session })
            }
            Maintenance::Detach => {
                let attached: Vec<DiskId> = self.model.attached.iter().map(|at| at.disk).collect();
                let disk = self.rng.pick(&attached).unwrap_or_default();
                let disk = if self.rng.chance(10) { self.disk() } else { disk };
                let worker = if self.rng.chance(40) { Some(self.worker()) } else { None };
                Spec::Attachment(AttachmentChange::Detach { disk, worker, stopped: self.rng.chance(40) })
            }
            Maintenance::Domain => self.domain_spec(),
            Maintenance::Worker => self.worker_spec(),
            Maintenance::Garbage => Spec::Garbage(self.order()),
        }
    }

    fn domain_spec(&mut self) -> Spec {
        if !self.model.away.is_empty() && self.rng.chance(40) {
            let name = name(&format!("d{}", self.rng.below(9)));
            if let Some(attach) = self.attach_spec(name) {
                return Spec::Domain(DomainChange::Attach(Box::new(attach)));
            }
        }
        let domain = self.domain();
        let number = self.rng.below(4);
        let (name, path) = (name(&format!("d{number}")), format!("/srv/d{number}"));
        let idle: Vec<DomainId> = self.model.domains.iter().filter(|(_, row)| !row.active).map(|(id, _)| *id).collect();
        let change = match self.rng.weighted(DOMAIN_OPERATIONS) {
            DomainOperation::Create => {
                return Spec::CreateDomain { name, path, local: true, ownership: Default::default() };
            }
            DomainOperation::Deactivate => DomainChange::Maintenance { domain },
            DomainOperation::Activate => DomainChange::Activate { domain: self.rng.pick(&idle).unwrap_or(domain) },
            DomainOperation::Rename => DomainChange::Rename { domain, name },
            DomainOperation::Detach => DomainChange::Detach { domain: self.rng.pick(&idle).unwrap_or(domain) },
            DomainOperation::Delete => DomainChange::Delete { domain: self.rng.pick(&idle).unwrap_or(domain) },
            DomainOperation::Attach => match self.attach_spec(name) {
                Some(attach) => DomainChange::Attach(Box::new(attach)),
                None => DomainChange::Maintenance { domain },
            },
        };
        Spec::Domain(change)
    }

    /// A detached domain as its catalog says; now and then by a catalog that is none any more.
    fn attach_spec(&mut self, name: Name) -> Option<AttachDomain> {
        let mut found: Vec<(DomainId, Away)> = self.model.away.iter().map(|(id, away)| (*id, away.clone())).collect();
        if self.rng.chance(15) {
            let stale = self.model.stale.iter().filter(|(id, _)| self.model.away.contains_key(id));
            found.extend(stale.cloned());
        }
        let (domain, away) = self.rng.pick(&found)?;
        let mut contents = away.catalog.contents.clone();
        let renamed = self.rng.chance(40);
        if renamed {
            for disk in &mut contents.disks {
                disk.name = format!("back-{}", disk.name).parse().ok()?;
            }
        }
        let (path, catalog) = (away.path.clone(), hash_of(&away.catalog));
        Some(AttachDomain {
            block: None,
            adoption: None,
            domain,
            name,
            path,
            local: true,
            contents,
            renamed,
            catalog,
            more: None,
        })
    }

    fn worker_spec(&mut self) -> Spec {
        let at = self.at();
        let worker = world::worker_id(WORKERS[at]);
        Spec::Worker(match self.rng.weighted(WORKER_OPERATIONS) {
            WorkerOperation::Drain => WorkerChange::Drain { worker },
            WorkerOperation::Undrain => WorkerChange::Undrain { worker },
            WorkerOperation::Remove => WorkerChange::Remove { worker },
            WorkerOperation::ConfirmDown => {
                let session = self.model.hosts[at].last_session;
                let session = if self.rng.chance(10) { session.saturating_sub(1) } else { session };
                // The operator confirms a host down only when it really is.
                if !self.model.hosts[at].live && session == self.model.hosts[at].last_session {
                    self.hanging.retain(|hanging| hanging.host != at);
                    self.machines[at].boot += 1;
                }
                WorkerChange::ConfirmDown { worker, session }
            }
        })
    }

    fn order(&mut self) -> GarbageOrder {
        let all: Vec<Token> = self.world.state.garbage.values().map(|row| row.id).collect();
        let trash: Vec<Token> = self.model.trash.keys().copied().collect();
        let from = if self.rng.chance(80) { &trash } else { &all };
        let garbage = self.rng.pick(from).unwrap_or(Token { epoch: 9, index: 9, ordinal: 9 });
        match self.rng.weighted(GARBAGE_OPERATIONS) {
            GarbageOperation::Restore => {
                let name = self.rng.chance(40).then(|| self.new_name());
                GarbageOrder::RestoreDisk { garbage, name }
            }
            GarbageOperation::Purge => GarbageOrder::PurgeTrash { garbage: vec![garbage] },
            GarbageOperation::Hold => GarbageOrder::Hold { garbage, reason: "look at it".into() },
            GarbageOperation::Unhold => GarbageOrder::Unhold { garbage },
            GarbageOperation::Plan => {
                GarbageOrder::PlanCollection { domain: None, kind: None, trash: self.rng.chance(50) }
            }
            GarbageOperation::ApplyPlan => {
                let plans: Vec<u64> = self.world.state.gc_plans.values().map(|plan| plan.id).collect();
                let plan = self.rng.pick(&plans).unwrap_or(1);
                GarbageOrder::ApplyPlan { plan, skip_changed: self.rng.chance(30) }
            }
            GarbageOperation::SetRetention => {
                let kept = [None, Some(0), Some(20_000), Some(200_000)];
                let retention_ms = self.rng.one_of(&kept);
                GarbageOrder::SetRetention { domain: self.domain(), retention_ms }
            }
        }
    }

    /// Lets a worker execute part of an order, report on it, or do neither.
    fn work(&mut self) -> Checked {
        let at = self.at();
        let Some(session) = self.machines[at].session else { return Ok(()) };
        let Some(assignment) = self.rng.pick(&self.world.state.assignments(world::worker_id(WORKERS[at]), 256)) else {
            return Ok(());
        };
        let token = assignment.token;
        let in_place = writes_in_place(&assignment.order);
        let report = match self.rng.weighted(EXECUTIONS) {
            Execution::BreakOff => {
                self.carry_out(at, &assignment, Reach::Unpublished);
                Some(failed("it broke off"))
            }
            Execution::LoseReport => {
                // Done, and the report is lost with its process, or comes after all.
                let Some(report) = self.carry_out(at, &assignment, Reach::End) else { return Ok(()) };
                self.remember_report(session, token, report);
                return Ok(());
            }
            Execution::Stop => Some(Report::Stopped),
            Execution::Refuse if !in_place => {
                Some(Report::Refused(Refusal::new(Class::Invalid, Reason::InvalidOrder, "no")))
            }
            Execution::Checkpoint => {
                let report = Report::Checkpoint {
                    durable_bytes: 4096,
                    resume_point: vec![7],
                    allocated_bytes: None,
                    wanted: Vec::new(),
                };
                return self.apply_checked(Command::ReportAttempt { session, token, report }).map(drop);
            }
            Execution::Hang => {
                self.hang(at, &assignment, in_place);
                return Ok(());
            }
            Execution::Complete | Execution::Refuse => self.carry_out(at, &assignment, Reach::End),
        };
        let Some(report) = report else { return Ok(()) };
        // A worker reports an end only after reaping the I/O process.
        self.hanging.retain(|hanging| hanging.assignment.token != token);
        self.remember_report(session, token, report.clone());
        self.apply_checked(Command::ReportAttempt { session, token, report }).map(drop)
    }

    fn remember_report(&mut self, session: SessionRef, token: Token, report: Report) {
        self.reported.push((session, token, report));
        if self.reported.len() > HANGING_MAX {
            self.reported.remove(0);
        }
    }

    fn hang(&mut self, host: usize, assignment: &Assignment, in_place: bool) {
        let (boot, process) = (self.machines[host].boot, self.machines[host].process);
        self.hanging.push(Hanging { host, boot, process, in_place, assignment: assignment.clone() });
        if self.hanging.len() > HANGING_MAX {
            self.hanging.remove(0);
        }
    }

    /// Resumes a hung order, regardless of what has happened since.
    fn late_execution(&mut self) -> Checked {
        let Some(late) = self.rng.pick(&self.hanging.clone()) else { return Ok(()) };
        let machine = &self.machines[late.host];
        if machine.boot != late.boot || (late.in_place && machine.process != late.process) {
            return Ok(());
        }
        if matches!(late.assignment.order, Order::ProjectPlacement(_) | Order::RenameDomain(_)) {
            // Projections are not guest data and are not compared.
            return Ok(());
        }
        self.trace.push(format!("late at {}: {:?}", WORKERS[late.host], late.assignment));
        self.coverage.reach("late execution");
        let report = self.carry_out(late.host, &late.assignment, Reach::End);
        self.model.check(&self.world.state, &self.storage)?;
        let token = late.assignment.token;
        if let (Some(session), Some(report)) = (self.machines[late.host].session, report) {
            self.apply_checked(Command::ReportAttempt { session, token, report })?;
        }
        Ok(())
    }

    /// Writes as a guest. If no disk is attached, attaches one, writes and detaches it.
    fn guest_writes(&mut self) -> Checked {
        if self.guests.is_empty() {
            let (disk, worker) = (self.disk(), self.worker());
            let access = Access::Write;
            self.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session: None }))?;
            self.guest_writes_once()?;
            self.guest_writes_once()?;
            let detach = AttachmentChange::Detach { disk, worker: Some(worker), stopped: true };
            return self.begin(Spec::Attachment(detach)).map(drop);
        }
        self.guest_writes_once()
    }

    fn guest_writes_once(&mut self) -> Checked {
        let guests: Vec<_> = self.guests.iter().map(|(guest, file)| (*guest, *file)).collect();
        let Some(((disk, at), file)) = self.rng.pick(&guests) else { return Ok(()) };
        let host = &self.model.hosts[at];
        if !host.live && host.down >= host.last_session {
            return Ok(());
        }
        self.writes += 1;
        let Some(row) = self.model.disks.get_mut(&disk) else { return Err("a guest has a disk that is gone".into()) };
        let (block, write) = (self.rng.next() % (row.size / BLOCK), self.writes);
        if guest_writes(&mut self.storage, file, block, write) {
            row.blocks.insert(block, write);
        }
        self.trace.push(format!("guest at {} writes block {block} of {} as {write}", WORKERS[at], row.name));
        self.coverage.reach("guest writes");
        self.model.check(&self.world.state, &self.storage)
    }

    fn lose_session(&mut self) -> Checked {
        let workers = self.machines.iter().filter_map(|machine| machine.session);
        let mut live: Vec<SessionRef> = workers.collect();
        live.extend(self.clients.iter().copied());
        let Some(session) = self.rng.pick(&live) else { return Ok(()) };
        let closed = self.rng.chance(40);
        let sessions = vec![session];
        self.apply_checked(if closed { Command::CloseSession(session) } else { Command::ExpireSessions { sessions } })
            .map(drop)
    }

    /// Opens a session for a new client, or for one that reconnects with its nonce.
    fn client_opens(&mut self) -> Checked {
        let nonce = format!("client {}", self.rng.below(3));
        let open = OpenSession { owner: SessionOwner::Client("guest".into()), ttl_ms: 10_000, nonce };
        self.apply_checked(Command::OpenSession(open)).map(drop)
    }

    fn copy_of_a_request(&mut self) -> Checked {
        let sent: Vec<_> = self.model.requested.values().map(|requested| requested.begin.clone()).collect();
        let Some(mut begin) = self.rng.pick(&sent) else { return Ok(()) };
        if self.rng.chance(10) {
            begin.request_hash = [3; 32];
        }
        self.apply_checked(Command::Begin(begin)).map(drop)
    }

    /// Reports every directory of a domain as an orphan, including live ones, and sometimes omits the mark. Only
    /// unowned directories may be deleted.
    fn audit(&mut self) -> Checked {
        let (domain, marked) = (self.domain(), self.rng.chance(80));
        self.audit_of(domain, marked)
    }

    pub(super) fn audit_of(&mut self, domain: DomainId, marked: bool) -> Checked {
        let Some(place) = self.storage.domains.get(&domain) else { return Ok(()) };
        let orphan = |dir: &Directory| Orphan {
            token: dir.creator,
            txn: marked.then_some(dir.txn),
            bytes: BLOCK,
            evidence: "it lies there".into(),
            records: None,
        };
        let orphans: Vec<Orphan> = place.dirs.values().map(orphan).collect();
        if orphans.is_empty() {
            return Ok(());
        }
        self.begin(Spec::Garbage(GarbageOrder::AdoptOrphans { domain, orphans })).map(drop)
    }
}

fn writes_in_place(order: &Order) -> bool {
    match order {
        Order::ResizeVolume(_) | Order::MergeInPlace(_) | Order::DetachDomain(_) | Order::AttachDomain(_) => true,
        Order::BuildChain(order) => order.rebase.is_some(),
        _ => false,
    }
}
