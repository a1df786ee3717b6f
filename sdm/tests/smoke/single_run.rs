//! A disk and a VM are used on one host at a time, and on another only after that host is fenced.

use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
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

#[test]
fn a_stored_vm_starts_on_a_second_host_only_after_it_has_stopped() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    rig.sdm.done(&["vm", "define", &vm.xml_file()]);
    rig.host(HOST_1).sdm.done(&["vm", "start", "web"]);
    vm.await_writes(2);
    rig.host(HOST_2).sdm.refused(&["vm", "start", "web"]).says(5, "VM_RUNNING", &[HOST_1]);

    rig.sdm.done(&["vm", "stop", "web", "--force"]);
    rig.host(HOST_2).sdm.done(&["vm", "start", "web"]);
    rig.await_run_on(&vm, HOST_2);
}
