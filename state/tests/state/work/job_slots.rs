//! Tests the job slots of workers: which jobs wait, in which order they start, and that waiting costs them nothing.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::assignment_of;
use crate::live::fixture::end_run;
use crate::live::fixture::failure;
use crate::live::fixture::snapshot_vm;
use crate::replicas::syncs;
use crate::world::World;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::values::Rate;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Begin;
use sdm_state::job_control::job_work;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::PartialExport;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::Work;

const HOUR_MS: u64 = 3_600_000;

fn set_slots(world: &mut World, worker: &str, max_jobs: u32) {
    let session = world.session_of(worker);
    assert_eq!(world.apply(Command::ReportJobSlots { session, max_jobs }), Reply::Done);
}

/// The worker w1 with three domains.
fn host(max_jobs: u32) -> (World, [DomainId; 3]) {
    let mut world = World::founded();
    let session = world.open_worker("w1", "p1");
    let domains = ["d1", "d2", "d3"].map(|domain| world.add_domain("w1", session, domain));
    set_slots(&mut world, "w1", max_jobs);
    (world, domains)
}

fn add_worker(world: &mut World, worker: &str, max_jobs: u32, domains: &[DomainId]) {
    let session = world.open_worker(worker, &format!("process {}", world.index));
    set_slots(world, worker, max_jobs);
    for domain in domains {
        world.reach(session, *domain, 1 << 39);
    }
}

/// Creates a disk. That is a step, which no job may hold up.
fn new_disk(world: &mut World, domain: DomainId) -> DiskId {
    let name = name(&format!("disk-{}", world.index));
    let description = String::new();
    let format = Format::Qcow2;
    let spec = Spec::CreateDisk { name: name.clone(), domain, size: 1 << 20, format, preallocated: false, description };
    let txn = world.begin(spec);
    finish(world, txn);
    world.state.disk_named(&name).expect("the disk").id
}

/// Each command of a user is another process.
fn move_as(world: &mut World, user: &str, from: DomainId, to: DomainId, limit: Option<Rate>) -> TxnId {
    let disk = new_disk(world, from);
    let id = TxnId::derive("move", &[&world.index.to_le_bytes()]);
    let initiator = format!("{user}@desk:{}", world.index);
    let begin = Begin { initiator, limit, ..world.request_for(id, Spec::MoveDisk { disk, to }) };
    assert_eq!(world.apply(Command::Begin(begin)), Reply::Txn(id));
    id
}

fn moves<const N: usize>(world: &mut World, from: DomainId, to: DomainId) -> [TxnId; N] {
    std::array::from_fn(|_| move_as(world, "ann", from, to, None))
}

fn work_of(world: &World, txn: TxnId) -> Option<&Work> {
    job_work(&world.state, world.state.txns.get(&txn)?)
}

fn is_queued(world: &World, txn: TxnId) -> bool {
    work_of(world, txn).is_some_and(|work| work.queued.is_some())
}

/// The jobs that have an attempt, oldest first.
fn started(world: &World) -> Vec<TxnId> {
    let open = world.state.open_txns_from(0).map(|txn| txn.id);
    open.filter(|txn| work_of(world, *txn).is_some_and(|work| work.attempt.is_some())).collect()
}

#[track_caller]
fn finish(world: &mut World, txn: TxnId) {
    let (worker, assignment) = match work_of(world, txn).and_then(|work| work.attempt.as_ref()) {
        Some(attempt) => {
            let worker = world.state.worker_label(attempt.worker);
            let assignment = world.assignments(&worker).into_iter().find(|sent| sent.token == attempt.token);
            (worker, assignment.expect("it is sent"))
        }
        None => assignment_of(world, txn).expect("an attempt"),
    };
    let report = world.answer(&assignment).expect("a report");
    world.report(world.session_of(&worker), assignment.token, report);
    assert!(matches!(world.phase(txn), Phase::Committed(_)), "{:?}", world.phase(txn));
}

fn throttle(world: &mut World, change: ThrottleChange) {
    let txn = world.begin(Spec::Throttle(change));
    assert!(matches!(world.phase(txn), Phase::Committed(_)), "{:?}", world.phase(txn));
}

