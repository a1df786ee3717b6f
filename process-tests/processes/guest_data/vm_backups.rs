//! `sdm vm backup`, `backups` and `restore` through the life of stopped VMs.

use super::Fixture;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;

impl Fixture {
    /// Defines a VM with the disks `NAME-root` and `NAME-data`, which start with this byte.
    pub(super) fn define_vm(&self, name: &str, byte: u8) {
        for disk in ["root", "data"] {
            self.done(&format!("disk create {name}-{disk} --domain fast --size 8M"));
            self.fill(&format!("{name}-{disk}"), byte);
        }
        self.define_with_disks(name, &[&format!("{name}-root"), &format!("{name}-data")]);
    }

    pub(super) fn define_with_disks(&self, name: &str, disks: &[&str]) {
        let element = |(disk, device)| format!("<disk><source sdm='{disk}'/><target dev='{device}'/></disk>");
        let devices: String = disks.iter().zip(["vda", "vdb"]).map(element).collect();
        let xml = format!(
            "<domain type='qemu'><name>{name}</name><memory unit='MiB'>32</memory><os><type>hvm</type></os>\
             <devices>{devices}</devices></domain>"
        );
        let file = self.cluster.path("vm.xml");
        std::fs::write(&file, xml).unwrap();
        self.done(&format!("vm define {}", text(&file)));
    }

    fn fill(&self, disk: &str, byte: u8) {
        self.guest(disk, &[&format!("write -P {byte} 0 1M")]);
    }

    #[track_caller]
    fn assert_vm(&self, name: &str, [root, data]: [u8; 2]) {
        self.assert_holds(&format!("{name}-root"), &format!("{root} 0 1M"));
        self.assert_holds(&format!("{name}-data"), &format!("{data} 0 1M"));
        let xml = self.for_people(&format!("vm xml {name}"));
        assert!(xml.contains(&format!("'{name}-root'")) && xml.contains(&format!("'{name}-data'")), "{xml}");
    }

    #[track_caller]
    fn for_people(&self, line: &str) -> String {
        let finished = self.sdm.run_for_people(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(finished.code, 0, "{finished:?}");
        finished.stdout
    }

    /// Waits until the VM has a replica.
    #[track_caller]
    fn backup_of(&self, vm: &str) -> Value {
        until("the VM has a backup", || {
            let backups = self.sdm.done(&["vm", "backups", vm]);
            backups["replicas"].get(0).cloned().ok_or(backups.to_string())
        })
    }

    #[track_caller]
    fn assert_no_warning_of_backups(&self) {
        let status = self.done("status");
        let all = ["checks", "notices"].into_iter().flat_map(|key| status[key].as_array().unwrap());
        let mut codes = all.map(|check| text_of(check, "code"));
        assert!(!codes.any(|code| code.starts_with("REPLICA") || code.starts_with("VM")), "{status}");
    }
}

#[test]
fn the_policy_backs_up_present_and_future_vms_and_leaves_other_replicas_alone() {
    let Some(fixture) = Fixture::start() else { return };
    for vm in ["web", "own", "scratch"] {
        fixture.define_vm(vm, 1);
    }
    fixture.done("replica create mine --vm own --to bulk --keep 2 --every 365d");
    fixture.refused("vm backup web").says(2, "USAGE", &["needs a domain"]);
    fixture.refused("vm backup --all --to bulk").says(2, "BAD_REPLICA", &["schedule"]);
    fixture.done("vm backup scratch --off");
    let notice = fixture.done("status")["notices"][0].clone();
    assert!(text_of(&notice, "message").ends_with(": own, web"), "{notice}");
    let (_, hint) = text_of(&notice, "hint").rsplit_once("sdm ").unwrap();
    fixture.done(&hint.replace("DOMAIN", "bulk"));
    fixture.done("disk create odd --domain fast --size 8M");
    fixture.define_with_disks("my büro", &["odd"]);
    assert_eq!(fixture.backup_of("my büro")["name"], "my-b-ro");
    assert_eq!(fixture.done("vm backup --all")["vms"], serde_json::json!(["my büro", "own", "web"]));
    fixture.assert_no_warning_of_backups();

    fixture.done("vm backup --all --keep 5");
    let keep = |vm| fixture.backup_of(vm)["settings"]["keep"].clone();
    assert_eq!([keep("web"), keep("own")], ["5", "2"]);
    fixture.done("vm backup web --keep 3");
    fixture.done("vm backup --all --keep 6");
    assert_eq!([keep("web"), keep("my büro")], ["3", "6"]);
    assert_eq!(fixture.done("vm backups scratch")["replicas"], serde_json::json!([]));
    for vm in ["web", "scratch"] {
        fixture.done(&format!("vm backup {vm} --on"));
        assert_eq!(keep(vm), "6");
    }

    fixture.done("vm backup --all --every 2s");
    until("the schedule has made a point", || {
        fixture.backup_of("scratch")["points"].get(0).map(drop).ok_or(String::new())
    });
    fixture.done("vm backup --all --off");
    for replica in items(&fixture.done("replica list")) {
        assert_eq!(replica["next_sync_in_ms"].is_null(), replica["name"] != "mine", "{replica}");
    }
}

#[test]
fn the_policy_backs_up_a_vm_whose_disks_have_a_replica_without_its_definition() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("replica create mine --disks web-root,web-data --to bulk --every 365d");
    fixture.done("vm backup --all --to bulk --at 02:00");
    assert_eq!(fixture.done("vm backup --all")["vms"], serde_json::json!(["web"]));
    fixture.done("vm restore web --as copy");
}

