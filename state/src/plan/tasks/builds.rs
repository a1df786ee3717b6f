//! Derives the steps that create the disks of a clone, an import or a restore.

use crate::plan::Plan;
use crate::plan::disk_name;
use crate::plan::plan;
use crate::plan::vm::definitions::refuse_running;
use crate::runs;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::catalog::RAW_BLOCK_BYTES;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::tasks::Build;
use crate::tables::tasks::DiskSource;
use crate::tables::tasks::NewDisk;
use crate::tables::tasks::Origin;
use crate::tables::tasks::Upload;
use crate::tables::txn::Spec;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::SEED_BYTES;

/// The task locks what the steps of its first round lock. Those of later rounds differ only in their names.
pub(super) fn plan_build(state: &State, build: &Build) -> Result<Plan, Refusal> {
    let mut locks = Vec::new();
    let mut objects = Vec::new();
    let target = match &build.vms[..] {
        [] => plural(build.disks.len() as u64, "disk"),
        [vm] => {
            objects.push(format!("vm/{vm}"));
            format!("VM {}", runs::vm_label(vm))
        }
        vms => plural(vms.len() as u64, "VM"),
    };
    let summary = match &build.origin {
        Origin::Clone { source, stopped, .. } => {
            if let Some(vm) = *stopped {
                refuse_running(state, vm, "clone").map_err(|refusal| with_snapshot_hint(state, vm, refusal))?;
                locks.push((runs::disks_lock(vm), Mode::Shared));
            }
            format!("clone {} to {target}", runs::vm_label(source))
        }
        Origin::Create => format!("create {target}"),
        Origin::Import => format!("import {target}"),
        Origin::Restore { replica, point, .. } => {
            objects.push(format!("replica/{replica}"));
            locks.push((restore_lock(replica), Mode::Shared));
            format!("restore {target} from point {point} of replica {replica}")
        }
    };
    if let Some(replacement) = build.replacement() {
        refuse_running(state, replacement.vm, "replace the disks of")?;
        locks.push((runs::disks_lock(replacement.vm), Mode::Exclusive));
        for (id, name) in &replacement.old_disks {
            // The last step renames the disk, and must not fail after hours of copying.
            state.refuse_maintenance(state.known_disk(*id)?.1)?;
            state.refuse_taken_name(name)?;
            locks.extend([(Resource::Disk(*id), Mode::Exclusive), disk_name(name)]);
        }
        locks.extend(replacement.new_names.iter().map(disk_name));
    }
    for disk in &build.disks {
        locks.extend(super::held_locks(state, &creation(build, 0, disk)?)?);
    }
    Ok(plan(locks, summary, &objects))
}

/// Keeps a replica from being deleted while it is restored.
pub(crate) fn restore_lock(replica: &Name) -> Resource {
    Resource::Name(format!("restore/{replica}"))
}

fn with_snapshot_hint(state: &State, vm: Uuid, refusal: Refusal) -> Refusal {
    let Some(run) = state.runs.get(&vm) else { return refusal };
    let vm = runs::vm_word(state, run);
    refusal.hint(format!("stop it, or run `sdm vm snapshot {vm} NAME` and pass --snapshot NAME"))
}

/// The step that creates a disk. That of an upload has only estimates, because its client begins the real one.
pub(crate) fn creation(build: &Build, round: usize, new: &NewDisk) -> Result<Spec, Refusal> {
    let name = build.disk_name(round, new)?;
    let description = new.description.clone();
    let domain = new.domain;
    Ok(match new.source {
        DiskSource::Link { disk, snapshot } => Spec::CloneLinked { disk, snapshot, name, description },
        DiskSource::Copy { disk, snapshot, format, preallocated } => Spec::CopyDisk {
            disk,
            snapshot,
            name,
            description,
            to: domain,
            format,
            preallocated,
            collapse: true,
            template: false,
        },
        DiskSource::Empty { size } => {
            Spec::CreateDisk { name, domain, size, format: Format::Qcow2, preallocated: false, description }
        }
        DiskSource::Seed => {
            Spec::CreateDisk { name, domain, size: SEED_BYTES, format: Format::Raw, preallocated: false, description }
        }
        DiskSource::Upload(Upload { file_size, allocated_bytes, .. }) => {
            Spec::ImportDisk { name, domain, format: Format::Qcow2, file_size, allocated_bytes }
        }
    })
}

/// The next step that a new disk needs to get its format, its size and its description.
pub(crate) fn completion(state: &State, new: &NewDisk, disk: DiskId) -> Option<Spec> {
    let leaf = state.chain(disk).last()?;
    if let DiskSource::Upload(upload) = &new.source
        && let Some(format) = upload.format
        && (leaf.format != format || (upload.preallocated && !leaf.preallocated))
    {
        return Some(Spec::ConvertDisk { disk, format, preallocated: upload.preallocated });
    }
    if leaf.virtual_size.div_ceil(RAW_BLOCK_BYTES) < new.size_min.div_ceil(RAW_BLOCK_BYTES) {
        return Some(Spec::ResizeDisk { disk, size: new.size_min });
    }
    let description = new.description.clone();
    let is_upload = matches!(new.source, DiskSource::Upload(_));
    (is_upload && state.disks.get(&disk)?.description != description)
        .then_some(Spec::DescribeDisk { disk, description })
}
