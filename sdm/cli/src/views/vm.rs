//! The text forms of a running VM.

use super::list::Fields;
use super::list::Row;
use super::list::unless_empty;
use crate::output::bytes_text;
use sdm_proto::human::plural;
use sdm_proto::wire::v1;

fn state_and_reason(vm: &v1::Vm) -> String {
    if vm.state_reason.is_empty() { vm.state.clone() } else { format!("{} ({})", vm.state, vm.state_reason) }
}

fn hosts(vm: &v1::Vm) -> String {
    if vm.incoming_worker.is_empty() { vm.worker.clone() } else { format!("{} -> {}", vm.worker, vm.incoming_worker) }
}

impl Row for v1::Vm {
    const HEADINGS: &'static [&'static str] = &["NAME", "STATE", "HOST", "DISKS", "UUID"];
    const EMPTY_TEXT: &'static str = "No running VMs found. Start one on its host with: sdm vm start FILE";

    fn cells(&self) -> Vec<String> {
        let disks: Vec<_> = self.disks.iter().map(|disk| disk.disk.as_str()).collect();
        vec![self.name.clone(), state_and_reason(self), hosts(self), disks.join(", "), self.id.clone()]
    }
}

impl Fields for v1::Vm {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields =
            vec![("name", self.name.clone()), ("uuid", self.id.clone()), ("state", state_and_reason(self))];
        fields.extend((!self.state_text.is_empty()).then(|| ("", format!("the guest {}", self.state_text))));
        fields.push(("host", hosts(self)));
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
        fields.extend(unless_empty("next", &self.hint));
        fields
    }
}
