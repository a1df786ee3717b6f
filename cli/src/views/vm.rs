//! The text forms of a VM and of its snapshots.

use super::cells::health_fields;
use super::cells::health_word;
use super::list::Fields;
use super::list::Row;
use super::list::unless_empty;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::or_dash;
use sdm_proto::human::known_utc_text;
use sdm_proto::human::plural;
use sdm_proto::wire::v1;

/// More names would make every row of the list wide.
const LISTED_DISKS_MAX: usize = 3;

fn state_and_reason(vm: &v1::Vm) -> String {
    if !vm.interrupted_on.is_empty() {
        return format!("{} (died with host {})", vm.state, vm.interrupted_on);
    }
    if vm.saved {
        return format!("{} (saved)", vm.state);
    }
    if vm.state_reason.is_empty() { vm.state.clone() } else { format!("{} ({})", vm.state, vm.state_reason) }
}

fn hosts(vm: &v1::Vm) -> String {
    if vm.incoming_worker.is_empty() { or_dash(&vm.worker) } else { format!("{} -> {}", vm.worker, vm.incoming_worker) }
}

fn backup_text(vm: &v1::Vm) -> String {
    vm.backup_age_ms.map_or_else(|| or_dash(&vm.backup), |age_ms| format!("{} old", age_text(age_ms)))
}

impl Row for v1::Vm {
    const HEADINGS: &'static [&'static str] =
        &["NAME", "STATE", "HOST", ">MEMORY", "ADDRESS", "+DISKS", "BACKUP", "HEALTH", "+UUID", "!ABSENT DISKS"];
    const EMPTY_TEXT: &'static str = "No VMs found. To create one: sdm vm create NAME --image FILE";

    fn cells(&self) -> Vec<String> {
        let mut disks: Vec<_> = self.disks.iter().map(|disk| disk.disk.clone()).collect();
        let absent: Vec<&str> = self.absent_drives.iter().map(|drive| drive.device.as_str()).collect();
        if disks.len() > LISTED_DISKS_MAX {
            let others = disks.split_off(LISTED_DISKS_MAX - 1);
            disks.push(format!("and {} more", others.len()));
        }
        vec![
            self.name.clone(),
            state_and_reason(self),
            hosts(self),
            if self.memory_bytes == 0 { or_dash("") } else { bytes_text(self.memory_bytes) },
            or_dash(self.addresses.first().map_or("", String::as_str)),
            disks.join(", "),
            backup_text(self),
            health_word(self.health.as_ref()),
            self.id.clone(),
            absent.join(", "),
        ]
    }
}

impl Fields for v1::Vm {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields =
            vec![("name", self.name.clone()), ("uuid", self.id.clone()), ("state", state_and_reason(self))];
        if !self.state_text.is_empty() {
            fields.push(("", format!("the guest {}", self.state_text)));
        }
        fields.extend(health_fields(self.health.as_ref()));
        fields.push(("host", hosts(self)));
        fields.extend(self.addresses.iter().map(|address| ("address", address.clone())));
        if !self.addresses_note.is_empty() {
            fields.push(("address", format!("unknown: {}", self.addresses_note)));
        }
        fields.extend(unless_empty("emulator", &self.qemu));
        fields.extend(unless_empty("known faults", &self.qemu_faults.join(", ")));
        fields.push(("definition", if self.defined { "stored in the cluster" } else { "not stored" }.to_owned()));
        fields.extend(unless_empty("firmware state", &self.firmware.join(", ")));
        fields.push(("backup", backup_text(self)));
        let needs_leases = self.disks.iter().any(|disk| disk.sanlock && !disk.read_only);
        if self.state != "stopped" && needs_leases {
            let held = "QEMU holds a lease for each writable disk";
            let missing = "QEMU's leases are missing or not confirmed yet, so a host failure needs confirm-down";
            fields.push(("sanlock", if self.leased { held } else { missing }.to_owned()));
        }
        for disk in &self.disks {
            let size = bytes_text(disk.virtual_size);
            let volumes = plural(disk.chain.len() as u64, "volume");
            let access = if disk.read_only { ", read-only" } else { "" };
            let until = if self.defined && !disk.persistent { ", until the VM stops" } else { "" };
            let device = if disk.device.is_empty() { String::new() } else { format!("{}: ", disk.device) };
            fields.push((
                if disk.cdrom { "cdrom" } else { "disk" },
                format!("{device}{} in {} ({size}, {volumes}{access}{until})", disk.disk, disk.domain),
            ));
            fields.push(("", disk.stable_path.clone()));
        }
        for v1::AbsentDrive { device, disk_id, .. } in &self.absent_drives {
            fields.push(("absent disk", format!("{device}: disk {disk_id} is not in the catalog")));
        }
        fields.extend(self.devices.iter().map(|device| ("device", format!("{} {}", device.kind, device.description))));
        fields.extend(self.pending.iter().map(|change| ("pending", change.clone())));
        if !self.pending.is_empty() {
            fields.push(("", "these changes apply at the next start".to_owned()));
        }
        fields.extend(self.transaction_ids.iter().map(|id| ("in progress", format!("sdm txn show {id}"))));
        fields.extend(unless_empty("next", &self.hint));
        fields
    }
}

impl Row for v1::VmSnapshot {
    const HEADINGS: &'static [&'static str] = &["NAME", "CREATED", "~DISKS", "~DESCRIPTION"];
    const EMPTY_TEXT: &'static str = "No snapshots found. Take one with: sdm vm snapshot VM NAME";

    fn cells(&self) -> Vec<String> {
        let mut disks = if self.complete { "all".to_owned() } else { format!("only {}", self.disks.join(", ")) };
        if self.complete && !self.detached_disks.is_empty() {
            disks += &format!(", and the detached {}", self.detached_disks.join(", "));
        }
        if self.separate {
            disks += " (taken separately)";
        }
        vec![
            self.name.clone(),
            or_dash(&known_utc_text(self.created_unix_ms).unwrap_or_default()),
            disks,
            or_dash(&self.description),
        ]
    }
}
