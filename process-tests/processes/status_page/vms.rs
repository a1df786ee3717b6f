//! Tests what the status and its pages say about VMs.

use super::attributes;
use super::await_page;
use crate::commands::hints::follow;
use crate::workers::worker_hosts::await_check;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;

fn rows(cluster: &Cluster, path: &str) -> usize {
    attributes(&cluster.get("node-a", path), "<tr data-key=\"").len()
}

#[test]
fn the_list_has_sizes_backups_and_a_filter_and_a_vm_shows_its_replicas() {
    let cluster = Cluster::start(&Topology::standard().http());
    cluster.make_domain("nfs1");
    cluster.make_domain("vault");
    let sdm = cluster.sdm();
    for (name, disks) in [("web", 5), ("db", 1)] {
        let mut devices = vec![format!("<disk type='file'><source file='/srv/{name}'/><target dev='vdz'/></disk>")];
        for number in 1..=disks {
            let disk = format!("{name}-{number}");
            sdm.done(&["disk", "create", &disk, "--domain", "nfs1", "--size", "1MiB"]);
            devices.push(format!("<disk><source sdm='{disk}'/></disk>"));
        }
        let xml = format!(
            "<domain type='kvm'><name>{name}</name><memory unit='GiB'>6</memory><vcpu>4</vcpu>\
             <os><type>hvm</type></os><devices>{}</devices></domain>",
            devices.concat()
        );
        let file = cluster.scratch().join("vm.xml");
        std::fs::write(&file, xml).unwrap();
        sdm.done(&["vm", "define", text(&file)]);
    }
    let page = await_page(&cluster, "/vms?text=WE", "1 of 2");
    for wanted in ["CPUs\">4<", "Memory\">6.0 GiB<", "Backup\">none<", "web-3</a> and 2 more"] {
        assert!(page.contains(wanted), "{wanted}: {page}");
    }
    for (query, expected) in [("", 2), ("state=stopped", 2), ("state=running", 0), ("host=host-1", 0)] {
        assert_eq!(rows(&cluster, &format!("/vms?{query}")), expected, "{query}");
    }

    sdm.done(&["replica", "create", "first-disk", "--disks", "web-1", "--to", "vault"]);
    sdm.done(&["replica", "create", "nightly", "--vm", "db", "--to", "vault", "--exclude", "vdz"]);
    await_page(&cluster, "/vms?text=web", "Backup\">partial<");
    await_page(&cluster, "/vms?text=db", "Backup\">no point yet<");
    sdm.done(&["replica", "sync", "nightly"]);
    await_page(&cluster, "/vms?text=db", " ago</td>");
    let page = await_page(&cluster, "/object?name=vm/db", "<tr data-key=\"nightly\"");
    assert!(page.contains("Outside the catalog") && page.contains("<li>disk vdz"), "{page}");
    assert!(!page.contains("first-disk"), "{page}");
}

#[test]
fn a_vm_that_died_with_its_host_is_a_warning_until_it_starts_or_is_acknowledged() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let sdm = rig.cluster.sdm();
    let vms = ["db", "web"].map(|name| rig.create_vm(name, &[&format!("{name}-root")]));
    for vm in &vms {
        sdm.done(&["vm", "define", &vm.xml_file()]);
        rig.host(HOST_1).sdm.done(&["vm", "start", vm.name()]);
    }
    let changed = vms[1].xml().replace("</devices>", "<watchdog model='i6300esb'/></devices>");
    sdm.done(&["vm", "define", &vms[1].write_file("changed.xml", &changed)]);
    await_page(&rig.cluster, "/object?name=vm/web", "Pending changes");

    rig.crash_host(HOST_1);
    let status = || sdm.done(&["status"]);
    follow(&sdm, text_of(&await_check(status, "VM_UNFENCED"), "hint"), "sdm worker confirm-down");
    let check = await_check(status, "VM_INTERRUPTED");
    assert!(check["severity"] == "warn" && text_of(&check, "message").contains(HOST_1), "{check}");
    await_page(&rig.cluster, "/metrics", "sdm_vms_interrupted 2");
    await_page(&rig.cluster, "/object?name=vm/db", "badge warn\">interrupted<");

    follow(&rig.host(HOST_2).sdm, text_of(&check, "hint"), "sdm vm start");
    let page = await_page(&rig.cluster, "/", "running, 1 needs attention");
    let (_, later_rows) = page.split_once(">interrupted<").expect("the other VM is marked");
    assert!(later_rows.contains(">running<"), "{page}");
    assert_eq!(rows(&rig.cluster, &format!("/vms?state=attention&host={HOST_1}")), 1);

    follow(&sdm, text_of(&await_check(status, "VM_INTERRUPTED"), "hint"), "sdm vm acknowledge");
    assert!(!status().to_string().contains("VM_INTERRUPTED"));
    await_page(&rig.cluster, "/metrics", "sdm_vms_interrupted 0");
}
