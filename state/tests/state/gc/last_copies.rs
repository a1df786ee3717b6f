//! Random histories with rollbacks, restores and lost domains, against a model of the storage. No deletion may remove the
//! last copy of a disk's newest data unless an operator has ordered that, and no guest may get an outdated copy.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::Garbage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Weights;
use crate::world;
use crate::world::World;
use crate::world::name;
use sdm_proto::feature_level::FEATURE_LEVEL_MAX;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::order::DeletePlacement;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamp;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::restore::ReadVolume;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::restore::VolumePresence;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::panic::catch_unwind;

const RETENTION_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug)]
enum Action {
    Create,
    Move,
    Snapshot,
    Write,
    Delete,
    Revive,
    /// The worker runs its assignments.
    Work,
    /// All data directories are copied.
    Copy,
    /// All hosts return to that copy.
    RollBack,
    /// A domain loses its data, and the cluster is restored from a fresh backup.
    LoseAndRestore,
    LoseAndForget,
}

/// One bug for each kind of proof. Each makes the cluster believe that proof without its evidence.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Planted {
    /// A reconcile finds a disk that the storage lacks.
    Replaced,
    /// A worker ignores the transaction in a mark.
    NeverCommitted,
    /// A deletion ignores the stamps.
    Ordered,
}

struct Directory {
    domain: DomainId,
    disk: DiskId,
    txn: String,
    /// The guest's writes so far.
    writes: u64,
    /// Whether the cluster has ever given it to its disk.
    was_committed: bool,
    stamp: Option<Stamp>,
}

struct Site {
    world: World,
    session: SessionRef,
    copy: Option<World>,
    storage: BTreeMap<PlacementId, Directory>,
    /// The disks whose latest order by an operator was a deletion.
    deleted: BTreeSet<DiskId>,
    /// Names requests, processes and clusters. A rollback does not reset it.
    counter: u64,
    planted: Option<Planted>,
    coverage: Coverage,
}

