//! Disks are snapshotted, grown and moved, in directories and on LUNs.

use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_processes::text;

#[test]
fn a_disk_keeps_its_data_through_a_snapshot_a_resize_and_a_move_to_a_lun() {
    let site = Site::start(&Topology::standard());
    let lun = site.cluster.path("lun");
    std::fs::File::create(&lun).and_then(|file| file.set_len(256 << 20)).expect("the LUN is created");
    site.done(&format!("domain create san --device {} --extent-size 1MiB --volumes 16 --no-sanlock", text(&lun)));
    site.cluster.await_reach("san", &["host-1"]);

    site.import("web");
    site.done("snapshot create web first");
    site.done("disk resize web 2MiB");
    assert_eq!(site.done("disk move web --to san")["disk"]["domain"], "san");
    let mut grown = site.image.clone();
    grown.resize(2 << 20, 0);
    assert!(site.content_of("web") == grown, "the disk has other data");
}