#[test]
fn an_illegal_disk_does_not_stop_the_backup_of_the_others_and_its_hint_restores_it() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    let leaf = fixture.volumes("web-data").pop().unwrap();
    fixture.done(&format!("volume set-illegal {} --reason test", text_of(&leaf, "id")));
    fixture.fill("web-root", 2);
    _ = fixture.sdm.run(&["vm", "backup", "web"]);
    assert_eq!(fixture.backup_of("web")["points"][1]["missing"], serde_json::json!(["web-data"]));

    let refused = fixture.refused("disk attach web-data --host host-1");
    let (_, restore) = text_of(&refused.error, "hint").split_once("by its backup: sdm ").unwrap();
    fixture.done(&format!("{} --yes", restore.split(';').next().unwrap()));
    fixture.assert_vm("web", [2, 1]);
}

#[test]
fn the_remedy_of_a_damaged_disk_names_the_point_from_before_the_finding() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.cluster.make_domain("vault");
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to vault");
    fixture.fill("web-data", 2);
    fixture.done("disk move web-data --to bulk");
    let damaged = text_of(&fixture.done("disk show web-data"), "id").to_owned();
    let leaf = fixture.leaf("web-data");
    run("qemu-io", &["-f", "qcow2", "-c", "write -P 9 0 4k", text(&leaf)]);
    assert_ne!(fixture.sdm.run(&["disk", "verify", "web-data"]).code, 0);
    // A write ends the checksum, so the sync copies the damage.
    _ = fixture.sdm.run(&["disk", "attach", "web-data", "--host", "host-1"]);
    fixture.done("disk detach web-data --host host-1");
    assert_eq!(fixture.sdm.run(&["vm", "backup", "web"]).code, 0);

    let check = await_check(&fixture.sdm, "VOLUME_DAMAGED", true);
    let (_, restore) = text_of(&check, "hint").split_once("by its backup: sdm ").unwrap();
    fixture.done(&format!("{restore} --yes"));
    fixture.assert_vm("web", [1, 1]);

    // The damaged disk is gone, but the newest point still has its data.
    fixture.done(&format!("disk delete {damaged} --yes"));
    await_check(&fixture.sdm, "VOLUME_DAMAGED", false);
    let points = fixture.backup_of("web")["points"].clone();
    assert_eq!(points[0]["damaged_sources"], serde_json::json!([]));
    assert_eq!(points[1]["damaged_sources"], serde_json::json!(["web-data"]));
    assert!(fixture.for_people("vm backups web").contains("copied from damaged web-data"));
    let copied = fixture.sdm.run_for_people(&["vm", "restore", "web", "--disk", "vdb", "--as", "last"]);
    assert!(copied.stderr.contains("may have the damage"), "{copied:?}");
    assert!(copied.stderr.contains(&format!("{}, which", text_of(&points[0], "name"))), "{copied:?}");
    assert!(fixture.for_people("replica promote web --dry-run").contains("may have the damage"));
    fixture.done("replica set web --keep 1");
    assert_eq!(fixture.backup_of("web")["points"][0]["expired"], false);
}