impl Site {
    fn new(planted: Option<Planted>) -> Self {
        let mut world = World::founded();
        let (session, first) = world.with_domain("w1", "d1");
        let domains = [first, world.add_domain("w1", session, "d2"), world.add_domain("w1", session, "d3")];
        for domain in domains {
            world.begin(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(RETENTION_MS) }));
        }
        let (storage, deleted, coverage) = Default::default();
        let mut site = Self { world, session, copy: None, storage, deleted, counter: 0, planted, coverage };
        site.restart_worker();
        site
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn restart_worker(&mut self) {
        self.world.apply(Command::CloseSession(self.session));
        let process = format!("process {}", self.next_number());
        let identity = WorkerIdentity { feature_level: FEATURE_LEVEL_MAX, ..world::identity("w1", &process) };
        let open = OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce: process };
        let Reply::Session { session, .. } = self.world.apply(Command::OpenSession(open)) else { panic!("no session") };
        self.session = session;
        for domain in self.domains() {
            self.world.reach(session, domain, 1 << 39);
        }
    }

    fn domains(&self) -> Vec<DomainId> {
        self.world.state.domains.values().map(|domain| domain.id).collect()
    }

    /// Returns whether it has committed at once.
    fn begin(&mut self, spec: Spec) -> bool {
        let id = TxnId::derive("request", &[&self.next_number().to_be_bytes()]);
        self.world.begin_as(id, spec, 0);
        self.world.state.txns.get(&id).is_some_and(|txn| matches!(txn.phase, Phase::Committed(_)))
    }

    fn work(&mut self, is_wanted: impl Fn(&Order) -> bool) {
        // A short transaction gets no stamp after its commit, so it does not survive a copy from within it.
        let is_copied = self.copy.as_ref().is_some_and(|copy| copy.state.open_txns() > 0);
        self.world.pass(if is_copied { 1_000 } else { 10 });
        let tokens: Vec<_> = self.world.assignments("w1").iter().map(|assignment| assignment.token).collect();
        for token in tokens {
            let current = self.world.assignments("w1").into_iter().find(|assignment| assignment.token == token);
            let Some(assignment) = current.filter(|assignment| is_wanted(&assignment.order)) else { continue };
            let report = match self.execute(&assignment) {
                Ok(()) => world::done_with(&assignment.order, &assignment.stream).expect("a report"),
                Err(reason) => Report::Refused(Refusal::new(Class::Precondition, reason, "refused")),
            };
            self.world.report(self.session, token, report);
            for disk in self.world.state.disks.values() {
                if let Some(directory) = self.storage.get_mut(&disk.placement) {
                    directory.was_committed = true;
                }
            }
        }
    }

    fn execute(&mut self, assignment: &Assignment) -> Result<(), Reason> {
        let mut order = assignment.order.clone();
        let new = order.new_placement().cloned();
        if let Some(new) = &new
            && let Some(found) = self.storage.get(&PlacementId::from_uuid(new.placement))
        {
            return match self.planted {
                _ if found.txn == new.transaction => Ok(()),
                Some(Planted::NeverCommitted) => Err(Reason::WrongVolumes),
                Some(Planted::Replaced | Planted::Ordered) | None => Err(Reason::OldCopy),
            };
        }
        let is_deletion = matches!(order, Order::DeletePlacement(_));
        let mut writes = 0;
        for (root, placement) in order.placements_mut().into_iter().skip(usize::from(new.is_some())) {
            let Some(directory) = self.storage.get_mut(&PlacementId::from_uuid(placement)) else {
                return if is_deletion { Ok(()) } else { Err(Reason::PlacementMissing) };
            };
            writes = directory.writes;
            let Some(stamps) = &root.stamps else { continue };
            let is_ignored = is_deletion && self.planted == Some(Planted::Ordered);
            let cluster = ClusterId::from_uuid(root.cluster);
            if directory.stamp.is_some_and(|stamp| stamps.known.has_forgotten(cluster, &stamp)) && !is_ignored {
                return Err(Reason::OldCopy);
            }
            directory.stamp = stamps.new.or(directory.stamp);
        }
        if let Order::DeletePlacement(order) = &order {
            return self.delete(order);
        }
        if let Some(new) = new {
            let (domain, disk) = (DomainId::from_uuid(new.domain.domain), DiskId::from_uuid(new.disk.expect("a disk")));
            let directory = Directory { domain, disk, txn: new.transaction, writes, was_committed: false, stamp: None };
            self.storage.insert(PlacementId::from_uuid(new.placement), directory);
        }
        Ok(())
    }

    fn delete(&mut self, order: &DeletePlacement) -> Result<(), Reason> {
        let Some(id) = order.placement.map(PlacementId::from_uuid) else { return Ok(()) };
        let is_of_other_txn = order.transaction.as_ref().is_some_and(|txn| *txn != self.storage[&id].txn);
        if is_of_other_txn && self.planted != Some(Planted::NeverCommitted) {
            return Err(Reason::OldCopy);
        }
        let gone = self.storage.remove(&id).expect("it was found");
        self.coverage.reach("deleted");
        let mut copies = self.storage.values().filter(|other| other.disk == gone.disk && other.was_committed);
        let is_last_copy = gone.was_committed && !copies.any(|other| other.writes >= gone.writes);
        assert!(!is_last_copy || self.deleted.contains(&gone.disk), "the last copy of disk {} was deleted", gone.disk);
        Ok(())
    }

    /// As an attach does: it reports the stamp first.
    fn write(&mut self, disk: DiskId) {
        let placement = self.world.state.disks.get(&disk).expect("the disk").placement;
        let Some(stamp) = self.storage.get(&placement).map(|directory| directory.stamp) else { return };
        if let Some(stamp) = stamp {
            self.world.apply(Command::ReportStamp { placement, stamp });
        }
        if self.world.state.is_suspended() || self.world.state.open_txns() > 0 {
            return;
        }
        let newest = self.storage.values().filter(|other| other.disk == disk).map(|other| other.writes).max();
        let directory = self.storage.get_mut(&placement).expect("it was found");
        assert_eq!(Some(directory.writes), newest, "a guest has got an outdated copy of disk {disk}");
        directory.writes += 1;
    }

    fn roll_back(&mut self) {
        let Some(copy) = self.copy.take() else { return };
        // The stamps that follow a commit take milliseconds.
        self.work(|order| matches!(order, Order::ProjectPlacement(_)));
        self.world = copy;
        self.world.checks_each_entry = false;
        self.session = self.live_session();
        self.coverage.reach("rolled back");
        self.restart_worker();
    }

    fn live_session(&self) -> SessionRef {
        let session = self.world.state.sessions.values().next().expect("the worker's session");
        SessionRef { id: session.id, epoch: session.epoch }
    }

    fn lose(&mut self, domain: DomainId) {
        // The model survives one mishap at a time.
        self.copy = None;
        self.storage.retain(|_, directory| directory.domain != domain);
    }

    fn restore(&mut self) {
        let index = self.world.index;
        let cluster_id = ClusterId::derive("restored", &[&self.next_number().to_be_bytes()]);
        let restore = RestoreAs { cluster_id, member: world::member("r1"), member_id: index + 1, index };
        self.world.state = self.world.state.clone().restored(restore);
        self.world = self.world.fork();
        self.world.checks_each_entry = false;
        let state = self.world.state.clone();
        let is_found = |placement| self.storage.contains_key(placement) || self.planted == Some(Planted::Replaced);
        let mut volumes = Vec::new();
        for disk in state.disks.values().filter(|disk| !is_found(&disk.placement)) {
            let (placement, presence) = (disk.placement, VolumePresence::Missing);
            volumes.extend(disk.volumes.iter().map(|volume| ReadVolume { placement, volume: *volume, presence }));
        }
        let mut steps = vec![Reconcile::MarkVolumes { volumes }];
        steps.extend(self.domains().into_iter().map(|domain| Reconcile::Adopted { domain, epoch: state.meta.epoch }));
        steps.push(Reconcile::Release { without: Vec::new() });
        for step in steps {
            assert_eq!(self.world.apply(Command::Reconcile(step)), Reply::Done);
        }
        for row in state.garbage_in_doubt().filter(|row| !row.awaits_operator()) {
            let is_held = self.world.state.garbage.get(&row.id).is_some_and(|row| row.held.is_some());
            self.coverage.reach(if is_held { "proof stays void" } else { "proof renewed" });
        }
        self.restart_worker();
    }

    fn is_diverged(&self) -> bool {
        self.coverage.has_reached("rolled back")
    }
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> Option<T> {
    (!all.is_empty()).then(|| all[rng.index(all.len())])
}

