//! Tests the begin and the end of runs, migration, fencing, hot-plugging and stopping. `run_histories` mixes them.

use crate::live::fixture::answer;
use crate::live::fixture::assignment_of;
use crate::live::fixture::build;
use crate::live::fixture::refusal;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::vm;
use crate::world;
use crate::world::done_with;
use sdm_proto::ids::ClusterId;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::command::AcquireLocks;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::plan::shared_storage::leases::watched_hosts;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::runs::BeginKind::Found;
use sdm_state::tables::runs::BeginKind::Incoming;
use sdm_state::tables::runs::BeginKind::ManagedRestore;
use sdm_state::tables::runs::BeginKind::Restore;
use sdm_state::tables::runs::BeginKind::Start;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::live::LiveOutcome;
use world::name;
use world::worker_id;

fn snapshot(fixture: &Fixture, disk: usize, snapshot: &str) -> Spec {
    Spec::CreateSnapshot { disk: fixture.disks[disk], name: name(snapshot), description: String::new() }
}

fn plug(fixture: &Fixture, disk: usize) -> Spec {
    Spec::Vm(VmChange::Plug {
        vm: vm(1),
        disk: fixture.disks[disk],
        read_only: false,
        device: "".into(),
        bus: "".into(),
        cdrom: false,
        persistent: false,
    })
}

fn detach(fixture: &Fixture, disk: usize, stopped: bool) -> Spec {
    Spec::Attachment(AttachmentChange::Detach { disk: fixture.disks[disk], worker: Some(worker_id("w1")), stopped })
}

#[test]
fn a_run_gets_all_disks_or_none_and_a_refusal_names_the_holder() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    let taken = fixture.refused("w2", fixture.definition(2, &[1, 0], Start), "VM_RUNNING");
    assert_eq!(taken.message.as_str(), "disk disk0 is in use by VM vm1, which runs on host w1");
    let twice = fixture.refused("w2", fixture.definition(1, &[1], Start), "VM_RUNNING");
    assert_eq!(twice.message.as_str(), "VM vm1 already runs on host w1");
    assert_eq!((fixture.world.state.attachments.len(), fixture.links("w1"), fixture.links("w2")), (1, 1, 0));

    for (n, worker) in [(2, "w1"), (3, "w1"), (4, "w2")] {
        let mut reader = fixture.definition(n, &[1], Start);
        reader.disks[0].access = Access::Read;
        assert!(matches!(fixture.begin(worker, reader), Reply::Run(_)));
    }
    assert_eq!((fixture.links("w1"), fixture.links("w2")), (2, 1));
    fixture.refused("w2", fixture.definition(5, &[1], Start), "VM_RUNNING");
    fixture.end("w1", 2, false);
    assert_eq!(fixture.links("w1"), 2, "another VM still reads the disk");
}

#[test]
fn a_stale_or_invalid_definition_is_refused() {
    let mut fixture = Fixture::new();
    let before_snapshot = fixture.definition(1, &[0], Start);
    fixture.commit(snapshot(&fixture, 0, "one"));
    fixture.refused("w1", before_snapshot, "STALE_DEFINITION");
    let (current, elsewhere) = (fixture.definition(1, &[0], Start), fixture.domains[1]);
    let mut refused = |reason, change: &dyn Fn(&mut BeginRun)| {
        let mut begin = current.clone();
        change(&mut begin);
        fixture.refused("w1", begin, reason);
    };
    refused("STALE_DEFINITION", &|begin| begin.disks[0].chain[1].1 = Format::Raw);
    refused("STALE_DEFINITION", &|begin| begin.disks[0].chain[0].1 = Format::Qcow2);
    refused("STALE_DEFINITION", &|begin| begin.disks[0].chain.clear());
    refused("STALE_DEFINITION", &|begin| begin.disks[0].domain = elsewhere);
    refused("DISK_NOT_FOUND", &|begin| begin.disks[0].disk = Default::default());
    refused("BAD_VM_DEFINITION", &|begin| begin.disks.push(begin.disks[0].clone()));
    refused("BAD_VM_DEFINITION", &|begin| begin.disks.clear());
    refused("BAD_VM_DEFINITION", &|begin| begin.name = "n".repeat(256));
    let mut only_leaf = current;
    only_leaf.disks[0].chain.remove(0);
    assert!(matches!(fixture.begin("w1", only_leaf), Reply::Run(_)));
}

