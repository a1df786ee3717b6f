//! Names what an operation on a whole VM leaves out.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct Noted<R> {
    #[serde(flatten)]
    pub result: R,
    pub notes: Vec<String>,
}

impl<R: Report> Report for Noted<R> {
    fn text(&self) -> String {
        let notes: String = self.notes.iter().map(|note| format!("note: {}\n", one_line(note))).collect();
        notes + &self.result.text()
    }
}

/// Prints the result with its notes. A dry run has printed its plan and has no result, so its notes are warnings.
pub(super) fn print(context: &Context, result: Option<impl Report>, notes: Vec<String>) -> Result<ExitCode, Failure> {
    let Some(result) = result else {
        warn(context, &notes);
        return Ok(ExitCode::Done);
    };
    context.printer.print(&Noted { result, notes })
}

pub fn warn(context: &Context, notes: &[String]) {
    for note in notes {
        context.printer.warn(note, "");
    }
}

/// The parts whose data sdm does not have. `label` is a phrase such as "not moved".
pub(super) fn unmanaged(vm: &v1::Vm, label: &str) -> Vec<String> {
    if !vm.defined {
        return vec![format!(
            "{label}: any disk outside the catalog; sdm cannot name those without a stored definition"
        )];
    }
    let mut notes: Vec<String> = vm.unmanaged.iter().map(|part| format!("{label}: {part}")).collect();
    for v1::AbsentDrive { device, disk_id, .. } in &vm.absent_drives {
        notes.push(format!("{label}: disk {disk_id} of drive {device}, which is not in the catalog"));
    }
    notes
}

/// Those parts, and the read-only disks that are relevant.
pub fn left_out(vm: &v1::Vm, label: &str, is_relevant: impl Fn(&v1::VmDisk) -> bool) -> Vec<String> {
    let mut notes = unmanaged(vm, label);
    for disk in vm.disks.iter().filter(|disk| disk.read_only && is_relevant(disk)) {
        notes.push(format!("{label}: disk {}, which the VM only reads", disk.disk));
    }
    // Only the disks of the running guest are changed, so those of its next start may differ.
    for change in &vm.pending {
        notes.push(format!("pending until the next start: {change}"));
    }
    notes
}