impl History for Site {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachStep;
    const WORKERS: &'static [&'static str] = &["w1"];

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let state = self.world.state.clone();
        let disk = pick(rng, &state.disks.values().map(|disk| disk.id).collect::<Vec<_>>());
        let Some(domain) = pick(rng, &self.domains()) else { return };
        let new_name = name(&format!("n{}", self.next_number()));
        match (action, disk) {
            (Action::Create, _) => {
                let (size, format, description) = (1 << 20, Format::Raw, String::new());
                self.begin(Spec::CreateDisk { name: new_name, domain, size, format, preallocated: false, description });
            }
            (Action::Move, Some(disk)) => _ = self.begin(Spec::MoveDisk { disk, to: domain }),
            (Action::Snapshot, Some(disk)) => {
                self.begin(Spec::CreateSnapshot { disk, name: new_name, description: String::new() });
            }
            (Action::Write, Some(disk)) => self.write(disk),
            (Action::Delete, Some(disk)) => {
                if self.begin(Spec::DeleteDisk { disk }) {
                    self.deleted.insert(disk);
                }
            }
            (Action::Revive, _) => {
                let trash = state.garbage.values().filter_map(|row| Some((row.id, row.trash.as_ref()?.disk.id)));
                let Some((garbage, disk)) = pick(rng, &trash.collect::<Vec<_>>()) else { return };
                if self.begin(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None })) {
                    self.deleted.remove(&disk);
                }
            }
            (Action::Work, _) => self.work(|_| true),
            (Action::Copy, _) if !self.is_diverged() => self.copy = Some(self.world.fork()),
            (Action::RollBack, _) => self.roll_back(),
            (Action::LoseAndRestore, _) if !self.is_diverged() => {
                self.lose(domain);
                self.restore();
            }
            (Action::LoseAndForget, _) if !self.is_diverged() && state.domains.len() > 2 => {
                self.begin(Spec::Domain(DomainChange::Maintenance { domain }));
                if self.begin(Spec::Domain(DomainChange::Forget { domain })) {
                    self.lose(domain);
                }
            }
            (Action::Move | Action::Snapshot | Action::Write | Action::Delete, None)
            | (Action::Copy | Action::LoseAndRestore | Action::LoseAndForget, _) => {}
        }
    }

    fn check(&mut self) {
        let is_suspended = self.world.state.meta.rolled_back.is_some();
        assert!(!is_suspended || self.is_diverged(), "a cluster that was not rolled back has suspended itself");
        if is_suspended {
            self.coverage.reach("rollback noticed");
        }
    }

    fn finish(&mut self) -> Coverage {
        self.world.pass(RETENTION_MS);
        let garbage = self.world.state.garbage.values().map(|row| row.id).collect();
        self.world.apply(Command::Collect { garbage });
        self.work(|_| true);
        self.check();
        std::mem::take(&mut self.coverage)
    }
}