#[test]
fn what_prevents_an_attach_prevents_a_start_but_not_an_adoption() {
    let mut fixture = Fixture::new();
    let (disk, worker) = (fixture.disks[0], worker_id("w1"));
    fixture.commit(Spec::Attachment(AttachmentChange::Attach { disk, worker, access: Access::Write, session: None }));
    assert_eq!(fixture.links("w1"), 1);
    fixture.refused("w1", fixture.definition(1, &[0], Start), "ATTACHED");
    fixture.commit(detach(&fixture, 0, false));
    fixture.world.unreach(fixture.world.session_of("w1"), fixture.domains[0]);
    fixture.refused("w1", fixture.definition(1, &[0], Start), "DOMAIN_UNREACHABLE");
    fixture.commit(Spec::Worker(WorkerChange::Drain { worker }));
    fixture.refused("w1", fixture.definition(1, &[0], Start), "WORKER_DRAINING");
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain: fixture.domains[0] }));
    fixture.refused("w2", fixture.definition(1, &[0], Start), "DOMAIN_IN_MAINTENANCE");
    let token = fixture.start("w1", 1, &[0], Found);
    assert_eq!(fixture.start("w1", 1, &[0], Found), token);
    fixture.fails(Spec::Domain(DomainChange::Detach { domain: fixture.domains[0] }), "DOMAIN_IN_USE");
    fixture.fails(Spec::Worker(WorkerChange::Remove { worker }), "WORKER_IN_USE");
}

#[test]
fn an_illegal_disk_a_written_template_a_clients_lock_and_the_limit_prevent_a_start() {
    let mut fixture = Fixture::new();
    let (disk, to) = (fixture.disks[0], fixture.domains[0]);
    let (snapshot, description, format) = (None, String::new(), None);
    fixture.commit(Spec::CopyDisk {
        disk,
        snapshot,
        name: name("base"),
        description,
        to,
        format,
        preallocated: false,
        collapse: false,
        template: true,
    });
    let volume = fixture.definition(1, &[0], Start).disks[0].chain[0].0;
    fixture.commit(Spec::SetVolumeLegality { disk, volume, legal: false });
    fixture.refused("w1", fixture.definition(1, &[0], Start), "DISK_ILLEGAL");
    fixture.disks[0] = fixture.world.state.disk_named(&name("base")).unwrap().id;
    fixture.refused("w1", fixture.definition(1, &[0], Start), "TEMPLATE_READ_ONLY");

    let open = OpenSession { owner: SessionOwner::Client("backup".into()), ttl_ms: 10_000, nonce: "client".into() };
    let Reply::Session { session, .. } = fixture.world.apply(Command::OpenSession(open)) else { panic!() };
    let (resources, why) = (vec![(Resource::Disk(fixture.disks[1]), Mode::Shared)], String::new());
    fixture.world.apply(Command::AcquireLocks(AcquireLocks { session, sequence: 1, resources, wait_ms: 0, why }));
    fixture.refused("w1", fixture.definition(1, &[1], Start), "LOCKED");
    fixture.world.apply(Command::CloseSession(session));

    fixture.world.state.meta.settings.attachments_max = 1;
    fixture.refused("w1", fixture.definition(1, &[1, 2], Start), "TOO_MANY_ATTACHMENTS");
    fixture.start("w1", 1, &[1], Start);
    fixture.start("w1", 1, &[2], Start);
}

