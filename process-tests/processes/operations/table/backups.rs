//! Operations on increments, defined VMs and replicas.

use super::Operation;
use super::setups::copy_and_increment;
use super::setups::layered;
use super::setups::line;
use super::setups::outdated_replica;
use super::setups::two_disks;
use super::setups::vm_with_two_disks;
use super::setups::written_vm;
use crate::operations::World;
use crate::operations::replica::replica_name;
use crate::operations::vm::data_disk;
use crate::operations::vm::vm_name;

pub(super) const ROWS: &[Operation] = &[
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
        name: "vm rename",
        prepare: vm_with_two_disks,
        line: |_, disk| line(&["vm", "rename", &vm_name(disk), "renamed"]),
        done: |world, _| world.expected_vm().name = "renamed".to_owned(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "vm delete",
        prepare: vm_with_two_disks,
        line: |_, disk| line(&["vm", "delete", &vm_name(disk), "--yes"]),
        done: |world, disk| {
            world.expected_vm().is_defined = false;
            world.model.remove(disk);
            world.model.remove(&data_disk(disk));
        },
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
        line: |world, disk| {
            line(&[
                "replica",
                "create",
                &replica_name(disk),
                "--disks",
                disk,
                "--to",
                world.domain(1),
                "--keep-replaced",
                "0",
            ])
        },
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