fn driver() -> Driver<Action> {
    let actions = [
        (6, Action::Create),
        (6, Action::Move),
        (3, Action::Snapshot),
        (6, Action::Write),
        (4, Action::Delete),
        (4, Action::Revive),
        (16, Action::Work),
        (3, Action::Copy),
    ];
    let with = |mishaps: &[(u64, Action)]| {
        let actions = Weights::of(&actions).with(3, Weights::of(mishaps));
        Weights::of(&[(3, Step::Collect(Garbage::All))]).with(50, actions.map(Step::Own))
    };
    let weights =
        vec![with(&[(1, Action::RollBack)]), with(&[(2, Action::LoseAndRestore), (1, Action::LoseAndForget)])];
    Driver { histories: histories::count(120, 5_000), steps: 30..70, weights }
}

#[test]
fn no_deletion_removes_the_last_copy_without_an_order() {
    let coverage = driver().run(|_| Site::new(None));
    coverage.assert_reached(&[
        "deleted",
        "rollback noticed",
        "proof renewed",
        "proof stays void",
        "domain-forget committed",
    ]);
}

#[test]
fn the_old_copy_of_a_moved_disk_stays_while_the_disk_can_return_from_a_lost_trash() {
    let mut site = Site::new(None);
    let [from, to, _] = site.domains()[..] else { panic!("three domains") };
    let (size, format, description) = (1 << 20, Format::Raw, String::new());
    site.begin(Spec::CreateDisk { name: name("web"), domain: from, size, format, preallocated: false, description });
    site.work(|_| true);
    let disk = site.world.state.disks.values().next().unwrap().id;
    site.begin(Spec::MoveDisk { disk, to });
    site.work(|_| true);
    assert!(site.begin(Spec::DeleteDisk { disk }));
    site.lose(to);
    site.restore();
    let garbage = site.world.state.garbage.values().find(|row| row.trash.is_some()).unwrap().id;
    assert!(site.begin(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None })));
    site.finish();
    assert!(site.storage.values().any(|directory| directory.disk == disk && directory.domain == from));
}

#[test]
fn the_histories_find_a_bug_in_each_kind_of_proof() {
    for planted in [Planted::Replaced, Planted::NeverCommitted, Planted::Ordered] {
        let panic = catch_unwind(|| driver().run(|_| Site::new(Some(planted)))).err();
        let message = panic.and_then(|panic| panic.downcast::<String>().ok()).unwrap_or_default();
        assert!(message.contains("the last copy of disk"), "{planted:?} was not found: {message}");
    }
}
