//! Converts VMs and their disks to API messages.

use crate::present::health::vms::of_vm;
use sdm_proto::ids::DiskId;
use sdm_proto::runtime::unix_ms;
use sdm_proto::storage::stable_path;
use sdm_proto::vm::Definition;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::replica_of_anchor;
use sdm_state::replicas::vm_backups::Backup;
use sdm_state::replicas::vm_backups::vm_backup;
use sdm_state::runs;
use sdm_state::runs::Condition;
use sdm_state::runs::Medium;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::definitions::DefinedVm;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::runs::Run;
use sdm_vm_xml as xml;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use uuid::Uuid;

fn vm(state: &State, run: &Run) -> v1::Vm {
    let ((word, hint), condition) = (runs::shown_state(state, run), runs::condition(state, run));
    let row = state.definitions.get(&run.id);
    let qemu = run.sides.first().and_then(|side| side.qemu.as_deref());
    let disks = run.disks.iter().filter_map(|(disk, access)| {
        Some(v1::VmDisk {
            read_only: *access == Access::Read,
            device: run.devices.get(disk).cloned().unwrap_or_default(),
            persistent: row.is_some_and(|row| row.definition.drive_of(*disk).is_some()),
            cdrom: row
                .iter()
                .flat_map(|row| &row.definition.drives)
                .any(|drive| drive.is_cdrom && Some(&drive.device) == run.devices.get(disk)),
            ..vm_disk(state, state.disks.get(disk)?)
        })
    });
    let mut disks: Vec<_> = disks.collect();
    disks.sort_by(|a, b| a.disk.cmp(&b.disk));
    let locks = run.disks.keys().flat_map(|disk| state.locks_at(&Resource::Disk(*disk)));
    let txns = locks.filter_map(|lock| match lock.owner {
        Owner::Txn(txn) => Some(txn.to_string()),
        Owner::Session(_) => None,
    });
    v1::Vm {
        id: run.id.to_string(),
        name: run.name.clone(),
        state: word.to_owned(),
        state_reason: condition.map(Condition::reason).unwrap_or_default().to_owned(),
        state_text: condition.map(Condition::text).unwrap_or_default().to_owned(),
        worker_id: run.worker().to_string(),
        worker: state.worker_label(run.worker()),
        incoming_worker: run.sides.get(1).map(|side| state.worker_label(side.worker)).unwrap_or_default(),
        since_ms: run.since_ms,
        disks,
        transaction_ids: txns.collect::<BTreeSet<_>>().into_iter().collect(),
        hint: hint.unwrap_or_default(),
        leased: run.sides.first().is_some_and(|side| run.is_covered_by_leases(side)),
        qemu: qemu.map(ToString::to_string).unwrap_or_default(),
        qemu_faults: qemu.iter().flat_map(|qemu| &qemu.faults).map(|fault| fault.name().to_owned()).collect(),
        ..row.map(|row| defined(state, row)).unwrap_or_default()
    }
}

/// The definition that describes the guest's hardware.
fn effective<'s>(state: &State, row: &'s DefinedVm) -> &'s Definition {
    match &row.started_with {
        Some(definition) if state.runs.contains(&definition.id) => definition,
        Some(_) | None => &row.definition,
    }
}

fn defined(state: &State, row: &DefinedVm) -> v1::Vm {
    let (cpus, memory_bytes) = xml::cpus_and_memory(&effective(state, row).xml);
    let firmware = row.firmware.0.iter().filter(|(_, text)| !text.is_empty()).map(|(part, _)| part.clone()).collect();
    let absent = runs::drives(state, &row.definition).filter_map(|(drive, medium)| match medium {
        Medium::Present(_) => None,
        Medium::Absent(disk) => Some(v1::AbsentDrive {
            device: drive.device.clone(),
            disk_id: disk.to_string(),
            read_only: drive.read_only,
        }),
    });
    v1::Vm {
        id: row.definition.id.to_string(),
        name: row.definition.name.clone(),
        defined: true,
        absent_drives: absent.collect(),
        firmware,
        cpus,
        memory_bytes,
        interrupted_on: row.interruption.as_ref().map(|interruption| interruption.host.clone()).unwrap_or_default(),
        ..Default::default()
    }
}