#[test]
fn a_start_waits_for_a_transaction_unless_that_reads_only_a_snapshot() {
    let mut fixture = Fixture::new();
    fixture.commit(snapshot(&fixture, 0, "one"));
    let (disk, frozen) = (fixture.disks[0], fixture.definition(1, &[0], Start).disks[0].chain[0].0);
    let export = |snapshot| Spec::ExportChain { disk, snapshot, collapse: true, format: None, form: None };
    let of_leaf = fixture.world.begin(export(None));
    let locked = fixture.refused("w1", fixture.definition(1, &[0], Start), "LOCKED");
    assert!(locked.hint.as_str().ends_with(&format!("sdm txn watch {of_leaf}")), "{locked}");
    fixture.world.step_of(of_leaf);
    let of_snapshot = fixture.world.begin(export(Some(frozen)));
    fixture.start("w1", 1, &[0], Start);
    fixture.world.step_of(of_snapshot);
    assert_eq!(fixture.world.phase(of_snapshot).as_str(), "committed");
}

#[test]
fn late_and_repeated_requests_change_nothing() {
    let mut fixture = Fixture::new();
    let first = fixture.start("w1", 1, &[0], Start);
    let begin = fixture.world.entries.last().unwrap().command.clone();
    assert_eq!(fixture.world.apply(begin.clone()), Reply::Run(first));
    let second = fixture.start("w1", 1, &[1], Start);
    assert_eq!(fixture.world.refused(begin).reason, "REQUEST_TOO_OLD");
    let end = |token, locks_free| RunRequest::End(EndRun { token, locks_free, saved: false });
    assert_eq!(fixture.request("w1", end(first, true)), Reply::Done);
    assert_eq!(fixture.request("w2", end(second, true)), Reply::Done);
    assert!(matches!(fixture.request("w1", end(second, false)), Reply::Refused(why) if why.reason == "VOLUME_IN_USE"));
    let disks: Vec<_> = fixture.world.state.attachments.values().map(|attachment| attachment.disk).collect();
    assert_eq!((fixture.hosts(1), disks), (vec!["w1".to_owned()], vec![fixture.disks[1]]));
}

