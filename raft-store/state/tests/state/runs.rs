//! Tests the begin and the end of runs, migration, fencing, hot-plugging and stopping. `run_histories` mixes them.

use crate::live_scene::answer;
use crate::live_scene::assignment_of;
use crate::live_scene::build;
use crate::live_scene::refusal;
use crate::run_scene::Site;
use crate::run_scene::vm;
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
use sdm_state::leases::watched_hosts;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::leases::HostState;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::restore::Reconcile;
use sdm_state::tables::runs::BeginKind::Found;
use sdm_state::tables::runs::BeginKind::Incoming;
use sdm_state::tables::runs::BeginKind::Restore;
use sdm_state::tables::runs::BeginKind::Start;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::workers::WorkerChange;
use world::name;
use world::worker_id;

fn snapshot(site: &Site, disk: usize, snapshot: &str) -> Spec {
    Spec::CreateSnapshot { disk: site.disks[disk], name: name(snapshot), description: String::new() }
}

fn plug(site: &Site, disk: usize) -> Spec {
    Spec::Vm(VmChange::Plug {
        vm: vm(1),
        disk: site.disks[disk],
        read_only: false,
        device: "".into(),
        bus: "".into(),
        cdrom: false,
        persistent: false,
    })
}

fn detach(site: &Site, disk: usize, stopped: bool) -> Spec {
    Spec::Attachment(AttachmentChange::Detach { disk: site.disks[disk], worker: Some(worker_id("w1")), stopped })
}

#[test]
fn a_run_gets_all_disks_or_none_and_a_refusal_names_the_holder() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    let taken = site.refused("w2", site.definition(2, &[1, 0], Start), "VM_RUNNING");
    assert_eq!(taken.message.as_str(), "disk disk0 is in use by VM vm1, which runs on host w1");
    let twice = site.refused("w2", site.definition(1, &[1], Start), "VM_RUNNING");
    assert_eq!(twice.message.as_str(), "VM vm1 already runs on host w1");
    assert_eq!((site.world.state.attachments.len(), site.links("w1"), site.links("w2")), (1, 1, 0));

    for (n, worker) in [(2, "w1"), (3, "w1"), (4, "w2")] {
        let mut reader = site.definition(n, &[1], Start);
        reader.disks[0].access = Access::Read;
        assert!(matches!(site.begin(worker, reader), Reply::Run(_)));
    }
    assert_eq!((site.links("w1"), site.links("w2")), (2, 1));
    site.refused("w2", site.definition(5, &[1], Start), "VM_RUNNING");
    site.end("w1", 2, false);
    assert_eq!(site.links("w1"), 2, "another VM still reads the disk");
}

