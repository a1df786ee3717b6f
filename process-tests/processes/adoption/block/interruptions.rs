//! The I/O process dies at its Nth fsync. `SDM_KILLS=all` tries each N.

use super::assert_same_data;
use super::read_detached;
use super::write_blocks;
use crate::adoption::Fixture;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::keys_of;
use sdm_test_cluster::ovirt_domain::name_of;
use sdm_test_cluster::volume_group::GIB;
use sdm_test_cluster::volume_group::VolumeGroup;
use std::path::PathBuf;

fn sync_numbers(first: u32) -> impl Iterator<Item = u32> {
    if std::env::var("SDM_KILLS").is_ok_and(|mode| mode == "all") {
        (1..100).step_by(1)
    } else {
        (first..100).step_by(6)
    }
}

/// A group with a template and its clone `vm`, and the clone's leaf.
fn group_with_clone(fixture: &Fixture, number: u32) -> (VolumeGroup, PathBuf) {
    let group = fixture.volume_group(number, &format!("d{number}"), &[6 * GIB, GIB]);
    let template = group.files.qcow2(20, &alias("base"), "compat=1.1");
    write_blocks(&template, 1);
    let leaf = group.files.clone_of(&template, number + 1, "vm");
    write_blocks(&leaf, 2);
    group.add(&leaf, &[(1, 2)]);
    group.add(&template, &[]);
    group.store(&[&template, &leaf]);
    (group, leaf)
}

/// The cluster has the template's ids already, so the attach replaces them on the LUNs.
#[test]
#[ignore = "slow; .ci/long runs it"]
fn aborted_attach_restores_the_volume_group() {
    let Some(mut fixture) = Fixture::start_with_lvm() else { return };
    let (other, _) = group_with_clone(&fixture, 100);
    fixture.attach_group(&other);
    let (group, leaf) = group_with_clone(&fixture, 200);
    let read = || {
        let files = group.extract();
        assert_same_data(&leaf, &files[name_of(&leaf)]);
        let slots: Vec<_> = files.values().map(|file| keys_of(&file.with_extension("meta"))).collect();
        (group.keys(), group.volumes(), slots)
    };
    let before = read();
    for call in sync_numbers(5) {
        let (txn, _) = fixture.crash_at_sync(call, &group.attach_line(""));
        fixture.abort(&txn);
        fixture.restart_worker("");
        if fixture.is_committed(&txn) {
            assert!(call > 5, "no attach was aborted");
            break;
        }
        group.lvm(&format!("vgck {}", group.name));
        assert_eq!(read(), before, "fsync {call}");
        assert_eq!(list(&fixture.sdm, "domain").len(), 1);
        nothing_is_open(&fixture.sdm);
    }
    fixture.assert_consistent("d200");
    fixture.assert_holds(name_of(leaf.parent().expect("an image")), &leaf);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn attach_and_detach_continue_after_a_crash() {
    let Some(mut fixture) = Fixture::start_with_lvm() else { return };
    let (group, leaf) = group_with_clone(&fixture, 100);
    for call in sync_numbers(2) {
        let mut finish = |line: &str| {
            let (txn, has_crashed) = fixture.crash_at_sync(call, line);
            fixture.restart_worker("");
            assert!(fixture.is_committed(&txn), "{line}, fsync {call}");
            if line.contains("attach") {
                fixture.assert_consistent("d100");
                fixture.done("domain maintenance d100");
            }
            has_crashed
        };
        let crashes = [finish(&group.attach_line("")), finish("domain detach d100 --yes")];
        assert_same_data(&leaf, &read_detached(&group)[name_of(&leaf)]);
        if crashes == [false; 2] {
            break;
        }
    }
}
