//! VMs come from images, installers, clones and OVA files, and oVirt's domains are adopted in place.

use crate::site::IMAGE;
use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use std::os::unix::fs::FileExt;

#[test]
fn vms_are_created_cloned_exported_and_imported() {
    let site = Site::start(&Topology::standard());
    site.done(&format!("vm create web --image {IMAGE} --domain fast"));
    site.done(&format!("vm create installer --cdrom {IMAGE} --domain fast --disk-size 4MiB"));
    site.done("vm clone web twin");
    site.done("vm export web web.ova --format qcow2");
    site.done("vm import web.ova --name imported --domain slow");

    assert_eq!(names(&list(&site.cluster.sdm(), "vm")), ["imported", "installer", "twin", "web"]);
    for disk in ["web-disk1", "installer-iso", "twin-disk1", "imported-disk1"] {
        site.assert_holds_image(disk);
    }
}

#[test]
fn a_domain_of_ovirt_is_adopted_in_place() {
    if !ready("adopting a domain", &[Need::Tool("qemu-img"), Need::Tool("sha1sum")]) {
        return;
    }
    let site = Site::start(&Topology::standard());
    let domain = OvirtDomain::new(&site.cluster.scratch().dir("export"), 1, "data", 5);
    let volume = domain.raw(10, &alias("web"));
    let file = std::fs::File::options().write(true).open(&volume).expect("the volume opens");
    file.write_all_at(&site.image, 0).expect("the volume is written");

    site.done(&format!("domain attach {} --local", text(&domain.root)));
    site.cluster.await_reach("data", &["host-1"]);
    assert_eq!(text_of(&site.done("disk show web")["volumes"][0], "path"), text(&volume));
    assert!(site.content_of("web").starts_with(&site.image), "the disk has other data");
}
