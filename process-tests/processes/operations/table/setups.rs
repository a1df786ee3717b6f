//! What the rows of the table create before their operations, and the helpers that rows share.

use crate::luns::Kind;
use crate::operations::Expected;
use crate::operations::SpareState;
use crate::operations::World;
use crate::operations::spare::SPARE;
use crate::operations::vm::data_disk;
use crate::operations::world::DISK_BYTES;

pub(super) fn line(argv: &[&str]) -> Vec<String> {
    argv.iter().map(|word| (*word).to_owned()).collect()
}

pub(super) fn nothing(_: &mut World, _: &str) {}

pub(super) fn raw(world: &mut World, disk: &str) {
    world.written(disk, "raw");
}

pub(super) fn qcow2(world: &mut World, disk: &str) {
    world.written(disk, "qcow2");
}

pub(super) fn preallocated(world: &mut World, disk: &str) {
    world.with_guest(disk, |world| {
        world.create_preallocated(disk);
        world.guest_writes(disk, 1000, 24, 0x55);
    });
}

/// Three layers: snapshots `one` and `two`, and what was written since.
pub(super) fn layered(world: &mut World, disk: &str) {
    world.with_guest(disk, |world| {
        world.written(disk, "raw");
        world.snapshot(disk, "one");
        world.guest_writes(disk, 256, 512, 0x33);
        world.snapshot(disk, "two");
        world.guest_writes(disk, 3100, 100, 0x44);
    });
}

/// A disk with these snapshots, of which the first is deleted by a commit.
pub(super) fn large_base(world: &mut World, disk: &str, format: &'static str, snapshots: &[&str]) {
    world.sdm.done(&["settings", "set", "commit_size_min", "4MiB"]);
    world.has_small_commits = true;
    world.with_guest(disk, |world| {
        world.create(disk, format);
        world.guest_writes(disk, 0, 5120, 0x11);
        for (snapshot, pattern) in snapshots.iter().zip([0x33, 0x44]) {
            world.snapshot(disk, snapshot);
            world.guest_writes(disk, 5000, 300, pattern);
        }
    });
    let plan = world.sdm.done(&["snapshot", "delete", disk, snapshots[0], "--dry-run"]);
    assert!(plan["steps"].to_string().contains("commit volume"), "{plan}");
}

/// Applies the deletion of that snapshot to the model.
pub(super) fn is_committed(world: &mut World, disk: &str) {
    let disk = world.expected(disk);
    disk.snapshots.remove(0);
    disk.layers -= 1;
}

pub(super) fn template(world: &mut World, disk: &str) {
    world.written(disk, "raw");
    world.template(disk, &format!("{disk}-base"));
}

/// A linked clone of a template. In a file domain, a guest has written into it.
pub(super) fn cloned(world: &mut World, disk: &str) {
    template(world, disk);
    let (base, clone) = (format!("{disk}-base"), format!("{disk}-clone"));
    world.sdm.done(&["disk", "clone", &base, &clone]);
    world.has_linked_clone(&base, &clone);
    if world.kind(0) == Kind::File {
        world.guest_writes(&clone, 512, 300, 0x66);
    }
}

/// Creates three layers. A linked clone shares the first; the second was frozen for a clone that has been deleted.
pub(super) fn shared_and_left(world: &mut World, disk: &str) {
    let (child, twin) = (format!("{disk}-child"), format!("{disk}-twin"));
    world.with_guest(disk, |world| {
        world.written(disk, "raw");
        world.snapshot(disk, "one");
        world.guest_writes(disk, 256, 512, 0x33);
        world.sdm.done(&["disk", "clone", disk, &twin, "--linked"]);
        world.expected(disk).layers += 1;
        world.sdm.done(&["disk", "delete", &twin]);
        world.guest_writes(disk, 3100, 100, 0x44);
    });
    world.sdm.done(&["disk", "clone", disk, &child, "--snapshot", "one"]);
    world.has_linked_clone(disk, &child);
    world.expected(&child).layers = 2;
    world.expected(&child).content = world.model[disk].snapshots[0].content.clone();
}

pub(super) fn trashed(world: &mut World, disk: &str) {
    world.written(disk, "raw");
    world.trash(disk);
}

/// Creates a disk with an illegal volume.
pub(super) fn illegal(world: &mut World, disk: &str) {
    world.written(disk, "raw");
    let line = set_legality(world, disk, "set-illegal");
    world.sdm.done(&line.iter().map(String::as_str).collect::<Vec<_>>());
    world.expected(disk).legal = false;
}

pub(super) fn set_legality(world: &World, disk: &str, verb: &str) -> Vec<String> {
    line(&["volume", verb, &world.leaf_of(disk), "--reason", "a test says so"])
}

pub(super) fn in_spare(world: &mut World, disk: &str) {
    world.spare_state(disk, SpareState::Active);
    world.create_in(SPARE, disk, "qcow2");
}

/// Imports a whole export of snapshot `one` as a copy, and exports the increment from there to snapshot `two`.
pub(super) fn copy_and_increment(world: &mut World, disk: &str) {
    layered(world, disk);
    let copy = format!("{disk}-copy");
    let (whole, increment) = (world.file_of(&copy), world.file_of(disk));
    world.sdm.done(&["disk", "export", disk, World::text(&whole), "--snapshot", "one", "--format", "qcow2"]);
    world.sdm.done(&["disk", "export", disk, World::text(&increment), "--snapshot", "two", "--since", "one"]);
    world.sdm.done(&["disk", "import", World::text(&whole), "--name", &copy, "--domain", world.domain(0)]);
    let content = world.model[disk].snapshots[0].content.clone();
    world.model.insert(copy, Expected::plain(0, "qcow2", DISK_BYTES, content));
}

/// A replica with one point, whose source was written since.
pub(super) fn outdated_replica(world: &mut World, disk: &str) {
    world.create_synced_replica(disk);
    world.guest_writes(disk, 256, 512, 0x33);
}

/// Two empty disks for a VM.
pub(super) fn two_disks(world: &mut World, disk: &str) {
    world.create(disk, "qcow2");
    world.create(&data_disk(disk), "qcow2");
}

pub(super) fn vm_with_two_disks(world: &mut World, disk: &str) {
    two_disks(world, disk);
    world.define_vm(&[disk, &data_disk(disk)]);
}

/// A VM with a written raw disk and an empty qcow2 disk.
pub(super) fn written_vm(world: &mut World, disk: &str) {
    let data = data_disk(disk);
    world.written(disk, "raw");
    world.create(&data, "qcow2");
    world.define_vm(&[disk, &data]);
}

pub(super) fn create_done(world: &mut World, disk: &str, format: &'static str) {
    let content = world.zeros(DISK_BYTES);
    world.model.insert(disk.to_owned(), Expected::plain(0, format, DISK_BYTES, content));
}

pub(super) const SIZE: &str = "8MiB";
