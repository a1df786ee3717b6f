//! Tests QEMU's volume leases against real sanlock daemons. They have no watchdog, so the cluster never fences by itself.

use super::hook::await_log;
use super::replicas::renewals;
use rustix::process::Signal;
use sdm_proto::limits::VM_LEASES_MAX;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::LibvirtHost;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::send;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeSet;

#[track_caller]
fn sanlock(host: &LibvirtHost, arguments: &[&str]) -> String {
    let finished = host.start_program("sanlock", &[&["client"], arguments].concat()).finish();
    assert_eq!(finished.code, 0, "{finished:?}");
    finished.stdout
}

/// The host's leases as "LOCKSPACE:VOLUME PID".
#[track_caller]
fn held(host: &LibvirtHost) -> BTreeSet<String> {
    let lease = |line: &str| {
        let name: Vec<_> = line.strip_prefix("r ")?.split(':').take(2).collect();
        Some(format!("{} {}", name.join(":"), line.split_whitespace().nth(3)?))
    };
    sanlock(host, &["status"]).lines().filter_map(lease).collect()
}

#[track_caller]
fn lockspaces(host: &LibvirtHost) -> Vec<String> {
    sanlock(host, &["status"]).lines().filter_map(|line| Some(line.strip_prefix("s ")?.trim().to_owned())).collect()
}

/// sanlock kills the holders of a lockspace that is removed, as it does when it cannot renew.
#[track_caller]
fn drop_lockspaces(host: &LibvirtHost) {
    for lockspace in lockspaces(host) {
        sanlock(host, &["rem_lockspace", "-s", &lockspace]);
    }
}

#[track_caller]
pub(super) fn confirm_down(rig: &Rig, host: &str) {
    let worker = rig.sdm.done(&["worker", "show", host]);
    rig.sdm.done(&["worker", "confirm-down", host, "--session", text_of(&worker, "session_id"), "--reason", "off"]);
}

#[track_caller]
fn shown(rig: &Rig, vm: &Vm) -> Value {
    rig.cluster.sdm().done(&["vm", "show", vm.name()])
}

/// Checks that QEMU holds the leases of the catalog's leaves and no others, also after libvirt has acquired them again
/// by path. It first deletes the old placements.
#[track_caller]
pub(super) fn assert_holds_leaves(rig: &Rig, host: &LibvirtHost, vm: &Vm) {
    let pid = host.qemu_pid(vm).expect("QEMU runs");
    let lease = |disk: &Value| {
        let leaf = disk["chain"].as_array().and_then(|chain| chain.last()).expect("a leaf");
        format!("{}:{} {pid}", text_of(disk, "domain_id"), text_of(leaf, "volume_id"))
    };
    let expected: BTreeSet<_> = shown(rig, vm)["disks"].as_array().expect("disks").iter().map(lease).collect();
    assert_eq!(held(host), expected);
    rig.collect_garbage();
    host.virsh(&["suspend", vm.name()]);
    assert_eq!(held(host), BTreeSet::new(), "libvirt releases the leases of a paused guest");
    host.virsh(&["resume", vm.name()]);
    assert_eq!(held(host), expected);
    vm.await_writes(2);
}

#[track_caller]
pub(super) fn await_leased(rig: &Rig, vm: &Vm) {
    until("the run counts as leased", || match shown(rig, vm) {
        run if run["leased"] == true => Ok(()),
        run => Err(run.to_string()),
    });
}