#[test]
fn a_name_is_text_and_hints_select_one_vm() {
    let mut fixture = Fixture::new();
    for (n, worker) in [(1, "w1"), (2, "w2")] {
        let begin = BeginRun { name: "--a b; $(x)\n".into(), ..fixture.definition(n, &[n as usize], Start) };
        assert!(matches!(fixture.begin(worker, begin), Reply::Run(_)));
    }
    let refused = fixture.refused("w2", fixture.definition(3, &[1], Start), "VM_RUNNING");
    assert!(refused.message.as_str().contains(r#"VM "--a b; $(x)\n", which"#), "{refused}");
    assert!(refused.hint.as_str().ends_with(&format!("sdm vm stop {}", vm(1))), "{refused}");
    let find = |text: &str| runs::find_run(&fixture.world.state, text).map(|run| run.id).map_err(|why| why.reason);
    assert_eq!(find("--a b; $(x)\n"), Err("AMBIGUOUS".to_owned()));
    assert_eq!((find(&vm(2).to_string()), find("vm3")), (Ok(vm(2)), Err("VM_NOT_RUNNING".to_owned())));
}

#[test]
fn saved_memory_is_restored_only_onto_unchanged_disks() {
    let changes: [fn(&mut Fixture); 4] = [
        |fixture| fixture.commit_discarding_saves(snapshot(fixture, 1, "one")),
        |fixture| fixture.commit_discarding_saves(Spec::ResizeDisk { disk: fixture.disks[1], size: 2 << 20 }),
        |fixture| {
            fixture.start("w1", 2, &[1], Start);
            fixture.end("w1", 2, true);
        },
        |fixture| {
            fixture.start("w1", 1, &[0, 1], Restore);
            fixture.end("w1", 1, false);
        },
    ];
    for change in changes {
        let mut fixture = Fixture::new();
        fixture.start("w1", 1, &[0, 1], Start);
        fixture.end("w1", 1, true);
        fixture.start("w2", 1, &[0, 1], Restore);
        fixture.end("w2", 1, true);
        change(&mut fixture);
        fixture.refused("w1", fixture.definition(1, &[0, 1], Restore), "SAVED_STATE_STALE");
        fixture.start("w1", 1, &[0, 1], Start);
    }
}

#[test]
fn a_managed_save_is_stale_after_a_save_on_another_host() {
    let mut fixture = Fixture::new();
    for host in ["w1", "w2"] {
        fixture.start(host, 1, &[0], Start);
        fixture.end(host, 1, true);
    }
    fixture.refused("w1", fixture.definition(1, &[0], ManagedRestore), "SAVED_STATE_STALE");
    fixture.start("w2", 1, &[0], ManagedRestore);
}

#[test]
fn a_migration_has_two_holders_and_leaves_one() {
    for (ends, remains) in [("w1", "w2"), ("w2", "w1")] {
        let mut fixture = Fixture::new();
        fixture.refused("w2", fixture.definition(1, &[0], Incoming), "VM_NOT_RUNNING");
        fixture.start("w1", 1, &[0], Start);
        fixture.refused("w2", fixture.definition(1, &[0, 1], Incoming), "STALE_DEFINITION");
        let growth = fixture.world.begin(Spec::ResizeDisk { disk: fixture.disks[0], size: 2 << 20 });
        fixture.refused("w2", fixture.definition(1, &[0], Incoming), "LOCKED");
        answer(&mut fixture.world, growth, LiveOutcome::Applied);
        fixture.start("w2", 1, &[0], Incoming);
        fixture.refused("w3", fixture.definition(1, &[0], Incoming), "VM_MIGRATING");
        fixture.refused(ends, fixture.definition(1, &[0], Start), "VM_RUNNING");
        let stop = Spec::Vm(VmChange::Stop { vm: vm(1), force: true });
        for spec in [snapshot(&fixture, 0, "one"), plug(&fixture, 1), stop, Spec::DeleteDisk { disk: fixture.disks[0] }]
        {
            fixture.fails(spec, "VM_MIGRATING");
        }
        fixture.world.lose(ends);
        assert_eq!(fixture.hosts(1), ["w1", "w2"]);
        fixture.connect(ends, "boot");
        let token = fixture.side(ends, 1).unwrap();
        fixture.request(ends, RunRequest::End(EndRun { token, locks_free: false, saved: false }));
        assert_eq!((fixture.hosts(1), fixture.links(ends), fixture.links(remains)), (vec![remains.to_owned()], 0, 1));
    }
}

#[test]
fn a_vm_starts_elsewhere_only_after_its_host_is_fenced() {
    let fences: [fn(&mut Fixture); 3] = [
        |fixture| fixture.confirm_down("w1"),
        |fixture| fixture.connect("w1", "next boot"),
        |fixture| fixture.commit(detach(fixture, 0, true)),
    ];
    for fence in fences {
        let mut fixture = Fixture::new();
        fixture.start("w1", 1, &[0, 1], Start);
        fixture.fails(detach(&fixture, 0, false), "VM_RUNNING");
        fixture.world.lose("w1");
        fixture.connect("w1", "boot");
        fixture.world.lose("w1");
        fixture.world.pass(3_600_000);
        let refused = fixture.refused("w2", fixture.definition(1, &[0, 1], Start), "VM_RUNNING");
        assert!(refused.hint.as_str().contains("sdm worker confirm-down w1 --session"), "{refused}");
        fence(&mut fixture);
        fixture.start("w2", 1, &[0, 1], Start);
    }
}

#[test]
fn sanlock_fences_a_vm_only_if_leases_cover_all_of_its_writes() {
    // The second domain has no SANLock.
    let gaps: [Option<fn(&mut Fixture)>; 5] = [
        None,
        Some(|fixture| fixture.world.join("w1", fixture.domains[0], 1, false)),
        Some(|fixture| _ = fixture.start("w1", 1, &[0], Start)),
        Some(|fixture| _ = fixture.world.begin(Spec::MoveDisk { disk: fixture.disks[0], to: fixture.domains[1] })),
        Some(|fixture| {
            fixture.commit(Spec::MoveDisk { disk: fixture.disks[0], to: fixture.domains[1] });
            fixture.commit(Spec::MoveDisk { disk: fixture.disks[0], to: fixture.domains[0] });
        }),
    ];
    for gap in gaps {
        let mut fixture = Fixture::with_sanlock(1);
        let token = fixture.start("w1", 1, &[0], Start);
        fixture.request("w1", RunRequest::ConfirmLeases(token));
        fixture.commit(plug(&fixture, 1));
        fixture.fails(Spec::Domain(DomainChange::DisableSanlock { domain: fixture.domains[0] }), "DOMAIN_IN_USE");
        if let Some(gap) = gap {
            gap(&mut fixture);
        }
        // The restarted worker is lost before it has reported on its lockspaces.
        fixture.world.open_worker("w1", "restarted");
        fixture.world.lose("w1");
        fixture.see("w2", 0, "w1", HostState::Silent);
        assert_eq!(fixture.hosts(1), ["w1"]);
        assert!(gap.is_some() || watched_hosts(&fixture.world.state).len() == 1);
        fixture.see("w2", 0, "w1", HostState::Dead);
        assert_eq!(fixture.hosts(1).is_empty(), gap.is_none());
    }
}

#[test]
fn sanlock_also_fences_the_attempt_of_a_live_move() {
    let mut fixture = Fixture::with_sanlock(2);
    let token = fixture.start("w1", 1, &[0], Start);
    fixture.request("w1", RunRequest::ConfirmLeases(token));
    let txn = fixture.world.begin(Spec::MoveDisk { disk: fixture.disks[0], to: fixture.domains[1] });
    build(&mut fixture.world, txn);
    answer(&mut fixture.world, txn, LiveOutcome::Ready);
    fixture.world.lose("w1");
    fixture.see("w2", 0, "w1", HostState::Dead);
    assert_eq!(fixture.hosts(1), ["w1"], "QEMU may hold only the lease in the target domain");
    fixture.see("w2", 1, "w1", HostState::Dead);
    fixture.refused("w2", fixture.definition(1, &[0], Start), "LOCKED");
    answer(&mut fixture.world, txn, LiveOutcome::Applied);
    fixture.start("w2", 1, &[0], Start);
    assert_eq!(fixture.world.state.attachments_in(fixture.domains[1]).count(), 1);
}

#[test]
fn sanlock_does_not_fence_a_vm_whose_paused_qemu_could_continue_a_merge() {
    let mut fixture = Fixture::with_sanlock(1);
    let disk = fixture.disks[0];
    fixture.commit(snapshot(&fixture, 0, "old"));
    let token = fixture.start("w1", 1, &[0], Start);
    fixture.request("w1", RunRequest::ConfirmLeases(token));
    let volume = fixture.world.state.disks.get(&disk).unwrap().volumes[0];
    let txn = fixture.world.begin(Spec::DeleteSnapshot { disk, volume, in_place: true });
    build(&mut fixture.world, txn);
    assert!(fixture.world.state.txns.get(&txn).unwrap().live_stage().unwrap().is_block_job());

    fixture.world.lose("w1");
    fixture.see("w2", 0, "w1", HostState::Dead);
    assert_eq!(fixture.hosts(1), ["w1"]);
    let state = &fixture.world.state;
    let hint = runs::lost_hint(state, state.runs.get(&vm(1)).unwrap()).unwrap();
    assert!(hint.contains("continue a merge") && hint.contains("confirm-down"), "{hint}");

    fixture.confirm_down("w1");
    assert!(fixture.hosts(1).is_empty());
}

#[test]
fn a_disk_that_several_vms_read_does_not_select_the_stopped_one() {
    let mut fixture = Fixture::new();
    for (n, disk) in [(1, 0), (2, 1)] {
        let mut begin = fixture.definition(n, &[disk, 2], Start);
        begin.disks[1].access = Access::Read;
        assert!(matches!(fixture.begin("w1", begin), Reply::Run(_)));
    }
    fixture.world.lose("w1");
    fixture.fails(detach(&fixture, 2, true), "AMBIGUOUS");
    fixture.commit(detach(&fixture, 1, true));
    assert_eq!((fixture.hosts(1).len(), fixture.hosts(2).len()), (1, 0));
}

#[test]
fn an_aborted_growth_ends_after_the_host_has_rebooted() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    let txn = fixture.world.begin(Spec::ResizeDisk { disk: fixture.disks[0], size: 2 << 20 });
    fixture.world.lose("w1");
    fixture.world.apply(Command::Abort { txn, reason: "the host is down".into() });
    fixture.connect("w1", "boot2");
    let (worker, assignment) = assignment_of(&fixture.world, txn).expect("an attempt");
    assert!(matches!(assignment.order, Order::ResizeVolume(_)), "{assignment:?}");
    fixture.world.report(
        fixture.world.session_of(&worker),
        assignment.token,
        done_with(&assignment.order, &assignment.stream).unwrap(),
    );
    fixture.start("w1", 1, &[0], Start);
}

#[test]
fn a_disk_is_attached_whenever_qemu_may_have_it() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    fixture.fails(plug(&fixture, 0), "ALREADY_ATTACHED");
    for (device, bus) in [("vdb", "scsi"), ("hda", ""), ("", "ide"), ("vd<", "")] {
        let (disk, device, bus) = (fixture.disks[1], device.into(), bus.into());
        fixture.fails(
            Spec::Vm(VmChange::Plug {
                vm: vm(1),
                disk,
                read_only: false,
                device,
                bus,
                cdrom: false,
                persistent: false,
            }),
            "BAD_VM_DEFINITION",
        );
    }
    let unplug = Spec::Vm(VmChange::Unplug { vm: vm(1), disk: fixture.disks[1], persistent: false });
    fixture.fails(unplug.clone(), "NOT_ATTACHED");
    let ignored = || LiveOutcome::Unchanged(refusal(Reason::GuestUnresponsive));
    let steps = [
        (plug(&fixture, 1), ignored(), 1),
        (plug(&fixture, 1), LiveOutcome::Applied, 2),
        (unplug.clone(), ignored(), 2),
        (unplug, LiveOutcome::Applied, 1),
    ];
    for (spec, outcome, links) in steps {
        let txn = fixture.world.begin(spec);
        assert_eq!(fixture.links("w1"), 2);
        fixture.refused("w2", fixture.definition(2, &[1], Start), "VM_RUNNING");
        answer(&mut fixture.world, txn, outcome);
        assert_eq!((fixture.world.phase(txn).is_final(), fixture.links("w1")), (true, links));
    }
}

