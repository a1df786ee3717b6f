//! A disk is used on one host at a time, and on another only after that host is fenced.

use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;

#[test]
fn a_lost_host_keeps_its_disk_until_it_is_confirmed_down() {
    let mut site = Site::start(&Topology::standard().hosts(&[("host-1", &[]), ("host-2", &[])]));
    site.cluster.await_reach("fast", &["host-1", "host-2"]);
    site.import("web");
    site.done("disk attach web --host host-1");

    site.cluster.kill("host-1");
    site.cluster.await_worker_state("host-1", "lost");
    site.run("disk attach web --host host-2").refusal().says(5, "ATTACHED", &["host-1"]);

    let worker = site.done("worker show host-1");
    site.done(&format!("worker confirm-down host-1 --session {} --reason off", text_of(&worker, "session_id")));
    site.done("disk detach web --stopped --reason off");
    site.done("disk attach web --host host-2");
}
