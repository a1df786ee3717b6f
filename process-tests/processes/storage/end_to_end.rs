//! Imports, moves and exports real images while the leader or a worker is killed, and verifies that their content is
//! unchanged.

use crate::images::Form;
use crate::images::Images;
use crate::images::TOOLS;
use crate::images::check_export;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Held;
use sdm_test_cluster::Place;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::hold_move;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;
use std::sync::OnceLock;

fn images() -> &'static Images {
    static IMAGES: OnceLock<Images> = OnceLock::new();
    IMAGES.get_or_init(Images::make)
}

/// An imported disk and its original location.
struct Imported {
    form: &'static Form,
    dir: PathBuf,
}

fn import_all(sdm: &Sdm, domain: &str) -> Vec<Imported> {
    let import = |form: &'static Form| {
        let Form { name, format, file } = form;
        let made = sdm.done(&["disk", "import", text(file), "--name", name, "--domain", domain, "--format", format]);
        let mut hash = blake3::Hasher::new();
        hash.update_reader(std::fs::File::open(file).expect("the image is there")).expect("it is read");
        let hash = hash.finalize().to_hex();
        assert_eq!(made["transaction"]["outcome"]["blake3"], hash.as_str(), "{name}");
        assert_eq!(made["disk"]["volumes"][0]["blake3"], hash.as_str(), "{name}");
        let dir = PathBuf::from(text_of(&made["disk"], "path"));
        assert!(dir.is_dir(), "{name}: {}", dir.display());
        Imported { form, dir }
    };
    images().forms.iter().map(import).collect()
}

/// Exports every disk and compares it with what was imported.
fn export_all(cluster: &Cluster, sdm: &Sdm, imported: &[Imported]) {
    let work = cluster.scratch().dir("exported");
    for Imported { form, .. } in imported {
        let file = work.join(form.name);
        let exported = sdm.done(&["disk", "export", form.name, text(&file)]);
        assert_eq!(exported["transaction"]["phase"], "committed", "{exported}");
        check_export(form, &file, &work);
        std::fs::remove_file(&file).expect("it was just made");
    }
}

/// Collects garbage and checks that the disks exist only at their new location.
fn collect_and_look(sdm: &Sdm, imported: &[Imported], from: &Path, to: &Path) {
    sdm.done(&["gc", "run"]);
    assert_eq!(list(sdm, "gc"), Vec::<Value>::new());
    nothing_is_open(sdm);
    for Imported { form, dir } in imported {
        assert!(!dir.exists(), "{}: its old directory is there: {}", form.name, dir.display());
    }
    assert_eq!(ovirt::read_domain(from).len(), 0);
    assert_eq!(ovirt::read_domain(to).len(), imported.len());
    ovirt::nothing_is_left_over(from);
    ovirt::nothing_is_left_over(to);
}

#[track_caller]
fn assert_mentions(history_lines: &[String], part: &str) {
    assert!(history_lines.iter().any(|line| line.contains(part)), "no mention of {part:?} in {history_lines:#?}");
}

#[test]
fn disks_move_from_worker_to_worker_while_the_leader_is_killed() {
    if !ready("disks_move_from_worker_to_worker_while_the_leader_is_killed", TOOLS) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::two_hosts().members(3));
    let (from, to) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let imported = import_all(&cluster.sdm(), "share-1");
    assert_eq!(ovirt::read_domain(&from).len(), imported.len());

    let leader = cluster.leader();
    let mut members = cluster.member_names();
    // The waiting commands connect to the leader, which will be killed.
    members.sort_by_key(|name| *name != leader);
    let sdm = cluster.sdm_at(&members.iter().map(String::as_str).collect::<Vec<_>>());
    let place = Place { domain: "share-2", dir: &to };
    let hold = |disk: &Imported| hold_move(&cluster, &sdm, "host-2", disk.form.name, "share-1", place);
    let held: Vec<(String, Held)> = imported.iter().map(hold).collect();
    assert_eq!(list(&sdm, "lock").len(), imported.len());
    cluster.kill(&leader);
    let successor = cluster.leader_other_than(&leader);
    for (id, _) in &held {
        assert_eq!(txn_history(&sdm, id).0["phase"], "running", "it was not in its middle when the leader died");
    }
    let ids: Vec<String> = held.iter().map(|(id, _)| id.clone()).collect();
    let commands: Vec<_> = held.into_iter().map(|(_, held)| held.resume()).collect();
    for command in commands {
        let moved = command.finish().result();
        assert_eq!(moved["disk"]["domain"], "share-2", "{moved}");
    }

    for id in &ids {
        let (txn, history_lines) = txn_history(&sdm, id);
        assert_eq!(txn["phase"], "committed", "{txn}");
        assert_mentions(&history_lines, "assigned to worker host-2, which pulls from worker host-1");
        assert!(
            !history_lines.iter().any(|line| line.contains("attempt 2")),
            "the leader's death cost an attempt: {history_lines:#?}"
        );
    }
    let collector = members.iter().find(|name| **name != leader && **name != successor).expect("a third member");
    collect_and_look(&cluster.sdm_at(&[collector]), &imported, &from, &to);
    export_all(&cluster, &sdm, &imported);
    cluster.start_node(&leader);
    cluster.await_members(3);
}

#[test]
fn move_continues_on_another_worker_when_the_first_is_killed() {
    if !ready("move_continues_on_another_worker_when_the_first_is_killed", TOOLS) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::standard());
    let (from, to) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let sdm = cluster.sdm();
    let imported = import_all(&sdm, "share-1");
    let place = Place { domain: "share-2", dir: &to };
    let hold = |disk: &Imported| hold_move(&cluster, &sdm, "host-1", disk.form.name, "share-1", place);
    let held: Vec<(String, Held)> = imported.iter().map(hold).collect();
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    for domain in ["share-1", "share-2"] {
        cluster.await_reach(domain, &["host-2"]);
    }
    for (id, _) in &held {
        assert_eq!(txn_history(&sdm, id).0["phase"], "running", "it was not in its middle when its worker died");
    }
    cluster.kill("host-1");
    for (id, held) in held {
        let moved = held.command.finish().result();
        assert_eq!(moved["disk"]["domain"], "share-2", "{moved}");
        let (txn, history_lines) = txn_history(&sdm, &id);
        assert_eq!(txn["phase"], "committed", "{txn}");
        assert_mentions(&history_lines, "assigned to worker host-1");
        assert_mentions(&history_lines, "worker host-1 is lost");
        assert_mentions(&history_lines, "assigned to worker host-2");
    }
    cluster.await_worker_state("host-1", "lost");
    collect_and_look(&sdm, &imported, &from, &to);
    cluster.start_node("host-1");
    cluster.await_worker("host-1");
    export_all(&cluster, &sdm, &imported);
    nothing_is_open(&sdm);
}
