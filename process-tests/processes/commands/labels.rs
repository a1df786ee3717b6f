//! Disk labels: setting them, filtering by them, and what other operations do with them.

use crate::membership::backup::restore;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;

#[track_caller]
fn done(sdm: &Sdm, line: &str) -> Value {
    sdm.done(&split_arguments(line))
}

#[track_caller]
fn labels(sdm: &Sdm, disk: &str) -> Value {
    sdm.done(&["disk", "show", disk])["labels"].clone()
}

#[test]
fn commands_set_labels_and_lists_filter_by_them() {
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("d");
    let (sdm, file) = (cluster.sdm(), cluster.path("image.raw"));
    std::fs::write(&file, [7; 4096]).unwrap();
    done(&sdm, "disk create a --domain d --size 1M --label env=prod,team=shop --label empty=");
    done(&sdm, &format!("disk import {} --name b --domain d --format raw --label env=test", text(&file)));
    done(&sdm, "disk copy a copy --label from=copy");
    done(&sdm, "disk clone a full --full --label from=full");
    done(&sdm, "disk clone a linked --linked --label from=linked");
    done(&sdm, "template make a base --label from=base");
    done(&sdm, "disk clone base plain");
    assert_eq!(labels(&sdm, "a"), json!({"env": "prod", "team": "shop", "empty": ""}));
    assert_eq!(labels(&sdm, "plain"), json!({}));
    for disk in ["copy", "full", "linked", "base"] {
        assert_eq!(labels(&sdm, disk), json!({"from": disk}));
    }

    let changed = sdm.done(&["disk", "label", "a", "team=Web shop, tier = 1", "empty-", "absent-"]);
    assert_eq!(changed["disk"]["labels"], json!({"env": "prod", "team": "Web shop", "tier": "1"}));
    assert!(sdm.run_for_people(&split_arguments("disk show a")).stdout.contains("env=prod,team=Web shop,tier=1\n"));
    done(&sdm, "disk label a env- --dry-run");
    for (list, expected) in [
        ("disk list --label env=prod", "a"),
        ("disk list --label env --domain d", "a b"),
        ("disk list --label env --label env!=prod", "b"),
        ("disk list -l !from,env!=test", "a plain"),
        ("disk list --label env=none", ""),
        ("template list --label from", "base"),
        ("template list --label from=copy", ""),
    ] {
        assert_eq!(names(&items(&done(&sdm, list))).join(" "), expected, "{list}");
    }

    for (line, mention) in [
        ("disk label a env", "no value"),
        ("disk label a env=1 env=2", "two values"),
        ("disk label a env=1 env-", "both"),
        ("disk label a a$b=1", "a$b"),
        ("disk create x --domain d --size 1M --label env-", "no value"),
        ("disk list --label=", "key"),
    ] {
        sdm.refused(&split_arguments(line)).says(2, "BAD_DISK_LABEL", &[mention]);
    }

    let create = format!("disk create once --domain d --size 1M --request-id {}", request_id(&sdm));
    let first = done(&sdm, &format!("{create} --label a=1,b=2"));
    assert_eq!(done(&sdm, &format!("{create} --label b=2,a=1"))["disk"]["id"], first["disk"]["id"]);
    sdm.refused(&split_arguments(&format!("{create} --label a=2"))).says(4, "REQUEST_ID_REUSED", &[]);
}

#[test]
fn a_disk_keeps_its_labels_through_changes_the_trash_a_detach_and_a_backup() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("from");
    let (directory, backup) = (cluster.make_domain("to"), cluster.path("state.backup"));
    let sdm = cluster.sdm();
    for line in [
        "disk create a --domain from --size 1M --label env=prod",
        "disk move a --to to",
        "disk convert a --format qcow2",
        "snapshot create a s",
        "snapshot revert a s",
        "disk describe a text",
        "domain set to --retention 1h",
        "disk delete a",
    ] {
        done(&sdm, line);
    }
    assert_eq!(items(&done(&sdm, "gc trash list --label env=prod"))[0]["labels"], json!({"env": "prod"}));
    assert!(items(&done(&sdm, "gc trash list --label env=test")).is_empty());
    for line in ["gc trash restore a", "gc run", "domain maintenance to"] {
        done(&sdm, line);
    }
    until("the domain is detached", || {
        // The detach is refused while the metadata of the restored disk is being rewritten.
        let detach = sdm.run(&split_arguments("domain detach to --yes"));
        if detach.code == 0 { Ok(()) } else { Err(detach.stderr) }
    });
    done(&sdm, &format!("domain attach {} --local", text(&directory)));
    done(&sdm, &format!("backup create {}", text(&backup)));
    cluster.kill_members();
    restore(&mut cluster, text(&backup), "node-r");
    assert_eq!(labels(&cluster.sdm_at(&["node-r"]), "a"), json!({"env": "prod"}));
}
