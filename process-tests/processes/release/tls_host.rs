//! The host that `sdm init` of a release set up still works: its configuration, identities, history and catalog.

use super::answers::Comparison;
use super::answers::replay;
use super::fixture::Fixture;
use super::fixture::root;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::json;
use std::sync::Mutex;
use std::sync::PoisonError;

const ARCHIVE: &str = "host.tar.gz";

/// The certificates of all releases name the same address, on which only one member can listen.
static ADDRESS: Mutex<()> = Mutex::new(());

fn the_host_starts_with_its_identities_history_settings_and_run(release: &str) {
    let _address = ADDRESS.lock().unwrap_or_else(PoisonError::into_inner);
    let fixture = Fixture::unpack_archive(release, ARCHIVE);
    let configuration = format!("{}/host/sdm.toml", root(release));
    let mut serve = program();
    serve.args(["serve", "--config", &configuration, "--only", "member", "--set", "member.http_listen="]);
    let member = start_process(serve, &fixture.cluster.path("logs/kvm1.log"));
    let with_identity = |directory: &str| Sdm {
        endpoints: vec!["127.1.0.3:7400".to_owned()],
        tls: Some(fixture.cluster.path(directory)),
        ..Sdm::default()
    };
    let sdm = with_identity("eve");
    until("the feature level is raised", || {
        let status = sdm.run(&["status"]);
        let status = if status.code == 0 { status.result() } else { return Err(status.stderr + &member.output()) };
        let raised = status["feature_level"] == status["members"][0]["feature_level_max"];
        if raised { Ok(()) } else { Err(status.to_string()) }
    });
    replay(release, &sdm, "host", Comparison::RecordedObjects);
    assert!(!member.output().contains("damaged"), "{}", member.output());

    with_identity("ann").done(&["disk", "label", "db", "tier=1"]);
    assert_eq!(with_identity("bob").refused(&["disk", "list"]).reason(), "CERTIFICATE_REVOKED");
    assert_eq!(names(&list(&sdm, "vm")), ["web-vm"]);
    assert_eq!(sdm.refused(&["disk", "delete", "web"]).code, 5);
    assert_eq!(sdm.done(&["domain", "show", "leased"])["sanlock"]["io_timeout_s"], 1);
}

fn the_detached_domain_keeps_its_labels(release: &str) {
    let fixture = Fixture::unpack_archive(release, ARCHIVE);
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    let mut entries = std::fs::read_dir(fixture.cluster.path("detached")).expect("the directory is recorded");
    let domain = entries.next().expect("it holds a domain").expect("the entry is readable").path();
    sdm.done(&["domain", "attach", text(&domain), "--local"]);
    let disks = items(&sdm.done(&["disk", "list"]));
    assert_eq!((text_of(&disks[0], "name"), &disks[0]["labels"]), ("archive", &json!({"env": "prod"})));
}

// Release 0.1 has no `sdm init`.
for_each_release!(
    [of_0_2: RELEASE_0_2, of_0_3: RELEASE_0_3, of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    the_host_starts_with_its_identities_history_settings_and_run,
    the_detached_domain_keeps_its_labels
);