#[test]
fn qemu_holds_the_lease_of_the_leaf_through_snapshot_merge_move_and_sync() {
    let Some(mut rig) = Rig::start(Layout { sanlock: true, ..Layout::fixed_qemu() }) else { return };
    let vm = rig.create_vm("web", &["root"]);
    // A volume that is older than the lockspace has no lease file.
    let disk = rig.sdm.done(&["disk", "show", "root"]);
    std::fs::remove_file(format!("{}.lease", text_of(&disk["volumes"][0], "path"))).expect("it has one");
    let host = rig.host(HOST_1);
    host.start_vm(&vm);
    await_leased(&rig, &vm);
    for command in [
        &["snapshot", "create", "root", "first"][..],
        &["snapshot", "create", "root", "second"],
        &["snapshot", "delete", "root", "first"],
        &["disk", "move", "root", "--to", DOMAIN_2],
        &["snapshot", "delete", "root", "second"],
        &["replica", "create", "r", "--vm", "web", "--to", DOMAIN_1, "--keep-replaced", "0"],
        &["replica", "sync", "r"],
        &["replica", "sync", "r"],
        &["replica", "delete", "r", "--yes"],
    ] {
        rig.sdm.done(command);
        assert_holds_leaves(&rig, host, &vm);
    }
    assert_eq!(renewals(&rig), ["committed"]);

    host.virsh(&["suspend", "web"]);
    let refused = rig.sdm.refused(&["snapshot", "create", "root", "paused"]);
    assert_eq!(refused.reason(), "GUEST_PAUSED", "{}", refused.message());
    // The worker must stay in the lockspace, although no lease is held now.
    send(rig.cluster.pid(HOST_1), Signal::TERM);
    until("the worker has stopped", || match rig.cluster.process(HOST_1).and_then(|worker| worker.exit_status()) {
        Some(_) => Ok(()),
        None => Err("it runs".to_owned()),
    });
    rig.host(HOST_1).virsh(&["resume", "web"]);
    rig.restart_worker(HOST_1);
    assert_holds_leaves(&rig, rig.host(HOST_1), &vm);
    assert_eq!(shown(&rig, &vm)["leased"], true);
    rig.verify(&[&vm]);
}

#[test]
fn a_lease_that_reaches_a_paused_guest_is_taken_back_also_from_its_leaf() {
    let Some(rig) = Rig::start(Layout { sanlock: true, ..Layout::default() }) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.running_vm("web", &["root"]));
    let gate = host.gate("live.snapshot.checked");
    let snapshot = rig.sdm.start(&["snapshot", "create", "root", "first"]);
    gate.await_reached();

    // Repeat the worker's attach of the new lease, as if it had arrived just after a pause.
    let xml = host.virsh(&["dumpxml", "web"]);
    let (_, last) = xml.rsplit_once("<lease>").expect("the VM has leases");
    let (content, _) = last.split_once("</lease>").expect("the element ends");
    let lease = vm.write_file("lease.xml", &format!("<lease>{content}</lease>"));
    host.virsh(&["detach-device", "web", &lease]);
    host.virsh(&["suspend", "web"]);
    host.virsh(&["attach-device", "web", &lease]);
    assert_ne!(host.try_virsh(&["resume", "web"]).code, 0, "sanlock refuses a lease that QEMU holds already");
    assert_eq!(held(host).len(), 1);

    gate.open();
    until("the worker has taken the lease back", || match held(host) {
        leases if leases.is_empty() => Ok(()),
        leases => Err(format!("{leases:?}")),
    });
    host.virsh(&["resume", "web"]);
    let finished = snapshot.finish();
    assert_eq!(finished.code, 0, "{finished:?}");
    assert_holds_leaves(&rig, host, &vm);
    rig.verify(&[&vm]);
}

#[test]
fn the_leases_of_many_disks_stay_within_the_limit_of_libvirt() {
    let Some(rig) = Rig::start(Layout { sanlock: true, ..Layout::default() }) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.running_vm("web", &["root"]));
    let plug = |number: usize| {
        let disk = format!("data-{number}");
        rig.sdm.done(&["disk", "create", &disk, "--domain", DOMAIN_1, "--size", "1MiB"]);
        rig.sdm.done(&["vm", "attach", "web", &disk]);
    };
    (1..VM_LEASES_MAX).for_each(&plug);
    rig.sdm.done(&["vm", "snapshot", "web", "all"]);
    assert_holds_leaves(&rig, host, &vm);
    await_leased(&rig, &vm);

    plug(VM_LEASES_MAX);
    assert_eq!((held(host).len(), &shown(&rig, &vm)["leased"]), (VM_LEASES_MAX, &Value::from(false)));
    rig.sdm.done(&["vm", "detach", "web", &format!("data-{VM_LEASES_MAX}")]);
    rig.sdm.done(&["vm", "detach", "web", "data-1"]);
    assert_holds_leaves(&rig, host, &vm);
    rig.verify(&[&vm]);
}

