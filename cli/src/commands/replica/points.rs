//! Prepares the point that a restore reads from a directory, and warns of what it lacks.

use super::file_tests;
use super::salvage::Salvaged;
use super::salvage::salvage;
use crate::context::Context;
use crate::output::Failure;
use sdm_mirror::directory::StoredChain;
use sdm_mirror::directory::StoredReplica;
use sdm_mirror::selection::Chosen;
use sdm_mirror::selection::Selection;
use sdm_proto::order::ManifestVm;
use sdm_proto::values::points::missing_disk_note;
use sdm_vm_xml::Template;

/// A point whose disks can be read.
pub(super) struct ChosenPoint {
    pub name: String,
    pub disks: Vec<ChosenDisk>,
    pub vm: Option<ManifestVm>,
}

pub(super) struct ChosenDisk {
    pub source: String,
    pub chain: StoredChain,
    /// Set if the chain is damaged. It is then read instead.
    pub salvaged: Option<Salvaged>,
}

pub(super) async fn choose(
    context: &Context,
    selection: &Selection<'_>,
    stored: &StoredReplica,
) -> Result<ChosenPoint, Failure> {
    let mut tests = file_tests(context);
    let Chosen { point, disks: wanted, skipped } = selection.choose(stored, &mut tests).await?;
    if let Some(newest) = skipped {
        let message =
            format!("point {} is restored, because the newer ones up to {} are incomplete", point.name, newest.name);
        context.printer.warn(&message, "`sdm replica show` with --dir says what they lack");
    }
    let mut disks = Vec::new();
    for (disk, chain) in wanted {
        let source = disk.source.to_string();
        let Some(chain) = chain else {
            let (chain, salvaged) = salvage(context, disk, &mut tests).await?;
            disks.push(ChosenDisk { source, chain, salvaged: Some(salvaged) });
            continue;
        };
        for file in chain.files.iter().filter(|file| file.digest.is_none()) {
            let message = format!("{} cannot be verified, because its manifest has no digest", file.path.display());
            context.printer.warn(&message, "");
        }
        disks.push(ChosenDisk { source, chain: chain.clone(), salvaged: None });
    }
    let name = point.name.to_string();
    if !selection.disks.is_empty() {
        return Ok(ChosenPoint { name, disks, vm: None });
    }
    for disk in &point.missing {
        context.printer.warn(&missing_disk_note(&name, disk), "");
    }
    if let Some(defect) = &point.vm_defect {
        context.printer.warn(&format!("the VM of point {name} is not verified: {defect}"), "");
    }
    if !point.is_own_vm
        && let Some(vm) = &point.vm
    {
        warn_of_later_vm(context, vm, &disks);
    }
    Ok(ChosenPoint { name, disks, vm: point.vm.clone() })
}

/// A directory of release 0.4 has only the VMs of its newest points.
fn warn_of_later_vm(context: &Context, vm: &ManifestVm, disks: &[ChosenDisk]) {
    context.printer.warn("the VM gets the definition and the firmware state of a later point", "");
    let used = Template::parse(&vm.xml).map(|template| template.disks()).unwrap_or_default();
    for ChosenDisk { source, .. } in disks.iter().filter(|disk| used.iter().all(|own| own.disk != disk.source)) {
        let message = format!("disk {source} is restored, but that definition does not have it");
        context.printer.warn(&message, "add the new disk afterwards: sdm vm attach VM DISK --persistent");
    }
}
