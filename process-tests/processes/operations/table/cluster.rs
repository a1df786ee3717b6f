//! Operations on the trash, workers, domains and settings.

use super::Operation;
use super::setups::in_spare;
use super::setups::line;
use super::setups::nothing;
use super::setups::trashed;
use crate::luns;
use crate::operations::SpareState;
use crate::operations::World;

pub(super) const ROWS: &[Operation] = &[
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
        prepare: |world, disk| world.spare_state(disk, SpareState::Active),
        line: |world, _| line(&["domain", "maintenance", &world.spare().name]),
        done: |world, _| world.spare_is(SpareState::Maintained),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain activate",
        prepare: |world, disk| world.spare_state(disk, SpareState::Maintained),
        line: |world, _| line(&["domain", "activate", &world.spare().name]),
        done: |world, _| world.spare_is(SpareState::Active),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain rename",
        prepare: |world, disk| world.spare_state(disk, SpareState::Active),
        line: |world, disk| line(&["domain", "rename", &world.spare().name, &format!("{disk}-renamed")]),
        done: |world, disk| world.spare_is_called(&format!("{disk}-renamed")),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain set",
        prepare: |world, disk| world.spare_state(disk, SpareState::Active),
        line: |world, _| line(&["domain", "set", &world.spare().name, "--retention", "0s"]),
        done: |world, _| world.spare_keeps_nothing(),
        waits: false,
        in_place: false,
    },
    Operation {
        name: "domain detach",
        prepare: |world, disk| {
            in_spare(world, disk);
            world.spare_state(disk, SpareState::Maintained);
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
            world.spare_state(disk, SpareState::Detached);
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
            world.spare_state(disk, SpareState::Lost);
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
        name: "domain drain of one disk",
        prepare: World::create_draining_spare,
        line: |world, disk| line(&["disk", "move", disk, "--to", &world.block_spare().name, "--keep-sharing"]),
        done: |world, disk| world.check_drained_spare(disk),
        waits: true,
        in_place: false,
    },
    Operation {
        name: "domain reduce",
        prepare: |world, disk| {
            world.create_block_spare(disk);
            let spare = world.block_spare();
            world.sdm.done(&["domain", "extend", &spare.name, "--device", World::text(&spare.luns[1])]);
            world.block_spare_mut().luns_used = 2;
        },
        line: |world, _| {
            let spare = world.block_spare();
            line(&["domain", "reduce", &spare.name, "--device", World::text(&spare.luns[1])])
        },
        done: |world, _| world.block_spare_mut().luns_used = 1,
        // The transaction begins only after the worker has read the LUN's extents.
        waits: false,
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
        name: "domain discard",
        prepare: World::create_block_spare,
        line: |world, _| line(&["domain", "discard", &world.block_spare().name]),
        done: |_, _| {},
        waits: true,
        in_place: false,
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
];
