//! A sparse file stands in for a LUN of a thin array, and its allocated blocks show what the array holds.

use super::Fixture;
use crate::commands::hints::follow;
use crate::luns;
use crate::luns::MIB;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::text_of;
use sdm_test_processes::LoopDevice;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::until;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn allocated_mib(file: &Path) -> u64 {
    File::open(file).unwrap().sync_all().unwrap();
    // Rounding hides the blocks that the file system needs for itself.
    (file.metadata().unwrap().blocks() * 512 + MIB / 2) / MIB
}

fn sparse_file(path: &Path, mib: u64) {
    File::options().create(true).append(true).open(path).unwrap().set_len(mib * MIB).unwrap();
}

impl Fixture {
    fn on(cluster: Cluster, lun: &Path) -> Self {
        luns::create_domain(&cluster.sdm(), "san", lun, &[]);
        cluster.await_reach("san", &["host-1"]);
        Self { sdm: cluster.sdm(), cluster, lun: lun.to_owned() }
    }

    fn delete(&self, disk: &str) {
        self.done(&format!("disk delete {disk}"));
        self.await_collection();
    }

    /// Unlike `check`, this does not fill the free extents with the marker.
    fn await_collection(&self) {
        until("the garbage is collected", || {
            _ = self.sdm.run(&["gc", "run"]);
            let garbage = list(&self.sdm, "gc");
            if garbage.is_empty() { Ok(()) } else { Err(format!("{garbage:?}")) }
        });
    }
}

#[test]
fn deletions_and_the_command_return_space_to_the_array() {
    let fixture = Fixture::start(24);
    for (disk, mib) in [("large", 10), ("kept", 3), ("small", 4)] {
        fixture.import(disk, mib);
    }
    let full = allocated_mib(&fixture.lun);
    fixture.delete("large");
    assert_eq!(allocated_mib(&fixture.lun), full - 10);
    assert_eq!(fixture.done("domain set san --discard off")["domain"]["block"]["discard"], false);
    fixture.delete("small");
    assert_eq!(allocated_mib(&fixture.lun), full - 10);
    assert_eq!(fixture.done("domain discard san")["transaction"]["outcome"]["bytes"], 21 * MIB);
    assert_eq!(allocated_mib(&fixture.lun), full - 21);
    fixture.assert_holds("kept", "kept");
    assert_eq!(fixture.check().free.len(), 21);
    nothing_is_open(&fixture.sdm);
}

#[test]
fn an_erased_disk_is_not_on_the_lun() {
    let fixture = Fixture::start(4);
    fixture.done("domain set san --discard off --erase on");
    fixture.import("secret", 2);
    let secret = std::fs::read(fixture.cluster.path("secret")).unwrap();
    let copies = || {
        let lun = std::fs::read(&fixture.lun).unwrap();
        lun.chunks(MIB as usize).filter(|extent| secret.chunks(MIB as usize).any(|part| part == *extent)).count()
    };
    assert_eq!(copies(), 2);
    fixture.delete("secret");
    assert_eq!(copies(), 0);
}

#[test]
fn a_device_stays_thin_after_its_wipe_and_under_a_raw_disk() {
    if !ready("discards on a device", &[Need::Root, Need::Tool("lvm"), Need::Device("/dev/loop-control")]) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let file = crate::images::noise(cluster.scratch().path(), "array", 1);
    sparse_file(&file, 300);
    let device = LoopDevice::attach(&file);
    let refused = cluster.sdm().refused(&["domain", "create", "san", "--device", &device.path]);
    let (_, wipe) = refused.hint().split_once("erase all of it: ").expect("a command");
    run("sh", &["-c", wipe]);
    assert_eq!(allocated_mib(&file), 0);

    let fixture = Fixture::on(cluster, Path::new(&device.path));
    let empty = allocated_mib(&file);
    fixture.done("disk create thin --domain san --size 32M --format raw");
    fixture.done("disk resize thin 64M");
    assert!(allocated_mib(&file) <= empty + 2);
    fixture.done("domain set san --discard off");
    fixture.done("domain set san --erase on");
    fixture.delete("thin");
    assert!(allocated_mib(&file) <= empty + 2, "an erasure allocates nothing");
    fixture.done("disk create full --domain san --size 64M --format raw");
    assert!(allocated_mib(&file) >= empty + 64);
    fixture.done("domain set san --discard on");
    fixture.delete("full");
    assert!(allocated_mib(&file) <= empty + 3);
}

#[test]
fn a_full_array_is_named_and_relieved_by_a_deletion() {
    if !ready("a full array", &[Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")]) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let array = cluster.path("array");
    let _mount = Mount::small_ext4(&array, 48 * MIB);
    sparse_file(&array.join("lun"), 300);
    let fixture = Fixture::on(cluster, &array.join("lun"));
    fixture.import("old", 12);
    fixture.import("kept", 2);
    let mut other_lun = File::create(array.join("other")).unwrap();
    while other_lun.write_all(&[1; 4096]).is_ok() {}
    other_lun.sync_all().unwrap();

    let import = fixture.import_line("new", 6);
    fixture.refused(&import).says(7, "NO_SPACE", &["thin array"]);
    fixture.await_collection();
    let warning = await_check(&fixture.sdm, "ARRAY_FULL", true);
    fixture.delete("old");
    follow(&fixture.sdm, text_of(&warning, "hint"), "sdm domain discard");
    await_check(&fixture.sdm, "ARRAY_FULL", false);
    fixture.done(&import);
    for disk in ["kept", "new"] {
        fixture.assert_holds(disk, disk);
    }
}
