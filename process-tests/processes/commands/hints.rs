//! Follows the hints of refusals and results as an operator would, and checks that they work.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

/// A directory name that a shell would split and expand.
const ODD_NAME: &str = "it's my $HOME *";

/// The arguments of the command in `hint` that starts with `start`, as a shell reads them.
#[track_caller]
fn arguments(hint: &str, start: &str) -> Vec<String> {
    let from = hint.find(start).unwrap_or_else(|| panic!("no {start:?} in {hint:?}"));
    let command = hint[from..].split([';', ',', '`', '\n']).next().unwrap();
    run("sh", &["-c", &format!("printf '%s\\n' {command}")]).lines().skip(1).map(str::to_owned).collect()
}

#[track_caller]
pub fn follow(sdm: &Sdm, hint: &str, start: &str) -> Value {
    sdm.done(&arguments(hint, start).iter().map(String::as_str).collect::<Vec<_>>())
}

fn create(sdm: &Sdm, disk: &str, domain: &str) {
    sdm.done(&["disk", "create", disk, "--domain", domain, "--size", "1M"]);
}

fn lock_on(sdm: &Sdm, name: &str) -> String {
    until("the lock is held", || {
        let locks = list(sdm, "lock");
        let lock = locks.iter().find(|lock| lock["names"].to_string().contains(name));
        lock.map(|lock| text_of(lock, "id").to_owned()).ok_or(format!("{locks:?}"))
    })
}

#[test]
fn member_add_leads_to_a_replacement() {
    let mut cluster = Cluster::start(&Topology::three_members().hosts(&[]).secret());
    cluster.add_learner("node-l");
    let sdm = cluster.sdm();
    assert!(text_of(&sdm.done(&["member", "add", "node-v"]), "hint").contains("to replace a member, add --learner"));
    let add = ["member", "add", "node-l", "--address", cluster.address_of("node-l"), "--learner"];
    let hint = text_of(&sdm.done(&add), "hint")
        .replace("DIR", text(&cluster.path("node-l")))
        .replace("FILE", text(&cluster.path("secret")))
        .replace("OLD", "node-c");
    let mut command = program();
    command.args(arguments(&hint, "sdm coordinator")).arg("--die-with-parent");
    let learner = start_process(command, &cluster.path("node-l.log"));
    until("it has joined", || {
        let has_joined = list(&sdm, "member").iter().any(|member| member["role"] == "learner");
        if has_joined { Ok(()) } else { Err(learner.output()) }
    });
    let replaced = follow(&sdm, &hint, "sdm member replace");
    assert_eq!(replaced["voters"], serde_json::json!(["node-a", "node-b", "node-l"]));
}

#[test]
fn a_disk_of_a_lost_host_is_attached_elsewhere_and_the_worker_is_removed() {
    let mut cluster = Cluster::start(&Topology::standard().hosts(&[("host-1", &[]), ("host-2", &[])]));
    cluster.make_domain("share-1");
    cluster.await_reach("share-1", &["host-1", "host-2"]);
    let sdm = cluster.sdm();
    for disk in ["web", "db"] {
        create(&sdm, disk, "share-1");
        sdm.done(&["disk", "attach", disk, "--host", "host-1", "--durable"]);
    }
    cluster.kill("host-1");
    cluster.await_worker_state("host-1", "lost");
    let attach = ["disk", "attach", "web", "--host", "host-2", "--durable"];
    let refused = sdm.refused(&attach);
    follow(&sdm, refused.hint(), "sdm worker confirm-down");
    follow(&sdm, refused.hint(), "sdm disk detach");
    sdm.done(&attach);

    let status_hint = || {
        let status = sdm.done(&["status"]);
        let lost = status["checks"].as_array().unwrap().iter().find(|check| check["code"] == "WORKER_LOST");
        lost.map(|check| text_of(check, "hint").to_owned())
    };
    follow(&sdm, &status_hint().unwrap(), "sdm disk detach db");
    assert_eq!(sdm.done(&["explain", "host-1"])["ways_out"][0]["command"], "sdm worker remove host-1");
    follow(&sdm, &(status_hint().unwrap() + " --yes"), "sdm worker remove");
    assert_eq!(status_hint(), None);
}