#[test]
fn a_forced_stop_overtakes_a_shutdown_and_a_job_and_commits_with_the_end_of_the_run() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    let job = fixture.world.begin(Spec::MoveDisk { disk: fixture.disks[0], to: fixture.domains[1] });
    build(&mut fixture.world, job);
    let stops = [false, true].map(|force| fixture.world.begin(Spec::Vm(VmChange::Stop { vm: vm(1), force })));
    let (_, assignment) = assignment_of(&fixture.world, stops[1]).unwrap();
    assert!(matches!(assignment.order, Order::Live(order) if order.force));
    answer(&mut fixture.world, stops[1], LiveOutcome::Applied);
    assert_eq!(stops.map(|txn| fixture.world.phase(txn).as_str()), ["running"; 2]);
    fixture.end("w1", 1, false);
    assert_eq!(stops.map(|txn| fixture.world.phase(txn).as_str()), ["committed"; 2]);
}

#[test]
fn another_host_collects_the_old_placement_of_a_running_vm() {
    let mut fixture = Fixture::new();
    for (n, host) in [(0, "w1"), (1, "w2"), (2, "w3")] {
        fixture.start(host, n, &[n as usize], Start);
        fixture.commit(snapshot(&fixture, n as usize, "one"));
        let garbage = fixture.world.state.garbage.values().map(|row| row.id).collect();
        fixture.world.apply(Command::Collect { garbage });
        let deleter = fixture.world.state.garbage.values().find_map(|row| row.work.attempt.as_ref()).unwrap().worker;
        assert_ne!(deleter, worker_id(host));
        let deleter = fixture.world.state.worker_label(deleter);
        fixture.world.work(&deleter, fixture.world.session_of(&deleter));
    }
}

