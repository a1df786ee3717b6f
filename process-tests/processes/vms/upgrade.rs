//! A rolling upgrade from 0.2 or a later release under a writing guest, in the order of docs/operate/upgrades.md.

use std::path::Path;

use crate::membership::rolling_restart::finish_bench;
use crate::membership::rolling_restart::level;
use crate::membership::rolling_restart::older_binary;
use crate::membership::rolling_restart::pass_hash_points;
use crate::membership::rolling_restart::start;
use crate::membership::rolling_restart::stop;
use sdm_test_cluster::list;
use sdm_test_cluster::program;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_processes::until;

/// Runs a command with the binary that the first host has installed.
#[track_caller]
fn run_installed(rig: &Rig, arguments: &[&str]) {
    let endpoints = rig.sdm.endpoints.join(",");
    let finished =
        rig.host(HOST_1).start_program("/usr/bin/sdm", &[&["--endpoints", &endpoints], arguments].concat()).finish();
    assert_eq!(finished.code, 0, "{finished:?}");
}

/// Runs the live operations, and migrates the VM there and back.
fn operate(rig: &Rig, vm: &Vm) {
    for command in [
        &["vm", "snapshot", "web", "new"][..],
        &["disk", "move", "root", "--to", DOMAIN_2],
        &["snapshot", "delete", "root", "new", "--yes"],
        &["disk", "move", "root", "--to", DOMAIN_1],
    ] {
        run_installed(rig, command);
        vm.await_writes(5);
    }
    for (from, to) in [(HOST_1, HOST_2), (HOST_2, HOST_1)] {
        let migrated = rig.host(from).migrate(vm, rig.host(to), &[]).finish();
        assert_eq!(migrated.code, 0, "{migrated:?}");
        rig.await_run_on(vm, to);
    }
}

fn upgrade_host(rig: &mut Rig, host: &str) {
    rig.host(host).install(Path::new(program().get_program()));
    stop(&mut rig.cluster, host);
    rig.cluster.use_binary(None);
    rig.start_worker(host);
    rig.host(host).restart_libvirtd();
    rig.await_lockspaces(host);
}

#[test]
#[ignore = "needs the binary of 0.2 or a later release; .ci/long runs it"]
fn a_guest_writes_through_an_upgrade() {
    let Some(older) = older_binary() else { return };
    let layout = Layout { members: 3, sanlock: true, ..Layout::two_hosts() };
    let Some(mut rig) = Rig::start_with(layout, Some(&older)) else { return };
    let (vm, sdm) = (rig.create_vm("web", &["root"]), rig.cluster.sdm());
    run_installed(&rig, &["vm", "start", &vm.xml_file()]);
    vm.await_writes(20);
    run_installed(&rig, &["vm", "snapshot", "web", "old"]);
    let (before, locks) = (level(&sdm), sdm.start(&["bench", "locks", "--clients", "4", "--seconds", "3600"]));
    for host in [HOST_2, HOST_1] {
        upgrade_host(&mut rig, host);
        operate(&rig, &vm);
    }
    for member in ["node-a", "node-b"] {
        stop(&mut rig.cluster, member);
        start(&mut rig.cluster, member, None);
        operate(&rig, &vm);
    }
    assert_eq!(level(&sdm), before, "a released member still runs");

    // This move begins at the old level, and ends at the new one.
    let moving = sdm.start(&["disk", "move", "root", "--to", DOMAIN_2, "--limit", "1K"]);
    until("the move runs", || list(&sdm, "job").pop().ok_or_else(String::new));
    stop(&mut rig.cluster, "node-c");
    start(&mut rig.cluster, "node-c", None);
    until("the level rises", || if level(&sdm) > before { Ok(()) } else { Err("it has not".to_owned()) });
    sdm.done(&["job", "limit", "root", "none"]);
    moving.finish().result();
    run_installed(&rig, &["disk", "move", "root", "--to", DOMAIN_1]);
    operate(&rig, &vm);
    run_installed(&rig, &["snapshot", "delete", "root", "old", "--yes"]);
    pass_hash_points(&sdm, 2);
    finish_bench(locks);
    rig.verify(&[&vm]);
}