#[test]
fn lock_release_suggests_a_break_only_if_it_is_allowed() {
    let cluster = Shared::cluster();
    cluster.make_domain("locked");
    let sdm = cluster.sdm();
    create(&sdm, "locked-disk", "locked");
    let _holders =
        ["user/own", "disk/locked-disk"].map(|name| sdm.start(&["lock", "acquire", name, "--", "sleep", "3600"]));
    follow(&sdm, sdm.refused(&["lock", "release", &lock_on(&sdm, "user/own")]).hint(), "sdm lock break");
    let refused = sdm.refused(&["lock", "release", &lock_on(&sdm, "disk/locked-disk")]);
    assert!(!refused.hint().contains("lock break"), "{refused:?}");
    follow(&sdm, refused.hint(), "sdm lock explain");
}

#[test]
fn countdowns_move_while_the_log_is_idle() {
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    create(&sdm, "web", "share-1");
    let _holder = sdm.start(&["lock", "acquire", "disk/web", "--", "sleep", "3600"]);
    lock_on(&sdm, "disk/web");
    let waiting = sdm.done(&["disk", "resize", "web", "2M", "--no-wait"]);
    let id = text_of(&waiting["transaction"], "id");
    for command in [&["explain", id][..], &["txn", "show", id]] {
        let mut seen = std::collections::BTreeMap::new();
        until("two countdowns at one revision", || {
            let before = sdm.done(&["status"])["revision"].as_u64();
            let shown = sdm.run_for_people(command).stdout;
            let left = shown.split("times out in ").nth(1).expect(&shown).split(' ').next().unwrap().to_owned();
            let is_idle = sdm.done(&["status"])["revision"].as_u64() == before;
            if is_idle && *seen.entry(before).or_insert(left.clone()) != left { Ok(()) } else { Err(shown) }
        });
    }
}

#[test]
fn a_domain_with_trash_and_an_odd_path_is_detached_and_attached_again() {
    let cluster = Shared::cluster();
    let (sdm, path) = (cluster.sdm(), cluster.scratch().dir(ODD_NAME));
    cluster.make_domain_at("odd", &path);
    let detach = ["domain", "detach", "odd", "--yes"];
    let blocked_by_trash = || {
        sdm.done(&["disk", "delete", "odd-disk"]);
        sdm.done(&["domain", "maintenance", "odd"]);
        sdm.refused(&detach).blockers().join("\n")
    };
    sdm.done(&["domain", "set", "odd", "--retention", "1d"]);
    create(&sdm, "odd-disk", "odd");
    let blockers = blocked_by_trash();
    follow(&sdm, &blockers, "sdm domain activate");
    follow(&sdm, &blockers, "sdm gc trash restore");
    let blockers = blocked_by_trash();
    sdm.done(&["gc", "trash", "purge", &arguments(&blockers, "sdm gc trash purge")[3], "--no-wait"]);
    let detached = until("the domain is detached", || {
        let ended = sdm.run(&detach);
        assert!(!ended.stderr.contains("sdm gc trash"), "{ended:?}");
        if ended.code == 0 { Ok(ended.result()) } else { Err(ended.stderr) }
    });
    follow(&sdm, text_of(&detached, "hint"), "sdm domain attach");

    let detach_again = || {
        sdm.done(&["domain", "maintenance", "odd"]);
        sdm.done(&detach);
    };
    detach_again();
    let refused = sdm.refused(&["domain", "create", "other", "--path", text(&path), "--local"]);
    follow(&sdm, refused.says(4, "DOMAIN_PATH_IN_USE", &["detached"]).hint(), "sdm domain attach");
    detach_again();
    let attach = ["domain", "attach", text(&path)];
    sdm.refused(&[&attach[..], &["--dry-run"]].concat()).says(5, "NOT_A_MOUNT_POINT", &[]);
    assert_eq!(sdm.done(&[&attach[..], &["--local"]].concat())["domain"]["name"], "odd");
    sdm.refused(&attach).says(4, "DOMAIN_EXISTS", &["odd"]);
    let empty = cluster.scratch().dir("no-domain");
    sdm.refused(&["domain", "attach", text(&empty), "--local"]).says(2, "BAD_PATH", &["0 domains"]);
}