/// The VM for a list, whether it runs or is only defined.
pub(crate) fn any_vm(state: &State, id: Uuid) -> Option<v1::Vm> {
    let (backup, backup_age_ms) = match vm_backup(state, id, unix_ms()) {
        None => ("", None),
        Some(Backup::None) => ("none", None),
        Some(Backup::Partial) => ("partial", None),
        Some(Backup::Damaged) => ("damaged", None),
        Some(Backup::Empty) => ("empty", None),
        Some(Backup::Old { unix_ms: point_ms }) => ("old", Some(unix_ms().saturating_sub(point_ms))),
        Some(Backup::Complete { unix_ms: point_ms }) => ("complete", Some(unix_ms().saturating_sub(point_ms))),
    };
    let health = Some(super::health(of_vm(state, id, unix_ms())));
    Some(v1::Vm { backup: backup.to_owned(), backup_age_ms, health, ..running_or_defined(state, id)? })
}

fn running_or_defined(state: &State, id: Uuid) -> Option<v1::Vm> {
    if let Some(run) = state.runs.get(&id) {
        return Some(vm(state, run));
    }
    let row = state.definitions.get(&id)?;
    let mut disks = Vec::new();
    for (drive, medium) in runs::drives(state, &row.definition) {
        match medium {
            Medium::Present(disk) => disks.push(v1::VmDisk {
                read_only: drive.read_only,
                device: drive.device.clone(),
                persistent: true,
                cdrom: drive.is_cdrom,
                ..vm_disk(state, disk)
            }),
            // `defined` lists these.
            Medium::Absent(_) => {}
        }
    }
    let hint = stopped_hint(state, row);
    let saved = runs::is_saved(state, &row.definition);
    Some(v1::Vm { state: "stopped".to_owned(), disks, hint, saved, ..defined(state, row) })
}

fn stopped_hint(state: &State, row: &DefinedVm) -> String {
    for (_, medium) in runs::drives(state, &row.definition) {
        if let Medium::Absent(disk) = medium {
            return format!("disk {disk} has left the catalog; {}", runs::absent_hint(state, &row.definition, disk));
        }
    }
    if row.interruption.is_none() {
        return String::new();
    }
    let vm = runs::definition_word(state, &row.definition);
    format!("on the host that is to run it: sdm vm start {vm}; to leave it stopped: sdm vm acknowledge {vm}")
}

fn render(state: &State, definition: &Definition) -> String {
    xml::render(definition, |disk| runs::disk_name_or_id(state, disk))
}

/// With the current layout, an earlier definition differs only by what a user has changed.
fn render_with_layout(state: &State, definition: &Definition, row: &DefinedVm) -> String {
    render(state, &Definition { layout: row.definition.layout.clone(), ..definition.clone() })
}

/// What the cluster lacks while a VM's firmware state is outdated.
pub(crate) const WITHHELD_FIRMWARE: &str =
    "the newest firmware state, which only the VM's last host has; see its worker's log";

/// The VM with its devices and snapshots.
pub(crate) fn whole_vm(state: &State, id: Uuid) -> Option<v1::Vm> {
    let mut vm = any_vm(state, id)?;
    if let Some(row) = state.definitions.get(&id) {
        let text = render_with_layout(state, effective(state, row), row);
        let mut hardware = xml::hardware(&text);
        // A drive that is empty in the definition may have a medium now.
        hardware.retain(|(_, text)| vm.disks.iter().all(|disk| !text.starts_with(&format!("{}:", disk.device))));
        vm.devices = hardware
            .into_iter()
            .map(|(kind, description)| v1::VmDevice { kind: kind.to_owned(), description })
            .collect();
        vm.unmanaged = xml::omissions(&text).iter().map(ToString::to_string).collect();
        if row.is_firmware_outdated {
            vm.unmanaged.push(WITHHELD_FIRMWARE.to_owned());
        }
        if let Some(run) = state.runs.get(&id) {
            vm.pending = pending_changes(state, row, run);
        }
    }
    vm.snapshots = snapshots(state, id);
    Some(vm)
}

/// How the VM will differ after its next start.
fn pending_changes(state: &State, row: &DefinedVm, run: &Run) -> Vec<String> {
    let stored = &row.definition;
    let started = effective(state, row);
    // Disks can be hot-plugged, so the run says which ones the guest has. The XML is compared without the others.
    let is_common = |disk| started.drive_of(disk).is_some() && stored.drive_of(disk).is_some();
    let [old, new] = [started, stored].map(|definition| {
        let mut definition = definition.clone();
        for medium in definition.drives.iter_mut().filter(|drive| drive.is_cdrom) {
            medium.disk = None;
        }
        definition.drives.retain(|drive| drive.is_cdrom || drive.disk.is_some_and(is_common));
        render_with_layout(state, &definition, row)
    });
    let mut changes = xml::differences(&old, &new);
    for disk in stored.disks().filter(|disk| !run.disks.contains_key(disk)) {
        changes.push(format!("disk {} is only in the definition", runs::disk_name_or_id(state, disk)));
    }
    for disk in run.disks.keys().filter(|disk| stored.drive_of(**disk).is_none()) {
        changes.push(format!("disk {} is not in the definition", runs::disk_name_or_id(state, *disk)));
    }
    changes
}