#[test]
fn the_lease_follows_a_migration_and_sanlock_stops_the_guest_before_a_restart_elsewhere() {
    let Some(mut rig) = Rig::start(Layout { sanlock: true, ..Layout::two_hosts() }) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let migrated = rig.host(HOST_1).migrate(&vm, rig.host(HOST_2), &[]).finish();
    assert_eq!(migrated.code, 0, "{migrated:?}");
    rig.await_run_on(&vm, HOST_2);
    await_leased(&rig, &vm);
    assert_eq!(held(rig.host(HOST_1)), BTreeSet::new());
    assert_holds_leaves(&rig, rig.host(HOST_2), &vm);

    rig.cluster.kill(HOST_2);
    rig.cluster.await_worker_state(HOST_2, "lost");
    vm.await_writes(2);
    let (first, second) = (rig.host(HOST_1), rig.host(HOST_2));
    drop_lockspaces(second);
    assert_eq!(second.qemu_pid(&vm), None);
    let refused = first.sdm.refused(&["vm", "start", &vm.xml_file()]);
    assert!(refused.hint().contains("watchdog"), "{} {}", refused.message(), refused.hint());

    confirm_down(&rig, HOST_2);
    first.start_vm(&vm);
    assert_holds_leaves(&rig, first, &vm);
    rig.verify(&[&vm]);
}

#[test]
fn a_paused_guest_that_survives_the_fencing_of_its_host_never_runs_again() {
    let Some(mut rig) = Rig::start(Layout { sanlock: true, ..Layout::default() }) else { return };
    let vm = rig.running_vm("web", &["root"]);
    await_leased(&rig, &vm);
    let (gate, member) = (rig.host(HOST_1).gate("live.switch.marked"), rig.cluster.leader());
    let moving = rig.sdm.start(&["disk", "move", "root", "--to", DOMAIN_2]);
    gate.await_reached();
    moving.kill();

    // Without a member, the worker cannot know whether its host was fenced while it was out of the lockspaces.
    rig.cluster.kill(&member);
    await_log(&rig, HOST_1, "the lease expired");
    let absences = |rig: &Rig| rig.cluster.read_log(HOST_1).matches("joined=false").count();
    let before = absences(&rig);
    drop_lockspaces(rig.host(HOST_1));
    until("the worker has noticed", || if absences(&rig) >= before + 2 { Ok(()) } else { Err(String::new()) });
    gate.open();
    await_log(&rig, HOST_1, "cannot resume or thaw a guest yet");
    assert_eq!(lockspaces(rig.host(HOST_1)), [""; 0]);

    rig.cluster.kill(HOST_1);
    rig.cluster.start_node(&member);
    rig.cluster.await_members(1);
    rig.cluster.await_worker_state(HOST_1, "lost");
    confirm_down(&rig, HOST_1);
    rig.start_worker(HOST_1);
    await_log(&rig, HOST_1, "its run has ended while it was paused");
    rig.await_lockspaces(HOST_1);
    let host = rig.host(HOST_1);
    assert_eq!((host.state(&vm).as_deref(), rig.run_of(&vm)), (Some("paused (user)"), None));
    assert_ne!(host.try_virsh(&["resume", "web"]).code, 0);

    host.virsh(&["destroy", "web"]);
    rig.await_transactions();
    host.start_vm(&vm);
    rig.verify(&[&vm]);
}

#[test]
fn a_run_does_not_count_as_leased_if_libvirt_ignores_its_leases() {
    let Some(rig) = Rig::start(Layout { sanlock: true, ..Layout::default() }) else { return };
    let host = rig.host(HOST_1);
    let path = host.path("/etc/libvirt/qemu.conf");
    let configuration = std::fs::read_to_string(&path).expect("it is readable");
    std::fs::write(&path, configuration.replace("lock_manager", "#lock_manager")).expect("it is written");
    host.restart_libvirtd();

    let vm = rig.running_vm("web", &["root"]);
    until("the worker warns", || match rig.cluster.read_log(HOST_1) {
        log if log.contains("libvirt ignores the VM's sanlock leases") => Ok(()),
        log => Err(log),
    });
    rig.sdm.done(&["snapshot", "create", "root", "first"]);
    assert_eq!((held(host), &shown(&rig, &vm)["leased"]), (BTreeSet::new(), &Value::from(false)));
    rig.verify(&[&vm]);
}
