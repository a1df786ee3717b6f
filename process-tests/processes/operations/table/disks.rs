//! Operations on disks, snapshots and templates.

use super::Operation;
use super::setups::SIZE;
use super::setups::cloned;
use super::setups::create_done;
use super::setups::illegal;
use super::setups::is_committed;
use super::setups::large_base;
use super::setups::layered;
use super::setups::line;
use super::setups::nothing;
use super::setups::preallocated;
use super::setups::qcow2;
use super::setups::raw;
use super::setups::set_legality;
use super::setups::shared_and_left;
use super::setups::template;
use crate::luns::Kind;
use crate::operations::Expected;
use crate::operations::World;
use crate::operations::world::DISK_BYTES;

pub(super) const ROWS: &[Operation] = &[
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
        name: "move a clone to its template",
        prepare: |world, disk| {
            cloned(world, disk);
            let base = format!("{disk}-base");
            world.sdm.done(&["disk", "move", &base, "--to", world.domain(1), "--keep-sharing"]);
            world.expected(&base).domain = 1;
        },
        line: |world, disk| {
            line(&["disk", "move", &format!("{disk}-clone"), "--to", world.domain(1), "--keep-sharing"])
        },
        done: |world, disk| world.expected(&format!("{disk}-clone")).domain = 1,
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
        name: "snapshot delete by a commit",
        prepare: |world, disk| large_base(world, disk, "raw", &["one", "two"]),
        line: |_, disk| line(&["snapshot", "delete", disk, "one"]),
        done: is_committed,
        waits: true,
        in_place: true,
    },
    Operation {
        name: "snapshot delete by a commit of the leaf",
        prepare: |world, disk| large_base(world, disk, "qcow2", &["one"]),
        line: |_, disk| line(&["snapshot", "delete", disk, "one"]),
        done: is_committed,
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
            world.model.insert(disk.to_owned(), Expected::plain(0, "raw", DISK_BYTES, content));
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
];