#[test]
fn a_stale_or_invalid_definition_is_refused() {
    let mut site = Site::new();
    let before_snapshot = site.definition(1, &[0], Start);
    site.commit(snapshot(&site, 0, "one"));
    site.refused("w1", before_snapshot, "STALE_DEFINITION");
    let (current, elsewhere) = (site.definition(1, &[0], Start), site.domains[1]);
    let mut refused = |reason, change: &dyn Fn(&mut BeginRun)| {
        let mut begin = current.clone();
        change(&mut begin);
        site.refused("w1", begin, reason);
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
    assert!(matches!(site.begin("w1", only_leaf), Reply::Run(_)));
}

#[test]
fn what_prevents_an_attach_prevents_a_start_but_not_an_adoption() {
    let mut site = Site::new();
    let (disk, worker) = (site.disks[0], worker_id("w1"));
    site.commit(Spec::Attachment(AttachmentChange::Attach { disk, worker, access: Access::Write, session: None }));
    assert_eq!(site.links("w1"), 1);
    site.refused("w1", site.definition(1, &[0], Start), "ATTACHED");
    site.commit(detach(&site, 0, false));
    site.world.unreach(site.world.session_of("w1"), site.domains[0]);
    site.refused("w1", site.definition(1, &[0], Start), "DOMAIN_UNREACHABLE");
    site.commit(Spec::Worker(WorkerChange::Drain { worker }));
    site.refused("w1", site.definition(1, &[0], Start), "WORKER_DRAINING");
    site.commit(Spec::Domain(DomainChange::Maintenance { domain: site.domains[0] }));
    site.refused("w2", site.definition(1, &[0], Start), "DOMAIN_IN_MAINTENANCE");
    let token = site.start("w1", 1, &[0], Found);
    assert_eq!(site.start("w1", 1, &[0], Found), token);
    site.fails(Spec::Domain(DomainChange::Detach { domain: site.domains[0] }), "DOMAIN_IN_USE");
    site.fails(Spec::Worker(WorkerChange::Remove { worker }), "WORKER_IN_USE");
}

#[test]
fn an_illegal_disk_a_written_template_a_clients_lock_and_the_limit_prevent_a_start() {
    let mut site = Site::new();
    let (disk, to) = (site.disks[0], site.domains[0]);
    let (snapshot, description, format) = (None, String::new(), None);
    site.commit(Spec::CopyDisk {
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
    let volume = site.definition(1, &[0], Start).disks[0].chain[0].0;
    site.commit(Spec::SetVolumeLegality { disk, volume, legal: false });
    site.refused("w1", site.definition(1, &[0], Start), "DISK_ILLEGAL");
    site.disks[0] = site.world.state.disk_named(&name("base")).unwrap().id;
    site.refused("w1", site.definition(1, &[0], Start), "TEMPLATE_READ_ONLY");

    let open = OpenSession { owner: SessionOwner::Client("backup".into()), ttl_ms: 10_000, nonce: "client".into() };
    let Reply::Session { session, .. } = site.world.apply(Command::OpenSession(open)) else { panic!() };
    let (resources, why) = (vec![(Resource::Disk(site.disks[1]), Mode::Shared)], String::new());
    site.world.apply(Command::AcquireLocks(AcquireLocks { session, sequence: 1, resources, wait_ms: 0, why }));
    site.refused("w1", site.definition(1, &[1], Start), "LOCKED");
    site.world.apply(Command::CloseSession(session));

    site.world.state.meta.settings.attachments_max = 1;
    site.refused("w1", site.definition(1, &[1, 2], Start), "TOO_MANY_ATTACHMENTS");
    site.start("w1", 1, &[1], Start);
    site.start("w1", 1, &[2], Start);
}

#[test]
fn a_start_waits_for_a_transaction_unless_that_reads_only_a_snapshot() {
    let mut site = Site::new();
    site.commit(snapshot(&site, 0, "one"));
    let (disk, frozen) = (site.disks[0], site.definition(1, &[0], Start).disks[0].chain[0].0);
    let export = |snapshot| Spec::ExportChain { disk, snapshot, collapse: true, format: None, form: None };
    let of_leaf = site.world.begin(export(None));
    let locked = site.refused("w1", site.definition(1, &[0], Start), "LOCKED");
    assert!(locked.hint.as_str().ends_with(&format!("sdm txn watch {of_leaf}")), "{locked}");
    site.world.step_of(of_leaf);
    let of_snapshot = site.world.begin(export(Some(frozen)));
    site.start("w1", 1, &[0], Start);
    site.world.step_of(of_snapshot);
    assert_eq!(site.world.phase(of_snapshot).as_str(), "committed");
}

#[test]
fn late_and_repeated_requests_change_nothing() {
    let mut site = Site::new();
    let first = site.start("w1", 1, &[0], Start);
    let begin = site.world.entries.last().unwrap().command.clone();
    assert_eq!(site.world.apply(begin.clone()), Reply::Run(first));
    let second = site.start("w1", 1, &[1], Start);
    assert_eq!(site.world.refused(begin).reason, "REQUEST_TOO_OLD");
    let end = |token, locks_free| RunRequest::End(EndRun { token, locks_free, saved: false });
    assert_eq!(site.request("w1", end(first, true)), Reply::Done);
    assert_eq!(site.request("w2", end(second, true)), Reply::Done);
    assert!(matches!(site.request("w1", end(second, false)), Reply::Refused(why) if why.reason == "VOLUME_IN_USE"));
    let disks: Vec<_> = site.world.state.attachments.values().map(|attachment| attachment.disk).collect();
    assert_eq!((site.hosts(1), disks), (vec!["w1".to_owned()], vec![site.disks[1]]));
}

#[test]
fn a_name_is_text_and_hints_select_one_vm() {
    let mut site = Site::new();
    for (n, worker) in [(1, "w1"), (2, "w2")] {
        let begin = BeginRun { name: "--a b; $(x)\n".into(), ..site.definition(n, &[n as usize], Start) };
        assert!(matches!(site.begin(worker, begin), Reply::Run(_)));
    }
    let refused = site.refused("w2", site.definition(3, &[1], Start), "VM_RUNNING");
    assert!(refused.message.as_str().contains(r#"VM "--a b; $(x)\n", which"#), "{refused}");
    assert!(refused.hint.as_str().ends_with(&format!("sdm vm stop {}", vm(1))), "{refused}");
    let find = |text: &str| runs::find_run(&site.world.state, text).map(|run| run.id).map_err(|why| why.reason);
    assert_eq!(find("--a b; $(x)\n"), Err("AMBIGUOUS".to_owned()));
    assert_eq!((find(&vm(2).to_string()), find("vm3")), (Ok(vm(2)), Err("VM_NOT_RUNNING".to_owned())));
}

#[test]
fn saved_memory_is_restored_only_onto_unchanged_disks() {
    let changes: [fn(&mut Site); 4] = [
        |site| site.commit(snapshot(site, 1, "one")),
        |site| site.commit(Spec::ResizeDisk { disk: site.disks[1], size: 2 << 20 }),
        |site| {
            site.start("w1", 2, &[1], Start);
            site.end("w1", 2, true);
        },
        |site| {
            site.start("w1", 1, &[0, 1], Restore);
            site.end("w1", 1, false);
        },
    ];
    for change in changes {
        let mut site = Site::new();
        site.start("w1", 1, &[0, 1], Start);
        site.end("w1", 1, true);
        site.start("w2", 1, &[0, 1], Restore);
        site.end("w2", 1, true);
        change(&mut site);
        site.refused("w1", site.definition(1, &[0, 1], Restore), "SAVED_STATE_STALE");
        site.start("w1", 1, &[0, 1], Start);
    }
}

#[test]
fn a_migration_has_two_holders_and_leaves_one() {
    for (ends, remains) in [("w1", "w2"), ("w2", "w1")] {
        let mut site = Site::new();
        site.refused("w2", site.definition(1, &[0], Incoming), "VM_NOT_RUNNING");
        site.start("w1", 1, &[0], Start);
        site.refused("w2", site.definition(1, &[0, 1], Incoming), "STALE_DEFINITION");
        let growth = site.world.begin(Spec::ResizeDisk { disk: site.disks[0], size: 2 << 20 });
        site.refused("w2", site.definition(1, &[0], Incoming), "LOCKED");
        answer(&mut site.world, growth, LiveOutcome::Applied);
        site.start("w2", 1, &[0], Incoming);
        site.refused("w3", site.definition(1, &[0], Incoming), "VM_MIGRATING");
        site.refused(ends, site.definition(1, &[0], Start), "VM_RUNNING");
        let stop = Spec::Vm(VmChange::Stop { vm: vm(1), force: true });
        for spec in [snapshot(&site, 0, "one"), plug(&site, 1), stop, Spec::DeleteDisk { disk: site.disks[0] }] {
            site.fails(spec, "VM_MIGRATING");
        }
        site.world.lose(ends);
        assert_eq!(site.hosts(1), ["w1", "w2"]);
        site.connect(ends, "boot");
        let token = site.side(ends, 1).unwrap();
        site.request(ends, RunRequest::End(EndRun { token, locks_free: false, saved: false }));
        assert_eq!((site.hosts(1), site.links(ends), site.links(remains)), (vec![remains.to_owned()], 0, 1));
    }
}

#[test]
fn a_vm_starts_elsewhere_only_after_its_host_is_fenced() {
    let fences: [fn(&mut Site); 3] = [
        |site| site.confirm_down("w1"),
        |site| site.connect("w1", "next boot"),
        |site| site.commit(detach(site, 0, true)),
    ];
    for fence in fences {
        let mut site = Site::new();
        site.start("w1", 1, &[0, 1], Start);
        site.fails(detach(&site, 0, false), "VM_RUNNING");
        site.world.lose("w1");
        site.connect("w1", "boot");
        site.world.lose("w1");
        site.world.pass(3_600_000);
        let refused = site.refused("w2", site.definition(1, &[0, 1], Start), "VM_RUNNING");
        assert!(refused.hint.as_str().contains("sdm worker confirm-down w1 --session"), "{refused}");
        fence(&mut site);
        site.start("w2", 1, &[0, 1], Start);
    }
}

#[test]
fn sanlock_fences_a_vm_only_if_leases_cover_all_of_its_writes() {
    // The second domain has no SANLock.
    let gaps: [Option<fn(&mut Site)>; 5] = [
        None,
        Some(|site| site.world.join("w1", site.domains[0], 1, false)),
        Some(|site| _ = site.start("w1", 1, &[0], Start)),
        Some(|site| _ = site.world.begin(Spec::MoveDisk { disk: site.disks[0], to: site.domains[1] })),
        Some(|site| {
            site.commit(Spec::MoveDisk { disk: site.disks[0], to: site.domains[1] });
            site.commit(Spec::MoveDisk { disk: site.disks[0], to: site.domains[0] });
        }),
    ];
    for gap in gaps {
        let mut site = Site::with_sanlock(1);
        let token = site.start("w1", 1, &[0], Start);
        site.request("w1", RunRequest::ConfirmLeases(token));
        site.commit(plug(&site, 1));
        site.fails(Spec::Domain(DomainChange::DisableSanlock { domain: site.domains[0] }), "DOMAIN_IN_USE");
        if let Some(gap) = gap {
            gap(&mut site);
        }
        // The restarted worker is lost before it has reported on its lockspaces.
        site.world.open_worker("w1", "restarted");
        site.world.lose("w1");
        site.see("w2", 0, "w1", HostState::Silent);
        assert_eq!(site.hosts(1), ["w1"]);
        assert!(gap.is_some() || watched_hosts(&site.world.state).len() == 1);
        site.see("w2", 0, "w1", HostState::Dead);
        assert_eq!(site.hosts(1).is_empty(), gap.is_none());
    }
}

#[test]
fn sanlock_also_fences_the_attempt_of_a_live_move() {
    let mut site = Site::with_sanlock(2);
    let token = site.start("w1", 1, &[0], Start);
    site.request("w1", RunRequest::ConfirmLeases(token));
    let txn = site.world.begin(Spec::MoveDisk { disk: site.disks[0], to: site.domains[1] });
    build(&mut site.world, txn);
    answer(&mut site.world, txn, LiveOutcome::Ready);
    site.world.lose("w1");
    site.see("w2", 0, "w1", HostState::Dead);
    assert_eq!(site.hosts(1), ["w1"], "QEMU may hold only the lease in the target domain");
    site.see("w2", 1, "w1", HostState::Dead);
    site.refused("w2", site.definition(1, &[0], Start), "LOCKED");
    answer(&mut site.world, txn, LiveOutcome::Applied);
    site.start("w2", 1, &[0], Start);
    assert_eq!(site.world.state.attachments_in(site.domains[1]).count(), 1);
}

#[test]
fn a_disk_that_several_vms_read_does_not_select_the_stopped_one() {
    let mut site = Site::new();
    for (n, disk) in [(1, 0), (2, 1)] {
        let mut begin = site.definition(n, &[disk, 2], Start);
        begin.disks[1].access = Access::Read;
        assert!(matches!(site.begin("w1", begin), Reply::Run(_)));
    }
    site.world.lose("w1");
    site.fails(detach(&site, 2, true), "AMBIGUOUS");
    site.commit(detach(&site, 1, true));
    assert_eq!((site.hosts(1).len(), site.hosts(2).len()), (1, 0));
}

#[test]
fn an_aborted_growth_ends_after_the_host_has_rebooted() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    let txn = site.world.begin(Spec::ResizeDisk { disk: site.disks[0], size: 2 << 20 });
    site.world.lose("w1");
    site.world.apply(Command::Abort { txn, reason: "the host is down".into() });
    site.connect("w1", "boot2");
    let (worker, assignment) = assignment_of(&site.world, txn).expect("an attempt");
    assert!(matches!(assignment.order, Order::ResizeVolume(_)), "{assignment:?}");
    site.world.report(
        site.world.session_of(&worker),
        assignment.token,
        done_with(&assignment.order, &assignment.stream).unwrap(),
    );
    site.start("w1", 1, &[0], Start);
}

#[test]
fn a_disk_is_attached_whenever_qemu_may_have_it() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    site.fails(plug(&site, 0), "ALREADY_ATTACHED");
    for (device, bus) in [("vdb", "scsi"), ("hda", ""), ("", "ide"), ("vd<", "")] {
        let (disk, device, bus) = (site.disks[1], device.into(), bus.into());
        site.fails(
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
    let unplug = Spec::Vm(VmChange::Unplug { vm: vm(1), disk: site.disks[1], persistent: false });
    site.fails(unplug.clone(), "NOT_ATTACHED");
    let ignored = || LiveOutcome::Unchanged(refusal(Reason::GuestUnresponsive));
    let steps = [
        (plug(&site, 1), ignored(), 1),
        (plug(&site, 1), LiveOutcome::Applied, 2),
        (unplug.clone(), ignored(), 2),
        (unplug, LiveOutcome::Applied, 1),
    ];
    for (spec, outcome, links) in steps {
        let txn = site.world.begin(spec);
        assert_eq!(site.links("w1"), 2);
        site.refused("w2", site.definition(2, &[1], Start), "VM_RUNNING");
        answer(&mut site.world, txn, outcome);
        assert_eq!((site.world.phase(txn).is_final(), site.links("w1")), (true, links));
    }
}

#[test]
fn a_forced_stop_overtakes_a_shutdown_and_a_job_and_commits_with_the_end_of_the_run() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    let job = site.world.begin(Spec::MoveDisk { disk: site.disks[0], to: site.domains[1] });
    build(&mut site.world, job);
    let stops = [false, true].map(|force| site.world.begin(Spec::Vm(VmChange::Stop { vm: vm(1), force })));
    let (_, assignment) = assignment_of(&site.world, stops[1]).unwrap();
    assert!(matches!(assignment.order, Order::Live(order) if order.force));
    answer(&mut site.world, stops[1], LiveOutcome::Applied);
    assert_eq!(stops.map(|txn| site.world.phase(txn).as_str()), ["running"; 2]);
    site.end("w1", 1, false);
    assert_eq!(stops.map(|txn| site.world.phase(txn).as_str()), ["committed"; 2]);
}

#[test]
fn another_host_collects_the_old_placement_of_a_running_vm() {
    let mut site = Site::new();
    for (n, host) in [(0, "w1"), (1, "w2"), (2, "w3")] {
        site.start(host, n, &[n as usize], Start);
        site.commit(snapshot(&site, n as usize, "one"));
        let garbage = site.world.state.garbage.values().map(|row| row.id).collect();
        site.world.apply(Command::Collect { garbage });
        let deleter = site.world.state.garbage.values().find_map(|row| row.work.attempt.as_ref()).unwrap().worker;
        assert_ne!(deleter, worker_id(host));
        let deleter = site.world.state.worker_label(deleter);
        site.world.work(&deleter, site.world.session_of(&deleter));
    }
}

/// A worker suspends a guest after VM_RUNNING or STALE_DEFINITION, which a backup cannot justify.
#[test]
fn a_restored_cluster_keeps_its_runs_and_adopts_newer_ones() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    site.start("w1", 2, &[1], Start);
    site.end("w1", 2, true);
    let (cluster_id, index) = (ClusterId::derive("restored", &[]), site.world.index);
    site.world.state = site.world.state.clone().restored(RestoreAs {
        cluster_id,
        member: world::member("r"),
        member_id: index,
        index,
    });
    site.connect("w2", "boot");
    site.refused("w2", site.definition(3, &[2], Start), "SUSPENDED");
    site.start("w2", 3, &[2], Found);
    site.refused("w2", site.definition(1, &[0], Found), "SUSPENDED");
    site.world.apply(Command::Reconcile(Reconcile::Release { without: site.domains.to_vec() }));
    site.refused("w2", site.definition(1, &[0], Found), "RESTORED");
    site.refused("w2", site.definition(2, &[1], Restore), "SAVED_STATE_STALE");
    site.connect("w1", "boot");
    site.end("w1", 1, false);
    site.start("w2", 1, &[0], Found);
}

#[test]
fn a_run_from_a_backup_gets_links_and_live_operations_only_after_it_is_registered_again() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    let (cluster_id, index) = (ClusterId::derive("restored", &[]), site.world.index);
    let restore = RestoreAs { cluster_id, member: world::member("r"), member_id: index, index };
    site.world.state = site.world.state.clone().restored(restore);
    // The number of links, whether the host keeps other links, and whether it is to register the VM.
    let assigned = |site: &Site| {
        let (state, host) = (&site.world.state, worker_id("w1"));
        (site.links("w1"), runs::keeps_links(state, host), runs::host_runs(state, host)[0].needs_registration)
    };
    site.world.apply(Command::Reconcile(Reconcile::Release { without: site.domains.to_vec() }));
    assert_eq!(assigned(&site), (0, true, false), "the domain has not been read");
    site.connect("w1", "boot");
    assert_eq!(assigned(&site), (0, true, true));
    site.fails(snapshot(&site, 0, "one"), "RESTORED");
    let mut newer = site.definition(1, &[0], Found);
    newer.disks[0].chain[0].0 = Default::default();
    site.refused("w1", newer, "RESTORED");
    site.start("w1", 1, &[0, 1], Found);
    assert_eq!(assigned(&site), (2, false, false));
    site.commit(snapshot(&site, 0, "one"));
}

/// LOCKED makes the worker ask again. VM_RUNNING makes it suspend the guest.
#[test]
fn a_worker_with_a_new_data_directory_takes_over_the_vms_of_its_machine() {
    let mut site = Site::new();
    site.start("w1", 1, &[0], Start);
    site.start("w1", 2, &[1], Start);
    let growth = site.world.begin(Spec::ResizeDisk { disk: site.disks[1], size: 2 << 20 });
    for (worker, boot_id) in [("new", "boot"), ("rebooted", "next boot")] {
        let (mut identity, nonce) = (world::identity(worker, worker), worker.to_owned());
        (identity.machine_id, identity.boot_id) = (site.world.worker("w1").identity.machine_id.clone(), boot_id.into());
        let owner = SessionOwner::Worker(identity);
        site.world.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce }));
    }
    site.refused("new", site.definition(1, &[0], Found), "LOCKED");
    site.world.lose("w1");
    for other in ["w2", "rebooted"] {
        site.refused(other, site.definition(1, &[0], Found), "VM_RUNNING");
    }
    site.start("new", 1, &[0], Found);
    site.refused("new", site.definition(2, &[1], Found), "LOCKED");
    assert_eq!([site.hosts(1), site.hosts(2)], [["new"], ["w1"]]);
    assert!(runs::keeps_links(&site.world.state, worker_id("new")) && !site.world.phase(growth).is_final());
}
