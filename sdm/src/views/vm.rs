//! Table and JSON forms of a running VM.

use super::list::Fields;
use super::list::Row;
use crate::output::bytes_text;
use sdm_proto::human::plural;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct VmView {
    /// libvirt's UUID.
    id: String,
    pub name: String,
    /// running, migrating, paused, frozen or unknown.
    state: String,
    /// Why the guest is or may be paused or frozen; otherwise null.
    state_reason: Option<String>,
    state_text: String,
    worker_id: String,
    worker: String,
    /// Null unless the VM is migrating.
    incoming_worker: Option<String>,
    /// Cluster clock, milliseconds.
    since_ms: u64,
    disks: Vec<VmDiskView>,
    transaction_ids: Vec<String>,
    hint: String,
    /// Whether sanlock can fence it.
    leased: bool,
}

#[derive(Serialize)]
pub struct VmDiskView {
    disk_id: String,
    disk: String,
    domain_id: String,
    domain: String,
    read_only: bool,
    virtual_size: u64,
    stable_path: String,
    /// Root first.
    chain: Vec<LayerView>,
    sanlock: bool,
    preallocated: bool,
}

#[derive(Serialize)]
struct LayerView {
    volume_id: String,
    format: String,
}

impl From<v1::Vm> for VmView {
    fn from(vm: v1::Vm) -> Self {
        Self {
            id: vm.id,
            name: vm.name,
            state: vm.state,
            state_reason: Some(vm.state_reason).filter(|reason| !reason.is_empty()),
            state_text: vm.state_text,
            worker_id: vm.worker_id,
            worker: vm.worker,
            incoming_worker: Some(vm.incoming_worker).filter(|name| !name.is_empty()),
            since_ms: vm.since_ms,
            disks: vm.disks.into_iter().map(VmDiskView::from).collect(),
            transaction_ids: vm.transaction_ids,
            hint: vm.hint,
            leased: vm.leased,
        }
    }
}

impl From<v1::VmDisk> for VmDiskView {
    fn from(disk: v1::VmDisk) -> Self {
        let layer = |layer: v1::VmDiskLayer| LayerView { volume_id: layer.volume_id, format: layer.format };
        Self {
            disk_id: disk.disk_id,
            disk: disk.disk,
            domain_id: disk.domain_id,
            domain: disk.domain,
            read_only: disk.read_only,
            virtual_size: disk.virtual_size,
            stable_path: disk.stable_path,
            chain: disk.chain.into_iter().map(layer).collect(),
            sanlock: disk.sanlock,
            preallocated: disk.preallocated,
        }
    }
}

impl VmView {
    fn state_and_reason(&self) -> String {
        self.state_reason.as_ref().map_or_else(|| self.state.clone(), |reason| format!("{} ({reason})", self.state))
    }

    fn hosts(&self) -> String {
        self.incoming_worker.as_ref().map_or_else(|| self.worker.clone(), |to| format!("{} -> {to}", self.worker))
    }
}

impl Row for VmView {
    const HEADINGS: &'static [&'static str] = &["NAME", "STATE", "HOST", "DISKS", "UUID"];
    const EMPTY_TEXT: &'static str = "No running VMs found. Start one on its host with: sdm vm start FILE";

    fn cells(&self) -> Vec<String> {
        let disks: Vec<_> = self.disks.iter().map(|disk| disk.disk.as_str()).collect();
        vec![self.name.clone(), self.state_and_reason(), self.hosts(), disks.join(", "), self.id.clone()]
    }
}

impl Fields for VmView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields =
            vec![("name", self.name.clone()), ("uuid", self.id.clone()), ("state", self.state_and_reason())];
        fields.extend((!self.state_text.is_empty()).then(|| ("", format!("the guest {}", self.state_text))));
        fields.push(("host", self.hosts()));
        if self.disks.iter().any(|disk| disk.sanlock && !disk.read_only) {
            let held = "QEMU holds a lease for each writable disk";
            let missing = "QEMU's leases are missing or not confirmed yet, so a host failure needs confirm-down";
            fields.push(("sanlock", if self.leased { held } else { missing }.to_owned()));
        }
        for disk in &self.disks {
            let (size, volumes) = (bytes_text(disk.virtual_size), plural(disk.chain.len() as u64, "volume"));
            let access = if disk.read_only { ", read-only" } else { "" };
            fields.push(("disk", format!("{} in {} ({size}, {volumes}{access})", disk.disk, disk.domain)));
            fields.push(("", disk.stable_path.clone()));
        }
        fields.extend(self.transaction_ids.iter().map(|id| ("in progress", format!("sdm txn show {id}"))));
        fields.extend((!self.hint.is_empty()).then(|| ("next", self.hint.clone())));
        fields
    }
}
