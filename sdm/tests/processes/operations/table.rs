//! The table of operations, each with its setup, its command and its effect on the model. Tests that cover every
//! operation iterate over this table, so a new operation needs only a new entry. A row is a command whose request id
//! names one transaction.
//!
//! `SDM_OPERATIONS=replica,vm` restricts those tests to the rows whose names start with one of these prefixes.

use super::Stands;
use super::World;
use super::replica::replica_name;
use super::spare::SPARE;
use super::vm::data_disk;
use super::vm::vm_name;
use super::world::DISK_BYTES;
use crate::luns;
use crate::luns::Kind;

pub struct Operation {
    /// For messages.
    pub name: &'static str,
    /// Creates what the operation needs. `disk` is a unique name, and the prefix of any other names.
    pub prepare: fn(&mut World, disk: &str),
    /// The command, without options that every change has.
    pub line: fn(&World, disk: &str) -> Vec<String>,
    /// Applies the committed operation to the model.
    pub done: fn(&mut World, disk: &str),
    /// Whether a worker step runs between begin and commit, so that pausing the worker pauses the operation.
    pub waits: bool,
    /// Whether the operation writes to existing files, so that an abort waits for its worker.
    pub in_place: bool,
}

impl Operation {
    /// Whether `SDM_OPERATIONS` selects the row.
    pub fn is_selected(&self) -> bool {
        let prefixes = std::env::var("SDM_OPERATIONS").unwrap_or_default();
        for prefix in prefixes.split(',') {
            let is_known = OPERATIONS.iter().any(|operation| operation.name.starts_with(prefix));
            assert!(is_known, "SDM_OPERATIONS: no operation's name starts with {prefix:?}");
        }
        prefixes.split(',').any(|prefix| self.name.starts_with(prefix))
    }

    /// Whether `done` reverts the operation with another command, whose entries must not be counted.
    pub fn is_taken_back(&self) -> bool {
        ["worker drain", "trash hold"].contains(&self.name)
    }

    /// Whether the operation changes only the catalog, so that its plan has no step.
    pub fn is_of_the_catalog(&self) -> bool {
        let domains = ["domain maintenance", "domain activate", "domain set"];
        let others = ["attach to", "detach from", "trash", "gc", "worker"];
        domains.iter().chain(&others).any(|kind| self.name.starts_with(kind))
    }

    pub fn is_of_stopped_disks(&self) -> bool {
        !["attach to", "detach from", "worker", "domain", "setting"].iter().any(|kind| self.name.starts_with(kind))
    }

    /// Whether the operation writes to the second domain.
    pub fn is_between_domains(&self) -> bool {
        self.name.starts_with("move") || self.name.ends_with("elsewhere")
    }
}

pub fn operation(name: &str) -> &'static Operation {
    OPERATIONS.iter().find(|operation| operation.name == name).unwrap_or_else(|| panic!("no operation {name}"))
}

fn line(argv: &[&str]) -> Vec<String> {
    argv.iter().map(|word| (*word).to_owned()).collect()
}

fn nothing(_: &mut World, _: &str) {}

fn raw(world: &mut World, disk: &str) {
    world.written(disk, "raw");
}

fn qcow2(world: &mut World, disk: &str) {
    world.written(disk, "qcow2");
}

fn preallocated(world: &mut World, disk: &str) {
    world.with_guest(disk, |world| {
        world.create_preallocated(disk);
        world.guest_writes(disk, 1000, 24, 0x55);
    });
}

/// Three layers: snapshots `one` and `two`, and what was written since.
fn layered(world: &mut World, disk: &str) {
    world.with_guest(disk, |world| {
        world.written(disk, "raw");
        world.snapshot(disk, "one");
        world.guest_writes(disk, 256, 512, 0x33);
        world.snapshot(disk, "two");
        world.guest_writes(disk, 3100, 100, 0x44);
    });
}

fn template(world: &mut World, disk: &str) {
    world.written(disk, "raw");
    world.template(disk, &format!("{disk}-base"));
}