#[test]
fn a_disk_that_has_left_a_deleted_vm_can_be_included_again() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    fixture.done("vm detach web web-data --persistent");
    fixture.done("vm backup web");
    fixture.done("vm delete web --yes");
    fixture.done("replica set web --include web-data");
    fixture.fill("web-data", 2);
    _ = fixture.sdm.run(&["replica", "sync", "web"]);
    fixture.assert_holds("web.web-data", "2 0 1M");
}

#[test]
fn a_restored_vm_does_not_move_beside_its_backup() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    fixture.done("vm restore web --yes");
    assert_eq!(fixture.refused("disk move web-root --to bulk --keep-sharing").reason(), "BAD_REPLICA");
}

#[test]
fn a_clone_above_an_anchor_fails_no_backup() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk --every 365d");
    fixture.done("vm backup web");
    fixture.fill("web-root", 2);
    fixture.done("snapshot create web-root base");
    fixture.done("disk clone web-root app --snapshot base --linked");
    for byte in [3, 4] {
        fixture.fill("web-root", byte);
        fixture.done("vm backup web");
        fixture.assert_no_warning_of_backups();
    }
    fixture.assert_holds("app", "2 0 1M");
}

#[test]
fn a_single_backup_does_not_silently_keep_a_vm_out_of_the_policy() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    let set = fixture.sdm.run_for_people(&["vm", "backup", "--all", "--to", "bulk", "--at", "02:00"]);
    assert!(set.stderr.contains("sdm vm backup web --on"), "{set:?}");
    let check = await_check(&fixture.sdm, "VM_NOT_BACKED_UP", true);
    fixture.done(text_of(&check, "hint").split(';').next().unwrap().trim_start_matches("sdm "));
    await_check(&fixture.sdm, "VM_NOT_BACKED_UP", false);

    fixture.done("vm backup web --off");
    fixture.done("vm backup web --every 365d");
    assert_eq!(fixture.done("vm backup --all")["vms"], serde_json::json!(["web"]));
}

#[test]
fn a_pause_keeps_the_settings_and_a_new_vm_inherits_no_opt_out() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --off");
    fixture.done("vm delete web --yes");
    fixture.done("vm backup --all --to bulk --at 02:00 --keep 30");
    fixture.define_vm("web", 2);
    fixture.backup_of("web");
    for resume in ["--on", "--to bulk --at 03:00"] {
        fixture.done("vm backup --all --off");
        fixture.done(&format!("vm backup --all {resume}"));
        assert_eq!(fixture.backup_of("web")["settings"]["keep"], "30");
        fixture.done("vm backup web");
    }
    let shorter = fixture.sdm.run_for_people(&["vm", "backup", "--all", "--keep", "1"]);
    assert!(shorter.stderr.contains("delete 1 older point"), "{shorter:?}");

    fixture.done("vm backup web --exclude vdb");
    for line in ["vm backup web --on", "vm backups web"] {
        assert!(fixture.for_people(line).contains("sdm replica set web --include web-data"), "{line}");
    }
}

#[test]
fn the_policy_uses_its_domain_before_any_vm_does() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("vm backup --all --to bulk --at 02:00");
    let assert_blocked = |arguments: &[&str]| {
        let finished = fixture.sdm.run(arguments);
        assert!(finished.code != 0 && format!("{finished:?}").contains("sdm vm backup --all --to"), "{finished:?}");
    };
    assert_blocked(&["domain", "drain", "bulk", "--to", "fast"]);
    fixture.done("domain maintenance bulk");
    assert_blocked(&["domain", "detach", "bulk", "--yes"]);
    fixture.done("vm backup --all --to fast");
    fixture.done("domain detach bulk --yes");
}

