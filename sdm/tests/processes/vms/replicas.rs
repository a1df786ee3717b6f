//! Replicas of a running VM.

use super::rig::DOMAIN_1;
use super::rig::DOMAIN_2;
use super::rig::HOST_1;
use super::rig::HOST_2;
use super::rig::Layout;
use super::rig::LibvirtHost;
use super::rig::Rig;
use crate::cluster::names;
use crate::cluster::split_arguments;
use crate::cluster::text_of;
use crate::host::run;
use crate::host::text;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;

fn sync_under_a_guest(layout: Layout) {
    let Some(rig) = Rig::start(layout) else { return };
    let (vm, mut points) = (rig.running_vm("web", &["root", "data"]), Vec::new());
    rig.sdm.done(&["replica", "create", "r", "--vm", "web", "--to", DOMAIN_2, "--keep", "2"]);
    for round in 0..3 {
        if round == 2 {
            rig.host(HOST_1).kill_qemu(&vm);
            rig.await_run_ended(&vm);
            rig.await_transactions();
            rig.host(HOST_1).start_vm(&vm);
        }
        let (before, point) = (vm.acknowledged(), rig.sdm.done(&["replica", "sync", "r"])["point"].clone());
        assert_eq!(point["method"], if round == 0 { "full" } else { "increment" });
        points.push((text_of(&point, "name").to_owned(), before));
        vm.await_writes(3);
        for (point, before) in points.iter().rev().take(2) {
            let all = vm.acknowledged();
            let [root, data] = ["r.root", "r.data"].map(|disk| rig.missing_in_snapshot(disk, point, &all));
            assert!(!root.is_empty() && before.iter().all(|write| !root.contains(write) && !data.contains(write)));
            // The guest writes each stamp to one disk after the other.
            assert!(root.len().abs_diff(data.len()) <= 1, "root lacks {root:x?}, and data lacks {data:x?}");
        }
        let anchors = names(rig.sdm.done(&["disk", "show", "root"])["snapshots"].as_array().expect("a list"));
        assert_eq!(anchors, [format!("r.{}", text_of(&point, "name"))]);
    }
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

#[test]
fn points_have_all_disks_of_one_instant_and_survive_a_killed_qemu() {
    sync_under_a_guest(Layout::default());
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn the_sources_may_be_in_a_block_domain() {
    sync_under_a_guest(Layout::block());
}

/// QEMU's monitor and `qemu-io` apply the same random changes to a hot-plugged disk and to a raw file.
#[test]
#[ignore = "slow; .ci/long runs it"]
fn every_point_of_a_running_vm_equals_the_model() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let sdm = |line: &str| rig.sdm.done(&split_arguments(line));
    let (vm, model) = (rig.running_vm("web", &["root"]), rig.cluster.path("model"));
    rig.cluster.make_domain("nas");
    std::fs::write(&model, vec![0; 4 << 20]).unwrap();
    sdm(&format!("disk create data --domain {DOMAIN_1} --size 4MiB --format raw"));
    sdm("snapshot create data empty");
    sdm("replica create r --disks data --to nas --keep 4");
    sdm("vm attach web data");
    let (mut random, mut host) = (StdRng::seed_from_u64(3), rig.host(HOST_1));
    let mut scribble = |host: &LibvirtHost| {
        for verb in ["write -q -P 0", "write -q -z", "discard -q", "", "", ""] {
            // QEMU ignores the discard of a part of a cluster.
            let unit = if verb.starts_with("discard") { 64 << 10 } else { 512 };
            let [at, length] = [3 << 20, 400 << 10].map(|bytes| random.random_range(1..bytes / unit) * unit);
            let pattern = format!("write -q -P {}", random.random::<u8>());
            let command = format!("{} {at} {length}", if verb.is_empty() { &pattern } else { verb });
            run("qemu-io", &["-f", "raw", "-c", &command.replace("discard", "write -z"), text(&model)]);
            for command in [&command, "flush"] {
                let line = format!("qemu-io -d /machine/peripheral/virtio-disk1/virtio-backend \"{command}\"");
                host.virsh(&["qemu-monitor-command", "--hmp", "web", &line]);
            }
        }
    };
    for change in ["none", "snapshot", "kill", "move", "merge", "migrate", "pull", "revert", "no anchor", "none"] {
        scribble(host);
        match change {
            "snapshot" => _ = sdm("snapshot create data own"),
            "move" => _ = sdm(&format!("disk move data --to {DOMAIN_2}")),
            "merge" => _ = sdm("snapshot delete data own --yes"),
            "pull" => _ = ["snapshot create data top", "snapshot delete data top --yes"].map(sdm),
            "no anchor" => _ = sdm("replica set r --no-anchor"),
            "migrate" => {
                assert_eq!(host.migrate(&vm, rig.host(HOST_2), &[]).finish().code, 0);
                host = rig.host(HOST_2);
                rig.await_run_on(&vm, HOST_2);
            }
            "kill" | "revert" => {
                host.kill_qemu(&vm);
                rig.await_run_ended(&vm);
                if change == "revert" {
                    sdm("snapshot revert data empty --discard-newer --yes");
                    std::fs::write(&model, vec![0; 4 << 20]).unwrap();
                }
                host.start_vm(&vm);
                sdm("vm attach web data");
            }
            _ => {}
        }
        scribble(host);
        std::fs::copy(&model, rig.cluster.path(text_of(&sdm("replica sync r")["point"], "name"))).unwrap();
        for point in sdm("disk show r.data")["snapshots"].as_array().unwrap() {
            run("qemu-img", &["compare", text(&rig.cluster.path(text_of(point, "name"))), text_of(point, "path")]);
        }
    }
    rig.verify_writes(&vm);
}