fn abort(world: &mut World, txn: TxnId) {
    world.apply(Command::Abort { txn, reason: String::new() });
}

#[test]
fn jobs_beyond_the_slots_wait_in_order_without_a_timeout_or_an_attempt() {
    let (mut world, [d1, d2, _]) = host(2);
    let jobs: [_; 5] = moves(&mut world, d1, d2);
    world.pass(2 * HOUR_MS);
    assert_eq!(started(&world), jobs[..2]);
    assert_eq!(work_of(&world, jobs[4]).map(|work| work.attempts), Some(0));

    abort(&mut world, jobs[2]);
    assert!(matches!(world.phase(jobs[2]), Phase::Aborted(_)));
    assert_eq!(world.state.garbage.len(), 0);
    finish(&mut world, jobs[0]);
    assert_eq!(started(&world), [jobs[1], jobs[3]]);
    set_slots(&mut world, "w1", 3);
    assert_eq!(started(&world), [jobs[1], jobs[3], jobs[4]]);
}

#[test]
fn a_backlog_takes_turns_with_other_domains_and_users() {
    let (mut world, [d1, d2, d3]) = host(1);
    let backlog: [_; 5] = moves(&mut world, d1, d2);
    let other_domain: [_; 2] = moves(&mut world, d1, d3);
    let other_user = move_as(&mut world, "bob", d1, d2, None);
    for next in [backlog[0], backlog[1], other_domain[0], other_user, backlog[2], other_domain[1], backlog[3]] {
        assert_eq!(started(&world), [next]);
        finish(&mut world, next);
    }
}

#[test]
fn a_user_with_many_domains_gets_no_more_slots_than_another() {
    let (mut world, [d1, d2, d3]) = host(2);
    let [first, second] = moves(&mut world, d1, d2);
    let _older: [[_; 1]; 2] = [moves(&mut world, d1, d3), moves(&mut world, d2, d3)];
    let other_user = move_as(&mut world, "bob", d1, d2, None);
    finish(&mut world, first);
    assert_eq!(started(&world), [second, other_user]);
}

#[test]
fn limited_jobs_divide_the_limit_among_the_started_ones_and_do_not_keep_other_groups_out() {
    let (mut world, [d1, d2, d3]) = host(2);
    let backups: [_; 4] = moves(&mut world, d1, d2);
    let [other, next_other] = moves(&mut world, d1, d3);
    assert_eq!(started(&world), backups[..2]);

    throttle(&mut world, ThrottleChange::LimitDomain { domain: d2, limit: Some(Rate(8 << 20)) });
    assert_eq!(started(&world), [backups[0], backups[1], other]);
    let rates: Vec<_> = world.assignments("w1").iter().map(|sent| sent.speed_limit.bytes_per_second).collect();
    assert_eq!(rates, [4 << 20, 4 << 20, 0]);
    finish(&mut world, other);
    assert_eq!(started(&world), [backups[0], backups[1], next_other]);
}

#[test]
fn extra_slots_at_most_double_the_running_jobs() {
    let (mut world, [d1, d2, _]) = host(1);
    let jobs = ["ann", "bob", "eve"].map(|user| move_as(&mut world, user, d1, d2, Some(Rate::MIN)));
    assert_eq!(started(&world), jobs[..2]);
}

#[test]
fn a_job_without_a_limit_passes_the_limited_jobs_of_its_user() {
    let (mut world, [d1, d2, _]) = host(1);
    let slow = [(); 2].map(|()| move_as(&mut world, "ann", d1, d2, Some(Rate::MIN)));
    let [fast] = moves(&mut world, d1, d2);
    assert_eq!(started(&world), [slow[0], fast]);
}

#[test]
fn pausing_all_jobs_starts_few_of_them_and_keeps_no_other_group_out() {
    let (mut world, [d1, d2, d3]) = host(1);
    let jobs: [_; 5] = moves(&mut world, d1, d2);
    for txn in jobs {
        throttle(&mut world, ThrottleChange::PauseJob { txn });
    }
    world.pass(HOUR_MS);
    assert_eq!(started(&world), jobs[..2]);
    let [other] = moves(&mut world, d1, d3);
    finish(&mut world, other);

    for txn in jobs.into_iter().rev() {
        throttle(&mut world, ThrottleChange::ResumeJob { txn });
    }
    finish(&mut world, jobs[0]);
    assert_eq!(started(&world), [jobs[1]]);
    finish(&mut world, jobs[1]);
    assert_eq!(started(&world), [jobs[2]]);
}