#[test]
fn the_hints_for_a_deleted_vm_work() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    fixture.done("vm rename web shop");
    fixture.done("vm delete shop --keep web-data --yes");
    assert!(fixture.for_people("vm backups").contains("shop"));
    let refusal = fixture.refused("vm restore shop");
    assert!(refusal.says(4, "DISK_EXISTS", &["web-data"]).hint().contains("sdm disk rename web-data NAME"));
    fixture.done("disk rename web-data kept");
    fixture.done("vm restore shop");
    fixture.assert_vm("web", [1, 1]);

    fixture.done("vm backup web");
    fixture.done("vm delete web --yes");
    let directory = Path::new(text_of(&fixture.done("replica show web"), "directory")).join("web-root");
    std::fs::remove_dir_all(&directory).unwrap();
    _ = fixture.sdm.run(&["replica", "verify", "web"]);
    for command in text_of(&await_check(&fixture.sdm, "STABLE_NAME_MISSING", true), "hint").split(" && ") {
        fixture.done(command.trim_start_matches("sdm "));
    }
    await_check(&fixture.sdm, "STABLE_NAME_MISSING", false);
}

#[test]
fn a_restore_replaces_only_the_vm_and_the_disk_that_it_names() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.define_vm("other", 2);
    fixture.done("vm backup web --to bulk");
    fixture.done("disk rename web-data old-data");
    fixture.done("disk create web-data --domain fast --size 8M");
    fixture.done("vm attach web web-data --persistent");
    fixture.refused("vm restore web --disk web-data --yes").says(2, "USAGE", &["earlier disk"]);
    fixture.done("vm backup web");
    fixture.refused("vm restore web --disk web-data --yes").says(2, "USAGE", &["earlier disk"]);

    fixture.done("replica set web --vm other");
    fixture.refused("vm restore other --yes").says(4, "VM_EXISTS", &["another VM"]);
}

#[test]
fn a_disk_that_has_lost_its_files_is_restored_from_its_last_point() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    std::fs::remove_dir_all(text_of(&fixture.done("disk show web-data"), "path")).unwrap();
    fixture.fill("web-root", 2);
    _ = fixture.sdm.run(&["vm", "backup", "web"]);
    assert_eq!(fixture.backup_of("web")["points"][1]["missing"], serde_json::json!(["web-data"]));
    let hint = "sdm vm restore web --disk vdb --point ";
    assert!(text_of(&await_check(&fixture.sdm, "REPLICA_INCOMPLETE", true), "hint").contains(hint));
    assert!(fixture.sdm.run(&["disk", "verify", "web-data"]).stdout.contains(hint));
    assert!(text_of(&await_check(&fixture.sdm, "VOLUME_DAMAGED", true), "hint").contains(hint));
    fixture.done("vm restore web --disk vdb --yes");
    fixture.assert_vm("web", [2, 1]);
    fixture.done("vm backup web");
}

#[test]
fn the_remedies_of_an_illegal_disk_lead_to_its_snapshot_and_to_its_newest_backup() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.cluster.make_domain("far");
    fixture.done("replica create first --vm web --to bulk --keep 9");
    fixture.done("replica create second --vm web --to far --keep 9");
    let follow_remedy = |command: &str| {
        let volumes = fixture.done("disk show web-data")["volumes"].clone();
        let leaf = volumes.as_array().unwrap().last().unwrap();
        fixture.done(&format!("volume set-illegal {} --reason damaged", text_of(leaf, "id")));
        let refused = fixture.refused("disk resize web-data 16M");
        let hint = refused.hint();
        let remedy = &hint[hint.find(command).unwrap_or_else(|| panic!("{hint}"))..];
        fixture.done(&format!("{} --yes", remedy.split(';').next().unwrap()));
    };
    fixture.done("snapshot create web-data before");
    fixture.fill("web-data", 2);
    follow_remedy("snapshot revert");
    fixture.assert_vm("web", [1, 1]);

    fixture.done("replica sync first");
    fixture.fill("web-data", 3);
    fixture.done("replica sync second");
    fixture.fill("web-data", 4);
    follow_remedy("vm restore");
    fixture.assert_vm("web", [1, 3]);
}