/// The VM's snapshots, joined by name and oldest first.
fn snapshots(state: &State, vm: Uuid) -> Vec<v1::VmSnapshot> {
    let mut disks = runs::VmParts::of(state, vm).written_now();
    let given_up = state.runs.get(&vm).into_iter().flat_map(|run| runs::missing_disks::given_up(state, run));
    let is_defined_writable = |disk: &DiskId| runs::VmParts::of(state, vm).written_now_or_later().contains(disk);
    disks.extend(given_up.map(|disk| disk.id).filter(is_defined_writable));
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for (disk, snapshot) in runs::snapshots_of_vm(state, vm) {
        by_name.entry(&snapshot.name).or_default().push((disk, snapshot));
    }
    let row = state.definitions.get(&vm);
    let current = row.map(|row| render(state, &row.definition)).unwrap_or_default();
    let mut snapshots = Vec::new();
    for (name, parts) in by_name {
        let (first_disk, first) = parts[0];
        let volume = state.snapshot_named(first_disk, name);
        let replica = volume.and_then(|volume| replica_of_anchor(state, first_disk.id, volume));
        let version = parts.iter().find_map(|(_, snapshot)| state.vm_versions.get(&(vm, snapshot.txn)));
        let detached = parts.iter().filter(|(disk, _)| !disks.contains(&disk.id));
        let detached_disks: Vec<String> = detached.map(|(disk, _)| disk.name.to_string()).collect();
        let mut differences = Vec::new();
        let mut unknown_firmware = Vec::new();
        if let Some((version, row)) = version.zip(row) {
            differences = xml::differences(&render_with_layout(state, &version.definition, row), &current);
            let present = row.firmware.0.iter().filter(|(_, text)| !text.is_empty()).map(|(part, _)| part);
            unknown_firmware = present.filter(|part| !version.firmware.0.contains_key(*part)).cloned().collect();
        }
        snapshots.push(v1::VmSnapshot {
            name: name.to_string(),
            description: first.description.clone(),
            created_unix_ms: first.created_unix_ms,
            disks: parts.iter().map(|(disk, _)| disk.name.to_string()).collect(),
            complete: parts.len() - detached_disks.len() == disks.len(),
            separate: parts.iter().any(|(_, snapshot)| snapshot.txn != first.txn),
            has_definition: version.is_some(),
            differences,
            detached_disks,
            unknown_firmware,
            anchor_of: replica.map(|replica| replica.name.to_string()).unwrap_or_default(),
        });
    }
    snapshots.sort_by_key(|snapshot| snapshot.created_unix_ms);
    snapshots
}

pub(crate) fn vm_disk(state: &State, disk: &Disk) -> v1::VmDisk {
    let domain = state.domain_of(disk);
    let volumes = || disk.volumes.iter().filter_map(|id| state.volumes.get(id));
    let chain = volumes()
        .map(|volume| v1::VmDiskLayer { volume_id: volume.id.to_string(), format: volume.format.as_str().to_owned() });
    v1::VmDisk {
        disk_id: disk.id.to_string(),
        disk: disk.name.to_string(),
        domain_id: domain.map(|domain| domain.id.to_string()).unwrap_or_default(),
        domain: domain.map(|domain| domain.name.to_string()).unwrap_or_default(),
        read_only: disk.template,
        virtual_size: volumes().next_back().map_or(0, |leaf| leaf.virtual_size),
        stable_path: domain.map(|domain| stable_path(domain.id.uuid(), disk.id.uuid())).unwrap_or_default(),
        chain: chain.collect(),
        sanlock: domain.is_some_and(|domain| domain.sanlock.is_some()),
        preallocated: state.chain(disk.id).any(|volume| volume.preallocated),
        block: domain.is_some_and(|domain| domain.location.is_block()),
        device: String::new(),
        persistent: false,
        cdrom: false,
    }
}