#[test]
fn the_jobs_of_a_hung_domain_do_not_keep_others_out() {
    let (mut world, [d1, d2, d3]) = host(2);
    let hung: [_; 4] = moves(&mut world, d1, d2);
    let [other] = moves(&mut world, d1, d3);
    world.unreach(world.session_of("w1"), d2);
    assert_eq!(started(&world), [hung[0], hung[1], other]);
}

#[test]
fn a_queued_job_starts_on_the_worker_that_has_a_slot_first() {
    let (mut world, [d1, d2, _]) = host(1);
    add_worker(&mut world, "w2", 3, &[d1, d2]);
    let jobs: [_; 6] = moves(&mut world, d1, d2);
    assert_eq!(["w1", "w2"].map(|worker| world.state.started_jobs(worker_id(worker))), [1, 3]);
    world.begin(Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") }));
    for txn in jobs {
        finish(&mut world, txn);
    }
}

#[test]
fn the_loss_of_the_worker_is_no_failed_attempt_of_a_queued_job_and_starts_its_timeout() {
    let (mut world, [d1, d2, _]) = host(1);
    let [running, queued, last] = moves(&mut world, d1, d2);
    world.pass(HOUR_MS);
    world.lose("w1");
    world.pass(60_000);
    add_worker(&mut world, "w1", 1, &[d1, d2]);
    assert_eq!(started(&world), [running]);
    finish(&mut world, running);
    assert_eq!(work_of(&world, queued).map(|work| work.attempts), Some(1));

    world.lose("w1");
    world.pass(HOUR_MS);
    assert_eq!(world.refusal_of(last).reason, "NO_WORKER");
}

/// w1 reaches d1 and d2, and w2 reaches d3 and d4. Each has one slot.
fn two_hosts() -> (World, [DomainId; 4]) {
    let mut world = World::founded();
    let (w1, d1) = world.with_domain("w1", "d1");
    let d2 = world.add_domain("w1", w1, "d2");
    let w2 = world.open_worker("w2", "p1");
    let [d3, d4] = ["d3", "d4"].map(|domain| {
        let path = format!("/srv/{domain}");
        let txn =
            world.begin(Spec::CreateDomain { name: name(domain), path, local: true, ownership: Default::default() });
        finish(&mut world, txn);
        let domain = world.state.domain_named(&name(domain)).expect("the domain").id;
        world.unreach(w1, domain);
        world.reach(w2, domain, 1 << 39);
        domain
    });
    set_slots(&mut world, "w1", 1);
    set_slots(&mut world, "w2", 1);
    (world, [d1, d2, d3, d4])
}

#[test]
fn workers_that_pull_from_each_other_do_not_deadlock() {
    let (mut world, [d1, _, d3, _]) = two_hosts();
    let _jobs: [[_; 2]; 2] = [moves(&mut world, d1, d3), moves(&mut world, d3, d1)];
    for _ in 0..4 {
        let [pull] = started(&world)[..] else { panic!("{:?}", started(&world)) };
        finish(&mut world, pull);
    }
}

#[test]
fn local_jobs_on_both_workers_do_not_starve_a_pull() {
    let (mut world, [d1, d2, d3, d4]) = two_hosts();
    let [[left], [right]] = [moves(&mut world, d1, d2), moves(&mut world, d3, d4)];
    let [pull] = moves(&mut world, d1, d3);
    let [[next_left], [next_right]] = [moves(&mut world, d1, d2), moves(&mut world, d3, d4)];
    finish(&mut world, left);
    finish(&mut world, right);
    assert_eq!(started(&world), [pull]);
    finish(&mut world, pull);
    assert_eq!(started(&world), [next_left, next_right]);
}

#[test]
fn an_export_leaves_a_slot_for_the_import_that_reads_it_and_nbd_needs_none() {
    let (mut world, [d1, d2, _]) = host(1);
    let mut export = |form| {
        let disk = new_disk(&mut world, d1);
        world.begin(Spec::ExportChain { disk, snapshot: None, collapse: true, format: Some(Format::Raw), form })
    };
    let [first, second] = [export(None), export(None)];
    let nbd = export(Some(PartialExport::Ranges { since: None }));
    let spec =
        Spec::ImportDisk { name: name("new"), domain: d2, format: Format::Raw, file_size: 0, allocated_bytes: 0 };
    let import = world.begin(spec);
    assert_eq!(started(&world), [first, nbd, import]);

    // The time for a client to connect counts from the start of its job.
    let token = assignment_of(&world, first).expect("an attempt").1.token;
    world.report(world.session_of("w1"), token, Report::Peer { connected: true });
    world.pass(HOUR_MS);
    finish(&mut world, first);
    world.pass(59_000);
    assert_eq!(started(&world), [second]);
}

#[test]
fn an_import_starts_although_its_export_has_the_last_extra_slot() {
    let (mut world, [d1, d2, _]) = host(1);
    let disk = new_disk(&mut world, d1);
    let slow = move_as(&mut world, "ann", d1, d2, Some(Rate::MIN));
    let export = world.begin(Spec::ExportDisk { disk });
    let spec =
        Spec::ImportDisk { name: name("new"), domain: d2, format: Format::Raw, file_size: 0, allocated_bytes: 0 };
    let import = world.begin(spec);
    assert_eq!(started(&world), [slow, export, import]);
}

#[test]
fn a_dry_run_and_a_drain_mention_the_queue() {
    let (mut world, [d1, d2, _]) = host(1);
    let specs = [
        Spec::MoveDisk { disk: new_disk(&mut world, d1), to: d2 },
        Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") }),
    ];
    let mentions = |world: &World| {
        specs.each_ref().map(|spec| format!("{:?}", world.state.dry_run(spec, None).unwrap()).contains("queued"))
    };
    assert_eq!(mentions(&world), [false; 2]);
    moves::<2>(&mut world, d1, d2);
    assert_eq!(mentions(&world), [true; 2]);
}

#[test]
fn a_merge_in_place_needs_a_slot_and_is_aborted_at_once_while_it_waits() {
    let (mut world, [d1, d2, _]) = host(1);
    let [running] = moves(&mut world, d1, d2);
    let [aborted, merged] = [(); 2].map(|()| {
        let disk = new_disk(&mut world, d1);
        let snapshot = world.begin(Spec::CreateSnapshot { disk, name: name("s"), description: String::new() });
        finish(&mut world, snapshot);
        let volume = world.state.disks.get(&disk).expect("the disk").volumes[0];
        world.begin(Spec::DeleteSnapshot { disk, volume, in_place: true })
    });
    assert!(is_queued(&world, aborted) && is_queued(&world, merged));
    abort(&mut world, aborted);
    assert!(matches!(world.phase(aborted), Phase::Aborted(_)));
    finish(&mut world, running);
    assert_eq!(started(&world), [merged]);
}

/// Begins the move of another disk on the VM's host.
fn other_move(fixture: &mut LiveFixture) -> TxnId {
    let drain = fixture.world.begin(Spec::Worker(WorkerChange::Drain { worker: worker_id("w2") }));
    assert!(matches!(fixture.world.phase(drain), Phase::Committed(_)));
    move_as(&mut fixture.world, "bob", fixture.domains[0], fixture.domains[1], None)
}

fn vm_host() -> LiveFixture {
    let mut fixture = LiveFixture::new();
    set_slots(&mut fixture.world, "w1", 1);
    fixture
}

#[test]
fn a_vm_stops_starts_and_gets_a_snapshot_while_all_slots_are_held() {
    let mut fixture = vm_host();
    other_move(&mut fixture);
    let queued = fixture.world.begin(fixture.move_root());
    assert!(is_queued(&fixture.world, queued));
    end_run(&mut fixture.world, false);
    assert!(matches!(fixture.world.phase(queued), Phase::Aborted(_)));
    assert!(matches!(fixture.start("w1"), Reply::Run(_)));
    let snapshot = fixture.begin(snapshot_vm("s"));
    assert_eq!(fixture.txn(snapshot).live_stage(), Some(Stage::Snapshot));
    assert!(assignment_of(&fixture.world, snapshot).is_some());
}

#[test]
fn the_start_of_a_vm_names_the_queued_job_that_locks_its_disk() {
    let mut fixture = vm_host();
    other_move(&mut fixture);
    end_run(&mut fixture.world, false);
    let queued = fixture.world.begin(fixture.move_root());
    let Reply::Refused(refusal) = fixture.start("w1") else { panic!("the disk is locked") };
    assert!(refusal.hint.to_string().contains(&format!("sdm txn abort {queued}")), "{refusal}");
    abort(&mut fixture.world, queued);
    assert!(matches!(fixture.start("w1"), Reply::Run(_)));
}

#[test]
fn a_block_job_that_may_be_running_is_continued_without_a_free_slot() {
    let mut fixture = vm_host();
    let mirror = fixture.begin(fixture.move_root());
    let other = other_move(&mut fixture);
    assert_eq!((fixture.txn(mirror).live_stage(), started(&fixture.world)), (Some(Stage::Mirror), vec![mirror]));
    fixture.report(mirror, failure(Reason::LibvirtUnavailable));
    fixture.world.pass(2_000);
    assert_eq!(started(&fixture.world), [mirror, other]);
}

#[test]
fn slots_need_level_10() {
    let mut world = World::founded_at(9);
    let session = world.open_worker("w1", "p1");
    assert_eq!(world.refused(Command::ReportJobSlots { session, max_jobs: 1 }).reason, "FEATURE_LEVEL");
}

#[test]
fn a_job_that_was_paused_in_the_queue_takes_no_slot_until_it_is_resumed() {
    let (mut world, [d1, d2, _]) = host(1);
    let [running, paused] = moves(&mut world, d1, d2);
    throttle(&mut world, ThrottleChange::PauseJob { txn: paused });
    finish(&mut world, running);
    world.reach(world.session_of("w1"), d2, 1 << 38);
    world.pass(HOUR_MS);
    assert_eq!(started(&world), []);
    throttle(&mut world, ThrottleChange::ResumeJob { txn: paused });
    assert_eq!(started(&world), [paused]);
}

#[test]
fn a_worker_without_slots_does_not_get_the_whole_backlog() {
    let (mut world, [d1, d2, _]) = host(1);
    add_worker(&mut world, "old", 0, &[d1, d2]);
    let _jobs: [_; 12] = moves(&mut world, d1, d2);
    assert_eq!(world.assignments("old").len(), 8);
}

#[test]
fn a_retry_that_avoids_a_worker_leaves_its_slot_to_the_next_job() {
    let (mut world, [d1, d2, _]) = host(1);
    let [failed] = moves(&mut world, d1, d2);
    add_worker(&mut world, "w2", 1, &[d1, d2]);
    let [_, next, last] = moves(&mut world, d1, d2);
    let token = assignment_of(&world, failed).expect("an attempt").1.token;
    world.report(world.session_of("w1"), token, failure(Reason::IoError));
    world.pass(60_000);
    assert!(is_queued(&world, failed));
    finish(&mut world, next);
    assert!(started(&world).contains(&last));
}

#[test]
fn the_deletion_of_an_anchor_does_not_wait_for_a_slot_with_the_lock_of_its_disk() {
    let mut fixture = syncs::Fixture::new("9");
    for _ in 0..3 {
        fixture.sync();
    }
    let world = &mut fixture.world;
    set_slots(world, "w1", 1);
    let [from, to] = ["d1", "backup"].map(|domain| world.state.domain_named(&name(domain)).expect("the domain").id);
    syncs::commit(world, syncs::sync_at(9 * 86_400, true));
    let mut deletions = 0;
    while syncs::replica(world).task.is_some() {
        let [other] = moves(world, from, to);
        world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None });
        let step = syncs::replica(world).task.as_ref().and_then(|task| task.step);
        if let Some(step) =
            step.filter(|id| matches!(world.state.txns.get(id).unwrap().spec, Spec::DeleteSnapshot { .. }))
        {
            assert_eq!(started(world), [other, step]);
            deletions += 1;
        }
        finish(world, other);
        while !world.assignments("w1").is_empty() {
            world.work("w1", world.session_of("w1"));
        }
    }
    assert_eq!(deletions, 2);
}