/// A worker suspends a guest after VM_RUNNING or STALE_DEFINITION, which a backup cannot justify.
#[test]
fn a_restored_cluster_keeps_its_runs_and_adopts_newer_ones() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    fixture.start("w1", 2, &[1], Start);
    fixture.end("w1", 2, true);
    let (cluster_id, index) = (ClusterId::derive("restored", &[]), fixture.world.index);
    fixture.world.state = fixture.world.state.clone().restored(RestoreAs {
        cluster_id,
        member: world::member("r"),
        member_id: index,
        index,
    });
    fixture.connect("w2", "boot");
    fixture.refused("w2", fixture.definition(3, &[2], Start), "SUSPENDED");
    fixture.start("w2", 3, &[2], Found);
    fixture.refused("w2", fixture.definition(1, &[0], Found), "SUSPENDED");
    fixture.world.apply(Command::Reconcile(Reconcile::Release { without: fixture.domains.to_vec() }));
    fixture.refused("w2", fixture.definition(1, &[0], Found), "RESTORED");
    fixture.refused("w2", fixture.definition(2, &[1], Restore), "SAVED_STATE_STALE");
    fixture.connect("w1", "boot");
    fixture.end("w1", 1, false);
    fixture.start("w2", 1, &[0], Found);
}

#[test]
fn a_run_from_a_backup_gets_links_and_live_operations_only_after_it_is_registered_again() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    let (cluster_id, index) = (ClusterId::derive("restored", &[]), fixture.world.index);
    let restore = RestoreAs { cluster_id, member: world::member("r"), member_id: index, index };
    fixture.world.state = fixture.world.state.clone().restored(restore);
    // The number of links, whether the host keeps other links, and whether it is to register the VM.
    let assigned = |fixture: &Fixture| {
        let (state, host) = (&fixture.world.state, worker_id("w1"));
        (fixture.links("w1"), runs::keeps_links(state, host), runs::host_runs(state, host)[0].needs_registration)
    };
    fixture.world.apply(Command::Reconcile(Reconcile::Release { without: fixture.domains.to_vec() }));
    assert_eq!(assigned(&fixture), (0, true, false), "the domain has not been read");
    fixture.connect("w1", "boot");
    assert_eq!(assigned(&fixture), (0, true, true));
    fixture.fails(snapshot(&fixture, 0, "one"), "RESTORED");
    let mut newer = fixture.definition(1, &[0], Found);
    newer.disks[0].chain[0].0 = Default::default();
    fixture.refused("w1", newer, "RESTORED");
    fixture.start("w1", 1, &[0, 1], Found);
    assert_eq!(assigned(&fixture), (2, false, false));
    fixture.commit(snapshot(&fixture, 0, "one"));
}