/// A linked clone of a template. In a file domain, a guest has written into it.
fn cloned(world: &mut World, disk: &str) {
    template(world, disk);
    let (base, clone) = (format!("{disk}-base"), format!("{disk}-clone"));
    world.sdm.done(&["disk", "clone", &base, &clone]);
    world.has_linked_clone(&base, &clone);
    if world.kind(0) == Kind::File {
        world.guest_writes(&clone, 512, 300, 0x66);
    }
}

/// Creates three layers. A linked clone shares the first; the second was frozen for a clone that has been deleted.
fn shared_and_left(world: &mut World, disk: &str) {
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

fn trashed(world: &mut World, disk: &str) {
    world.written(disk, "raw");
    world.trash(disk);
}

/// Creates a disk with an illegal volume.
fn illegal(world: &mut World, disk: &str) {
    world.written(disk, "raw");
    let line = set_legality(world, disk, "set-illegal");
    world.sdm.done(&line.iter().map(String::as_str).collect::<Vec<_>>());
    world.expected(disk).legal = false;
}

fn set_legality(world: &World, disk: &str, verb: &str) -> Vec<String> {
    line(&["volume", verb, &world.leaf_of(disk), "--reason", "a test says so"])
}

fn in_spare(world: &mut World, disk: &str) {
    world.spare_stands(disk, Stands::Active);
    world.create_in(SPARE, disk, "qcow2");
}

/// Imports a whole export of snapshot `one` as a copy, and exports the increment from there to snapshot `two`.
fn copy_and_increment(world: &mut World, disk: &str) {
    layered(world, disk);
    let copy = format!("{disk}-copy");
    let (whole, increment) = (world.file_of(&copy), world.file_of(disk));
    world.sdm.done(&["disk", "export", disk, World::text(&whole), "--snapshot", "one", "--format", "qcow2"]);
    world.sdm.done(&["disk", "export", disk, World::text(&increment), "--snapshot", "two", "--since", "one"]);
    world.sdm.done(&["disk", "import", World::text(&whole), "--name", &copy, "--domain", world.domain(0)]);
    let content = world.model[disk].snapshots[0].content.clone();
    world.model.insert(copy, super::Expected::plain(0, "qcow2", DISK_BYTES, content));
}

/// A replica with one point, whose source was written since.
fn outdated_replica(world: &mut World, disk: &str) {
    world.create_synced_replica(disk);
    world.guest_writes(disk, 256, 512, 0x33);
}

/// Two empty disks for a VM.
fn two_disks(world: &mut World, disk: &str) {
    world.create(disk, "qcow2");
    world.create(&data_disk(disk), "qcow2");
}

fn vm_with_two_disks(world: &mut World, disk: &str) {
    two_disks(world, disk);
    world.define_vm(&[disk, &data_disk(disk)]);
}

/// A VM with a written raw disk and an empty qcow2 disk.
fn written_vm(world: &mut World, disk: &str) {
    let data = data_disk(disk);
    world.written(disk, "raw");
    world.create(&data, "qcow2");
    world.define_vm(&[disk, &data]);
}

fn create_done(world: &mut World, disk: &str, format: &'static str) {
    let content = world.zeros(DISK_BYTES);
    world.model.insert(disk.to_owned(), super::Expected::plain(0, format, DISK_BYTES, content));
}

const SIZE: &str = "8MiB";

pub const OPERATIONS: &[Operation] = &[
    Operation {
        name: "create raw",
        prepare: nothing,
        line: |world, disk| {
            line(&["disk", "create", disk, "--domain", world.domain(0), "--size", SIZE, "--format", "raw"])
        },
        done: |world, disk| {
            create_done(world, disk, "raw");
            world.expected(disk).preallocated = world.kind(0) == Kind::Block;
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "create preallocated",
        prepare: nothing,
        line: |world, disk| {
            line(&["disk", "create", disk, "--domain", world.domain(0), "--size", SIZE, "--preallocate"])
        },
        done: |world, disk| {
            let default_format = if world.kind(0) == Kind::Block { "qcow2" } else { "raw" };
            create_done(world, disk, default_format);
            world.expected(disk).preallocated = true;
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "create qcow2",
        prepare: nothing,
        line: |world, disk| {
            line(&[
                "disk",
                "create",
                disk,
                "--domain",
                world.domain(0),
                "--size",
                SIZE,
                "--format",
                "qcow2",
                "--description",
                "a disk of a test",
            ])
        },
        done: |world, disk| {
            create_done(world, disk, "qcow2");
            world.expected(disk).description = "a disk of a test".to_owned();
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "rename",
        prepare: raw,
        line: |_, disk| line(&["disk", "rename", disk, &format!("{disk}-new")]),
        done: |world, disk| {
            let renamed = world.model.remove(disk).expect("it was made");
            world.model.insert(format!("{disk}-new"), renamed);
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "describe",
        prepare: qcow2,
        line: |_, disk| line(&["disk", "describe", disk, "what is \"it\" for?"]),
        done: |world, disk| world.expected(disk).description = "what is \"it\" for?".to_owned(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "label",
        prepare: qcow2,
        line: |_, disk| line(&["disk", "label", disk, "env=prod"]),
        done: |world, disk| assert_eq!(world.sdm.done(&["disk", "show", disk])["labels"]["env"], "prod"),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "resize raw",
        prepare: raw,
        line: |_, disk| line(&["disk", "resize", disk, "24MiB"]),
        done: |world, disk| world.has_grown(disk, 24 << 20),
        waits: true,
        in_place: true,
    },
    Operation {
        name: "resize qcow2",
        prepare: qcow2,
        line: |_, disk| line(&["disk", "resize", disk, "24MiB"]),
        done: |world, disk| world.has_grown(disk, 24 << 20),
        waits: true,
        in_place: true,
    },
    Operation {
        name: "move a chain",
        prepare: layered,
        line: |world, disk| line(&["disk", "move", disk, "--to", world.domain(1)]),
        done: |world, disk| world.expected(disk).domain = 1,
        waits: true,
        in_place: false,
    },
    Operation {
        name: "move a preallocated disk",
        prepare: preallocated,
        line: |world, disk| line(&["disk", "move", disk, "--to", world.domain(1)]),
        done: |world, disk| world.expected(disk).domain = 1,
        waits: true,
        in_place: false,
    },
    Operation {
        name: "copy raw to qcow2 elsewhere",
        prepare: raw,
        line: |world, disk| {
            line(&["disk", "copy", disk, &format!("{disk}-copy"), "--to", world.domain(1), "--format", "qcow2"])
        },
        done: |world, disk| {
            let copy = format!("{disk}-copy");
            world.has_copy(disk, &copy);
            world.expected(&copy).domain = 1;
            world.expected(&copy).format = "qcow2";
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "copy a snapshot",
        prepare: layered,
        line: |_, disk| {
            line(&["disk", "copy", disk, &format!("{disk}-then"), "--snapshot", "one", "--collapse", "--format", "raw"])
        },
        done: |world, disk| {
            let copy = format!("{disk}-then");
            world.has_copy(disk, &copy);
            let frozen = world.model[disk].snapshots[0].content.clone();
            world.expected(&copy).content = frozen;
            world.expected(&copy).format = "raw";
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "convert",
        prepare: qcow2,
        line: |_, disk| line(&["disk", "convert", disk, "--format", "raw", "--preallocate"]),
        done: |world, disk| {
            let disk = world.expected(disk);
            disk.format = "raw";
            disk.preallocated = true;
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "flatten a clone",
        prepare: cloned,
        line: |_, disk| line(&["disk", "flatten", &format!("{disk}-clone")]),
        done: |world, disk| world.expected(&format!("{disk}-clone")).layers = 1,
        waits: true,
        in_place: false,
    },
    Operation {
        name: "flatten a disk with snapshots",
        prepare: shared_and_left,
        line: |_, disk| line(&["disk", "flatten", disk]),
        // The snapshot stays, and so does the clone that is based on the old volume.
        done: |world, disk| world.expected(disk).layers = 2,
        waits: true,
        in_place: false,
    },
    Operation {
        name: "snapshot create",
        prepare: raw,
        line: |_, disk| line(&["snapshot", "create", disk, "before"]),
        done: |world, disk| world.has_snapshot(disk, "before"),
        waits: true,
        in_place: false,
    },
    Operation {
        name: "snapshot delete",
        prepare: layered,
        line: |_, disk| line(&["snapshot", "delete", disk, "one"]),
        done: |world, disk| {
            let disk = world.expected(disk);
            disk.snapshots.remove(0);
            disk.layers -= 1;
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "snapshot delete in place",
        prepare: layered,
        line: |_, disk| line(&["snapshot", "delete", disk, "two", "--in-place"]),
        done: |world, disk| {
            let disk = world.expected(disk);
            disk.snapshots.pop();
            disk.layers -= 1;
        },
        waits: true,
        in_place: true,
    },
    Operation {
        name: "snapshot delete in place at the root",
        prepare: layered,
        line: |_, disk| line(&["snapshot", "delete", disk, "one", "--in-place"]),
        done: |world, disk| {
            let disk = world.expected(disk);
            disk.snapshots.remove(0);
            disk.layers -= 1;
        },
        waits: true,
        in_place: true,
    },
    Operation {
        name: "snapshot revert",
        prepare: layered,
        line: |_, disk| line(&["snapshot", "revert", disk, "one", "--discard-newer"]),
        done: World::is_reverted,
        waits: true,
        in_place: false,
    },
    Operation {
        name: "template make",
        prepare: raw,
        line: |_, disk| line(&["template", "make", disk, &format!("{disk}-base")]),
        done: |world, disk| {
            world.has_copy(disk, &format!("{disk}-base"));
            world.expected(&format!("{disk}-base")).template = true;
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "clone a template",
        prepare: template,
        line: |_, disk| line(&["disk", "clone", &format!("{disk}-base"), &format!("{disk}-clone")]),
        done: |world, disk| world.has_linked_clone(&format!("{disk}-base"), &format!("{disk}-clone")),
        waits: true,
        in_place: false,
    },
    Operation {
        name: "clone a live disk",
        prepare: raw,
        line: |_, disk| line(&["disk", "clone", disk, &format!("{disk}-clone"), "--linked"]),
        done: |world, disk| {
            world.has_linked_clone(disk, &format!("{disk}-clone"));
            // The shared volumes are now frozen, and the source has a new leaf.
            let source = world.expected(disk);
            source.layers += 1;
            source.format = "qcow2";
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "clone in full",
        prepare: layered,
        line: |_, disk| line(&["disk", "clone", disk, &format!("{disk}-clone"), "--full"]),
        done: |world, disk| world.has_copy(disk, &format!("{disk}-clone")),
        waits: true,
        in_place: false,
    },
    Operation {
        name: "delete",
        prepare: layered,
        line: |_, disk| line(&["disk", "delete", disk]),
        done: |world, disk| {
            world.model.remove(disk);
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "set illegal",
        prepare: raw,
        line: |world, disk| set_legality(world, disk, "set-illegal"),
        done: |world, disk| world.expected(disk).legal = false,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "set legal",
        prepare: illegal,
        line: |world, disk| set_legality(world, disk, "set-legal"),
        done: |world, disk| world.expected(disk).legal = true,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "repair",
        prepare: raw,
        line: |_, disk| line(&["volume", "repair", disk]),
        done: nothing,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "import",
        prepare: |world, disk| world.make_file(disk),
        line: |world, disk| {
            let file = world.file_of(disk);
            line(&[
                "disk",
                "import",
                World::text(&file),
                "--name",
                disk,
                "--domain",
                world.domain(0),
                "--format",
                "raw",
            ])
        },
        done: |world, disk| {
            let content = world.file_of(disk);
            world.model.insert(disk.to_owned(), super::Expected::plain(0, "raw", DISK_BYTES, content));
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "export",
        prepare: raw,
        line: |world, disk| line(&["disk", "export", disk, World::text(&world.file_of(disk)), "--overwrite"]),
        done: |world, disk| world.check_export(disk),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "attach to a host",
        prepare: raw,
        line: |world, disk| line(&["disk", "attach", disk, "--host", world.host]),
        done: |world, disk| world.expected(disk).attached = true,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "detach from a host",
        prepare: |world, disk| {
            world.written(disk, "raw");
            world.sdm.done(&["disk", "attach", disk, "--host", world.host]);
            world.expected(disk).attached = true;
        },
        line: |_, disk| line(&["disk", "detach", disk]),
        done: |world, disk| world.expected(disk).attached = false,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "template delete",
        prepare: template,
        line: |_, disk| line(&["template", "delete", &format!("{disk}-base")]),
        done: |world, disk| {
            world.model.remove(&format!("{disk}-base"));
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "trash restore",
        prepare: trashed,
        line: |world, disk| line(&["gc", "trash", "restore", &world.trash[disk].id]),
        done: |world, disk| world.is_restored(disk),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "trash purge",
        prepare: trashed,
        line: |world, disk| line(&["gc", "trash", "purge", &world.trash[disk].id]),
        done: |world, disk| {
            world.trash.remove(disk);
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "worker drain",
        prepare: nothing,
        line: |world, _| line(&["worker", "drain", world.host]),
        // Later operations need the worker.
        done: |world, _| {
            world.sdm.done(&["worker", "undrain", world.host]);
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "worker undrain",
        // Use the lost worker, because a failed undrain would leave the active one idle.
        prepare: |world, _| {
            world.has_gone_worker();
            world.sdm.done(&["worker", "drain", &world.gone().name]);
        },
        line: |world, _| line(&["worker", "undrain", &world.gone().name]),
        done: nothing,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "worker confirm-down",
        prepare: |world, _| world.has_unconfirmed_worker(),
        line: |world, _| {
            let gone = world.gone();
            line(&["worker", "confirm-down", &gone.name, "--session", &gone.session, "--reason", "a test killed it"])
        },
        done: |world, _| world.is_confirmed(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "worker remove",
        prepare: |world, _| world.has_gone_worker(),
        line: |world, _| line(&["worker", "remove", &world.gone().name, "--yes"]),
        done: |world, _| world.gone = None,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "gc apply",
        prepare: |world, disk| {
            trashed(world, disk);
            world.plan_collection();
        },
        line: |world, _| line(&["gc", "apply", &world.plan]),
        done: |world, _| world.trash.clear(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "trash hold",
        prepare: trashed,
        line: |world, disk| line(&["gc", "hold", &world.trash[disk].id, "--reason", "a test says so"]),
        done: |world, disk| {
            world.is_held(disk, true);
            world.check_trash();
            // Release the hold, so that no garbage remains at the end.
            world.sdm.done(&["gc", "unhold", &world.trash[disk].id]);
            world.is_held(disk, false);
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain maintenance",
        prepare: |world, disk| world.spare_stands(disk, Stands::Active),
        line: |world, _| line(&["domain", "maintenance", &world.spare().name]),
        done: |world, _| world.spare_is(Stands::Maintained),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain activate",
        prepare: |world, disk| world.spare_stands(disk, Stands::Maintained),
        line: |world, _| line(&["domain", "activate", &world.spare().name]),
        done: |world, _| world.spare_is(Stands::Active),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain rename",
        prepare: |world, disk| world.spare_stands(disk, Stands::Active),
        line: |world, disk| line(&["domain", "rename", &world.spare().name, &format!("{disk}-renamed")]),
        done: |world, disk| world.spare_is_called(&format!("{disk}-renamed")),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain set",
        prepare: |world, disk| world.spare_stands(disk, Stands::Active),
        line: |world, _| line(&["domain", "set", &world.spare().name, "--retention", "0s"]),
        done: |world, _| world.spare_keeps_nothing(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain detach",
        prepare: |world, disk| {
            in_spare(world, disk);
            world.spare_stands(disk, Stands::Maintained);
        },
        line: |world, _| line(&["domain", "detach", &world.spare().name, "--yes"]),
        done: |world, _| world.spare_is_detached(),
        waits: true,
        in_place: true,
    },
    Operation {
        name: "domain attach",
        prepare: |world, disk| {
            in_spare(world, disk);
            world.spare_stands(disk, Stands::Detached);
        },
        line: |world, _| line(&["domain", "attach", World::text(&world.spare().dir), "--local"]),
        done: |world, _| world.spare_is_attached(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain delete",
        prepare: |world, disk| world.empty_spare(disk),
        line: |world, _| line(&["domain", "delete", &world.spare().name, "--yes"]),
        done: |world, _| world.spare_is_gone(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain forget",
        prepare: |world, disk| {
            in_spare(world, disk);
            world.spare_stands(disk, Stands::Lost);
        },
        line: |world, _| {
            let name = &world.spare().name;
            line(&["domain", "forget", name, "--confirm", name, "--reason", "a test took it away"])
        },
        done: |world, _| world.spare_is_gone(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain create",
        prepare: |world, disk| {
            world.no_spare(disk);
            world.dir(&World::spare_name(disk));
        },
        line: |world, disk| {
            let name = World::spare_name(disk);
            line(&["domain", "create", &name, "--path", World::text(&world.dir_of(&name)), "--local"])
        },
        done: |world, disk| world.spare_is_made(disk),
        waits: true,
        in_place: false,
    },
    Operation {
        name: "domain create on a LUN",
        prepare: World::create_luns,
        line: |world, _| {
            let spare = world.block_spare();
            let mut create = line(&["domain", "create", &spare.name, "--device", World::text(&spare.luns[0])]);
            create.extend(line(&luns::SMALL));
            create
        },
        done: |world, _| world.block_spare_is_in_catalog(),
        waits: true,
        in_place: true,
    },
    Operation {
        name: "domain extend",
        prepare: World::create_block_spare,
        line: |world, _| {
            let spare = world.block_spare();
            line(&["domain", "extend", &spare.name, "--device", World::text(&spare.luns[1])])
        },
        done: |world, _| world.block_spare_mut().luns_used = 2,
        waits: true,
        in_place: true,
    },
    Operation {
        name: "domain repair",
        prepare: World::create_block_spare,
        line: |world, _| line(&["domain", "repair", &world.block_spare().name]),
        done: |_, _| {},
        waits: true,
        in_place: true,
    },
    Operation {
        name: "domain attach from a LUN",
        prepare: |world, disk| {
            world.create_block_spare(disk);
            world.detach_block_spare();
        },
        line: |world, _| line(&["domain", "attach", "--device", World::text(&world.block_spare().luns[0])]),
        done: |world, _| world.block_spare_is_in_catalog(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "setting of thin disks",
        prepare: |world, _| {
            world.sdm.done(&["settings", "set", "thin_headroom", "4"]);
        },
        line: |_, _| line(&["settings", "set", "thin_headroom", "16"]),
        done: |world, _| assert_eq!(world.sdm.done(&["settings", "get", "thin_headroom"])["value"], 16),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "increment export",
        prepare: layered,
        line: |world, disk| {
            let file = world.file_of(disk);
            line(&["disk", "export", disk, World::text(&file), "--snapshot", "two", "--since", "one", "--overwrite"])
        },
        done: World::check_increment,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "increment import",
        prepare: copy_and_increment,
        line: |world, disk| {
            line(&["disk", "import", World::text(&world.file_of(disk)), "--onto", &format!("{disk}-copy")])
        },
        done: |world, disk| {
            let copy = format!("{disk}-copy");
            world.has_snapshot(&copy, "one");
            world.expected(&copy).content = world.model[disk].snapshots[1].content.clone();
            world.has_snapshot(&copy, "two");
        },
        waits: false,
        in_place: false,
    },
    Operation {
        name: "vm define",
        prepare: |world, disk| {
            two_disks(world, disk);
            world.write_definition(&[disk, &data_disk(disk)]);
        },
        line: |world, disk| line(&["vm", "define", World::text(&world.definition_file(disk))]),
        done: |world, _| world.expected_vm().is_defined = true,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "vm undefine",
        prepare: vm_with_two_disks,
        line: |_, disk| line(&["vm", "undefine", &vm_name(disk), "--yes"]),
        done: |world, _| world.expected_vm().is_defined = false,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "vm attach",
        prepare: |world, disk| {
            two_disks(world, disk);
            world.define_vm(&[disk]);
        },
        line: |_, disk| line(&["vm", "attach", &vm_name(disk), &data_disk(disk)]),
        done: |world, disk| world.expected_vm().disks.push(data_disk(disk)),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "vm detach",
        prepare: vm_with_two_disks,
        line: |_, disk| line(&["vm", "detach", &vm_name(disk), &data_disk(disk)]),
        done: |world, _| world.expected_vm().disks.truncate(1),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "vm snapshot",
        prepare: written_vm,
        line: |_, disk| line(&["vm", "snapshot", &vm_name(disk), "before"]),
        done: |world, _| world.vm_has_snapshot("before"),
        waits: true,
        in_place: false,
    },
    Operation {
        name: "vm revert",
        prepare: |world, disk| {
            written_vm(world, disk);
            world.sdm.done(&["vm", "snapshot", &vm_name(disk), "before"]);
            world.vm_has_snapshot("before");
            world.guest_writes(disk, 256, 512, 0x33);
            world.guest_writes(&data_disk(disk), 3100, 100, 0x44);
        },
        line: |_, disk| line(&["vm", "revert", &vm_name(disk), "before", "--yes"]),
        done: |world, disk| {
            world.is_reverted(disk);
            world.is_reverted(&data_disk(disk));
        },
        waits: true,
        in_place: false,
    },
    Operation {
        name: "replica create",
        prepare: World::create_source,
        line: |world, disk| line(&["replica", "create", &replica_name(disk), "--disks", disk, "--to", world.domain(1)]),
        done: |world, _| world.expected_replica().exists = true,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "replica set",
        prepare: World::create_replica,
        line: |_, disk| line(&["replica", "set", &replica_name(disk), "--keep", "3"]),
        done: |world, _| world.expected_replica().keep = "3",
        waits: false,
        in_place: false,
    },
    // The transaction of a sync, a promotion or a deletion commits at once, and starts a task that has transactions of
    // its own. The checks and the kills cover the whole task, but the request itself cannot be aborted.
    Operation {
        name: "replica sync in full",
        prepare: World::create_replica,
        line: |_, disk| line(&["replica", "sync", &replica_name(disk)]),
        done: |world, disk| world.has_point(disk, "full"),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "replica sync of an increment",
        prepare: outdated_replica,
        line: |_, disk| line(&["replica", "sync", &replica_name(disk)]),
        done: |world, disk| world.has_point(disk, "increment"),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "replica promote",
        prepare: World::create_synced_replica,
        line: |_, disk| line(&["replica", "promote", &replica_name(disk), "--yes"]),
        done: World::replica_is_promoted,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "replica delete",
        prepare: World::create_synced_replica,
        line: |_, disk| line(&["replica", "delete", &replica_name(disk), "--yes"]),
        done: World::replica_is_deleted,
        waits: false,
        in_place: false,
    },
    Operation {
        name: "replica restore",
        prepare: outdated_replica,
        line: |world, disk| line(&["replica", "restore", &replica_name(disk), "--to", world.domain(0)]),
        done: World::has_restored_disk,
        waits: true,
        in_place: false,
    },
];