#[test]
fn a_restore_quotes_its_directory() {
    let cluster = Shared::cluster();
    let (sdm, file, dir) = (cluster.sdm(), cluster.path("backup"), cluster.path(&format!("{ODD_NAME} restored")));
    sdm.done(&["backup", "create", text(&file)]);
    let restored = sdm.run_for_people(&["backup", "restore", text(&file), "--data-dir", text(&dir)]);
    assert_eq!(arguments(&restored.stdout, "sdm coordinator")[1..3], ["--data-dir", text(&dir)]);
}

#[test]
fn a_vmdk_that_was_declared_qcow2_is_imported_without_the_format() {
    if !ready("a_vmdk_that_was_declared_qcow2_is_imported_without_the_format", &[Need::Tool("qemu-img")]) {
        return;
    }
    let cluster = Shared::cluster();
    cluster.make_domain("foreign");
    let (sdm, file) = (cluster.sdm(), cluster.path("foreign.vmdk"));
    run("qemu-img", &["create", "-f", "vmdk", text(&file), "8M"]);
    let import = ["disk", "import", text(&file), "--name", "foreign", "--domain", "foreign"];
    let refused = sdm.refused(&[&import[..], &["--format", "qcow2"]].concat());
    assert!(refused.hint().contains("without --format"), "{refused:?}");
    assert_eq!(sdm.done(&import)["disk"]["virtual_size"], 8 << 20);
}

#[test]
fn a_chain_is_exported_in_the_format_of_its_file_name() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    cluster.make_domain("d1");
    create(&sdm, "web", "d1");
    sdm.done(&["snapshot", "create", "web", "first"]);
    let file = cluster.scratch().dir(ODD_NAME).join("w.qcow2");
    let refused = sdm.refused(&["disk", "export", "web", text(&file)]);
    assert_eq!(follow(&sdm, refused.hint(), "sdm disk export")["format"], "qcow2");
    assert!(std::fs::read(file).unwrap().starts_with(b"QFI"));
}

#[test]
fn a_deletion_is_found_with_its_reason_by_name_and_by_an_abbreviated_id() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    cluster.make_domain("d1");
    create(&sdm, "web", "d1");
    let id = "93ce6669-1111-4222-8333-444444444444";
    sdm.done(&["domain", "set", "d1", "--retention", "1h"]);
    sdm.done(&["disk", "delete", "web", "--yes", "--reason", "ticket 4711", "--request-id", id]);
    for command in [&["explain", "web"][..], &["events", "--object", "disk/web"], &["explain", "txn/93ce6669…"]] {
        let shown = sdm.run_for_people(command);
        assert!(shown.stdout.contains("ticket 4711"), "{command:?}: {shown:?}");
    }
    for prefix in ["93ce6669", "txn/93CE6669-11"] {
        assert_eq!(sdm.done(&["txn", "show", prefix])["id"], id);
    }
    sdm.refused(&["txn", "show", "93ce6668"]).says(3, "TXN_NOT_FOUND", &["93ce6668"]);

    sdm.done(&["domain", "set", "d1", "--retention", "0s"]);
    create(&sdm, "db", "d1");
    sdm.done(&["disk", "delete", "db", "--yes"]);
    let history = follow(&sdm, sdm.refused(&["explain", "db"]).hint(), "sdm txn list").to_string();
    assert!(history.contains("delete disk db") && !history.contains(id), "{history}");

    sdm.done(&["disk", "create", "other", "--size", "1M", "--request-id", &id.replace("1111", "2222")]);
    sdm.refused(&["txn", "show", "93ce6669"]).says(2, "AMBIGUOUS", &["2 transactions"]);
}