/// LOCKED makes the worker ask again. VM_RUNNING makes it suspend the guest.
#[test]
fn a_worker_with_a_new_data_directory_takes_over_the_vms_of_its_machine() {
    let mut fixture = Fixture::new();
    fixture.start("w1", 1, &[0], Start);
    fixture.start("w1", 2, &[1], Start);
    let growth = fixture.world.begin(Spec::ResizeDisk { disk: fixture.disks[1], size: 2 << 20 });
    for (worker, boot_id) in [("new", "boot"), ("rebooted", "next boot")] {
        let (mut identity, nonce) = (world::identity(worker, worker), worker.to_owned());
        (identity.machine_id, identity.boot_id) =
            (fixture.world.worker("w1").identity.machine_id.clone(), boot_id.into());
        let owner = SessionOwner::Worker(identity);
        fixture.world.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce }));
    }
    fixture.refused("new", fixture.definition(1, &[0], Found), "LOCKED");
    fixture.world.lose("w1");
    for other in ["w2", "rebooted"] {
        fixture.refused(other, fixture.definition(1, &[0], Found), "VM_RUNNING");
    }
    fixture.start("new", 1, &[0], Found);
    fixture.refused("new", fixture.definition(2, &[1], Found), "LOCKED");
    assert_eq!([fixture.hosts(1), fixture.hosts(2)], [["new"], ["w1"]]);
    assert!(runs::keeps_links(&fixture.world.state, worker_id("new")) && !fixture.world.phase(growth).is_final());
}
