//! Replicas of a running VM.

use super::rig::DOMAIN_2;
use super::rig::HOST_1;
use super::rig::Layout;
use super::rig::Rig;
use crate::cluster::names;
use crate::cluster::text_of;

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
fn the_sources_may_be_in_a_block_domain() {
    sync_under_a_guest(Layout::block());
}