#[test]
fn a_vm_that_the_policy_cannot_back_up_is_reported_until_the_hint_is_followed() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup --all --to fast --at 02:00 --keep 9");
    let check = await_check(&fixture.sdm, "VM_NOT_BACKED_UP", true);
    fixture.refused("vm backup web").says(2, "BAD_REPLICA", &["web-root"]);
    let hint = text_of(&check, "hint").split(';').next().unwrap().trim_start_matches("sdm ");
    fixture.done(&hint.replace("DOMAIN", "bulk"));
    await_check(&fixture.sdm, "VM_NOT_BACKED_UP", false);
    assert_eq!(fixture.backup_of("web")["settings"]["keep"], "9");
}

#[test]
fn a_vm_is_restored_over_itself_beside_itself_and_by_one_disk() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    let first = fixture.done("vm backup web --to bulk")["point"]["name"].as_str().unwrap().to_owned();
    fixture.fill("web-root", 2);
    fixture.fill("web-data", 2);
    fixture.done("vm backup web");
    fixture.done("vm rename web shop");
    fixture.done("vm rename shop web");

    fixture.done(&format!("vm restore web --point {first} --as old"));
    fixture.assert_vm("old", [1, 1]);
    fixture.done("vm backup old --off");
    fixture.done(&format!("vm restore web --point {first} --disk vdb --as single"));
    fixture.assert_holds("single", "1 0 1M");
    fixture.done("vm set web --memory 64M");
    fixture.done(&format!("vm restore web --point {first} --disk vdb --yes"));
    fixture.assert_vm("web", [2, 1]);
    assert!(!fixture.for_people("vm xml web").contains(">32<"), "one disk leaves the definition as it is");
    fixture.fill("web-root", 3);
    fixture.done("vm restore web --yes");
    fixture.assert_vm("web", [2, 2]);
    assert_eq!(fixture.done("vm show web")["backup"], "complete");
    fixture.assert_no_warning_of_backups();
    assert_eq!(fixture.done("vm backup web")["replica"], "web");
    assert_eq!(fixture.sdm.run(&["vm", "restore", "web", "--point", "", "--yes"]).code, 2);
}

#[test]
fn the_backup_of_a_deleted_vm_is_archived_and_brings_it_back() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("vm backup --all --to bulk --at 02:00");
    fixture.define_vm("web", 1);
    fixture.done("vm backup web");
    fixture.done("vm delete web --yes");
    let archive = fixture.done("replica show web");
    assert_eq!((text_of(&archive, "state"), &archive["next_sync_in_ms"]), ("archived", &Value::Null));
    fixture.assert_no_warning_of_backups();

    fixture.define_vm("web", 2);
    fixture.refused("vm restore web --yes").says(3, "POINT_NOT_FOUND", &["web"]);
    assert_eq!(fixture.done("vm backup web")["replica"], "web-2");
    assert_eq!(fixture.done("replica show web")["points"], archive["points"]);
    fixture.refused("vm restore web --from web --yes").says(4, "VM_EXISTS", &["earlier"]);
    fixture.done("vm restore web --from web --as first");
    fixture.assert_vm("first", [1, 1]);
    fixture.done("vm backup first --off");

    fixture.done("vm delete web --yes");
    fixture.done("vm restore web");
    fixture.assert_vm("web", [2, 2]);
    fixture.assert_no_warning_of_backups();
    fixture.done("vm backup web");
    let continued = fixture.backup_of("web");
    assert_eq!((text_of(&continued, "name"), continued["points"].as_array().unwrap().len()), ("web-2", 2));
}

/// Makes so many points that all earlier ones expire, and merges those. The syncs of a deleted VM may fail.
fn expire_points(fixture: &Fixture) {
    for _ in 0..2 {
        _ = fixture.sdm.run(&["replica", "sync", "web"]);
    }
    fixture.done("replica set web --keep 1 --prune --yes");
}

