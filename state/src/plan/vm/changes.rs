//! Plans stopping, rebooting and resuming a VM, and plugging and unplugging its disks.

use crate::plan::Plan;
use crate::plan::disk_label;
use crate::plan::plan;
use crate::plan::vm::admission;
use crate::runs;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::runs::Run;
use crate::tables::runs::VmChange;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

/// The buses on which libvirt can hot-plug a disk, with the prefix of their device names.
const BUSES: [(&str, &str); 3] = [("virtio", "vd"), ("scsi", "sd"), ("usb", "sd")];

pub(in crate::plan) fn plan_vm_change(state: &State, change: &VmChange) -> Result<Plan, Refusal> {
    let run = runs::known_run(state, change.vm())?;
    runs::refuse_migrating(state, run)?;
    let host = live_host(state, run)?;
    let vm = runs::vm_label(&run.name);
    let object = runs::vm_object(state, run);
    let disk_plan = |disk: &Disk, summary| {
        let locks = vec![(Resource::Disk(disk.id), Mode::Exclusive), (runs::disks_lock(run.id), Mode::Exclusive)];
        plan(locks, summary, &[disk_label(disk), object.clone()])
    };
    if let Some(change) = change.definition_change() {
        crate::plan::vm::definitions::plan_change(state, run.id, &change)?;
    }
    match change {
        // It locks no disk, because a job may be waiting for the guest. The worker keeps it out of a switch.
        VmChange::Resume { .. } => {
            let open = state.open_txns_from(0).filter_map(|txn| txn.live()).filter(|live| live.vm == run.id);
            if let Some(cause) = open.filter_map(|live| live.unknown.as_ref()).next() {
                return Err(cause.clone());
            }
            let lock = (Resource::Name(format!("vm/{}/resume", run.id)), Mode::Exclusive);
            Ok(plan(
                vec![lock],
                format!("resume VM {vm} on host {}", host.identity.name),
                std::slice::from_ref(&object),
            ))
        }
        VmChange::Reboot { .. } => {
            let summary = format!("ask the guest of VM {vm} on host {} to reboot", host.identity.name);
            // A reboot during a shutdown would make libvirt start the guest again.
            Ok(plan(vec![(runs::stop_lock(run.id, false), Mode::Exclusive)], summary, std::slice::from_ref(&object)))
        }
        // It locks no disk, so it works while a job holds them.
        VmChange::Stop { force, .. } => {
            let summary =
                format!("{} VM {vm} on host {}", if *force { "power off" } else { "shut down" }, host.identity.name);
            Ok(plan(vec![(runs::stop_lock(run.id, *force), Mode::Exclusive)], summary, std::slice::from_ref(&object)))
        }
        VmChange::Plug { disk, read_only, device, bus, cdrom, .. } => {
            if !cdrom {
                check_device(device, bus)?;
            }
            let (disk, domain) = state.known_disk(*disk)?;
            let access = if *read_only { Access::Read } else { Access::Write };
            if run.disks.contains_key(&disk.id) {
                let message = format!("VM {vm} already has disk {}", disk.name);
                return Err(Refusal::new(Class::Conflict, Reason::AlreadyAttached, message)
                    .hint(format!("sdm vm show {}", runs::vm_word(state, run))));
            }
            if run.disks.len() >= RUN_DISKS_MAX {
                let message = format!("VM {vm} has {RUN_DISKS_MAX} disks, which is the limit");
                return Err(Refusal::new(Class::Exhausted, Reason::TooManyDisks, message).hint("unplug a disk first"));
            }
            state.check_attach_to(host, disk, domain, access)?;
            admission::refuse_other_users(state, run.id, disk, access)?;
            admission::check_room(state, host, 1)?;
            let purpose = purpose(*cdrom, *read_only);
            Ok(disk_plan(disk, format!("attach disk {} to VM {vm} {purpose}", disk.name)))
        }
        VmChange::Unplug { disk, .. } => {
            let (disk, _) = state.known_disk(*disk)?;
            if !run.disks.contains_key(&disk.id) && !run.missing_disks.contains(&disk.id) {
                let message = format!("VM {vm} does not have disk {}", disk.name);
                return Err(Refusal::new(Class::Precondition, Reason::NotAttached, message)
                    .hint(format!("sdm vm show {}", runs::vm_word(state, run))));
            }
            Ok(disk_plan(disk, format!("detach disk {} from VM {vm}", disk.name)))
        }
    }
}

fn live_host<'s>(state: &'s State, run: &Run) -> Result<&'s Worker, Refusal> {
    let host = state.known_worker(run.worker())?;
    let Some(hint) = runs::lost_hint(state, run) else { return Ok(host) };
    let name = &host.identity.name;
    let vm = runs::vm_label(&run.name);
    let message = format!("VM {vm} is on host {name}, whose worker is lost{}", state.since(host.since_ms));
    Err(Refusal::new(Class::Precondition, Reason::WorkerLost, message).hint(hint))
}

pub(in crate::plan) fn purpose(cdrom: bool, read_only: bool) -> &'static str {
    match (cdrom, read_only) {
        (true, _) => "as a CD-ROM",
        (false, true) => "for reading",
        (false, false) => "for writing",
    }
}

pub(in crate::plan) fn check_device(device: &str, bus: &str) -> Result<(), Refusal> {
    let bad = |message: String| Refusal::new(Class::Invalid, Reason::BadVmDefinition, message);
    let mut buses = BUSES.iter().filter(|(name, _)| bus.is_empty() || bus == *name).peekable();
    if buses.peek().is_none() {
        let message = format!("a disk cannot be hot-plugged on the bus {}", quoted(bus));
        return Err(bad(message).hint("use virtio, scsi or usb"));
    }
    let is_letters = |rest: &str| (1..=3).contains(&rest.len()) && rest.bytes().all(|byte| byte.is_ascii_lowercase());
    if device.is_empty() || buses.any(|(_, prefix)| device.strip_prefix(prefix).is_some_and(is_letters)) {
        return Ok(());
    }
    Err(bad(format!("{} is not a valid device name for the disk's bus", quoted(device)))
        .hint("use a name such as vdb for virtio, or sdb for scsi and usb; or omit it to get the first free one"))
}
