//! Detaches and attaches a domain on plain files, which needs neither LVM nor root.

use super::Site;
use crate::cluster::items;
use crate::cluster::list;
use crate::cluster::names;
use crate::host::text;
use crate::luns;
use serde_json::Value;

#[test]
fn detached_domain_returns_with_names_snapshots_and_labels() {
    let site = Site::start(8);
    let second = site.add_lun(24);
    site.import("web", 10);
    site.done("disk create empty --domain san --size 1GiB --label env=prod");
    for line in ["template make web golden", "disk clone golden vm", "snapshot create vm first"] {
        site.done(line);
    }
    let catalog = || {
        let fields = |item: &Value| ["id", "name", "labels", "virtual_size", "volume_id"].map(|key| item[key].clone());
        let lists = ["disk list", "template list", "snapshot list vm"].map(|line| items(&site.done(line)));
        lists.concat().iter().map(fields).collect::<Vec<_>>()
    };
    let (before, first, second) = (catalog(), text(&site.lun), text(&second));

    // The second round starts from the layout of an attach.
    for _ in 0..2 {
        site.check();
        site.done("domain maintenance san");
        site.done("domain detach san --yes");
        assert_eq!(names(&list(&site.sdm, "disk")), [""; 0]);
        site.refused(&format!("domain attach --device {first}")).says(5, "LUN_MISSING", &["another LUN"]);
        let create = format!("domain create new --device {first} {}", luns::SMALL.join(" "));
        site.refused(&create).says(5, "LUN_NOT_EMPTY", &[first]);

        site.done(&format!("domain attach --device {second} --device {first}"));
        site.cluster.await_reach("san", &["host-1"]);
        assert_eq!(catalog(), before);
        site.assert_holds("vm", "web");
        site.done("domain check san --hash");
    }
    site.import("new", 3);
    site.done("snapshot delete vm first --yes");
    luns::append(&site.lun, 8);
    site.done("domain extend san");
    site.check();
    for (disk, original) in [("vm", "web"), ("new", "new")] {
        site.assert_holds(disk, original);
    }
}