#[test]
fn the_backup_of_a_vm_that_is_restored_and_then_deleted_ignores_the_replaced_disks() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    fixture.fill("web-root", 66);
    fixture.done("vm restore web --yes");
    fixture.done("vm delete web --yes");
    assert_eq!(fixture.done("replica show web")["state"], "archived");
    expire_points(&fixture);
    fixture.done("vm restore web");
    fixture.assert_vm("web", [1, 1]);
    fixture.done("vm backup web");
    fixture.assert_no_warning_of_backups();
}

#[test]
fn the_last_point_of_a_vm_stays_although_its_deletion_has_kept_all_disks() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    fixture.done("vm delete web --keep web-root --keep web-data --yes");
    expire_points(&fixture);
    fixture.done("vm restore web --as copy");
    fixture.assert_vm("copy", [1, 1]);
}

#[test]
fn a_lost_disk_that_leaves_its_vm_keeps_its_last_point_until_it_is_excluded() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    std::fs::remove_dir_all(text_of(&fixture.done("disk show web-data"), "path")).unwrap();
    _ = fixture.sdm.run(&["disk", "verify", "web-data"]);
    fixture.done("vm detach web web-data --persistent");
    expire_points(&fixture);
    fixture.done("vm restore web --disk web-data --as saved");
    fixture.assert_holds("saved", "1 0 1M");

    let exclusion = "replica set web --exclude web-data";
    assert!(text_of(&await_check(&fixture.sdm, "REPLICA_INCOMPLETE", true), "hint").contains(exclusion));
    fixture.done(exclusion);
    expire_points(&fixture);
    assert_eq!(fixture.backup_of("web")["points"].as_array().unwrap().len(), 1);
}

#[test]
fn a_lost_disk_that_has_left_its_vm_is_not_synced_again_after_the_deletion_of_that_vm() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    fixture.done(&format!("volume set-illegal {} --reason lost", text_of(&fixture.volumes("web-data")[0], "id")));
    fixture.done("vm detach web web-data --persistent");
    expire_points(&fixture);
    fixture.done("vm delete web --yes");
    assert_eq!(fixture.done("replica show web")["state"], "archived");
}

#[test]
fn the_deletion_of_a_vm_without_a_point_promises_no_restore() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup --all --to bulk --at 02:00");
    fixture.backup_of("web");
    let planned = fixture.sdm.run_for_people(&["vm", "delete", "web", "--dry-run"]);
    let said = planned.stdout + &planned.stderr;
    assert!(said.contains("no sound backup of it") && said.contains("no sound point of the whole VM"), "{said}");
}

#[test]
fn the_backups_of_a_forgotten_domain_continue_in_the_new_domain_of_the_policy() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup --all --to bulk --at 02:00");
    fixture.done("vm backup web");
    fixture.cluster.make_domain("new");
    fixture.cluster.await_reach("new", &["host-1"]);
    std::fs::rename(fixture.cluster.path("bulk"), fixture.cluster.path("gone")).unwrap();
    until("the domain is forgotten", || {
        let forgotten = fixture.sdm.run(&["domain", "forget", "bulk", "--reason", "lost", "--confirm", "bulk"]);
        if forgotten.code == 0 { Ok(()) } else { Err(forgotten.stderr) }
    });
    fixture.done("vm backup --all --to new");
    assert_eq!(fixture.done("vm backup web")["replica"], "web");
    fixture.done("vm restore web --as copy");
    fixture.assert_vm("copy", [1, 1]);
}

#[test]
fn anchors_and_backup_disks_are_hidden_and_block_no_revert() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm snapshot web before");
    fixture.fill("web-root", 2);
    fixture.done("vm backup web --to bulk");
    for line in ["disk list", "snapshot list web-root", "vm snapshots web"] {
        assert!(!fixture.for_people(line).contains("web."), "{line}");
        assert!(fixture.for_people(&format!("{line} --all")).contains("web."), "{line}");
        assert!(fixture.done(line).to_string().contains("\"web."), "{line}");
    }
    fixture.done("vm revert web before --yes");
    fixture.done("vm backup web");
    fixture.done("vm restore web --as copy");
    fixture.assert_vm("copy", [1, 1]);

    fixture.done("vm snapshot web later");
    fixture.refused("vm revert web before --yes").says(5, "NEWER_SNAPSHOTS", &["a snapshot"]);
}
