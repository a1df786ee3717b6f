//! Starts the tasks that import a VM, move its disks, or delete a snapshot from them.

use super::new_disks;
use crate::consensus::core::Core;
use crate::present;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::services::disk::rounded;
use sdm_proto::ids::DomainId;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Firmware;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::tasks::Build;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::NewDisk;
use sdm_state::tables::tasks::Origin;
use sdm_state::tables::tasks::Upload;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;

pub(crate) async fn import_vm(core: &Core, request: v1::ImportVmRequest) -> Result<MutationResult, Refusal> {
    let v1::ImportVmRequest { header, xml: text, firmware, domain, disks, source_fingerprint } = request;
    let name = xml::Template::parse(&text)?.name().to_owned();
    if !(1..=RUN_DISKS_MAX).contains(&disks.len()) {
        let message = format!("an imported VM has 1 to {RUN_DISKS_MAX} disks");
        return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint("sdm vm import --help"));
    }
    // The estimates are not hashed, because a dry run has better ones than the request that follows it.
    let mut hash = RequestHash::of("vm-import").text("xml", &text).map("firmware", &firmware).text("domain", &domain);
    hash = hash.text("source", &source_fingerprint);
    for disk in &disks {
        hash =
            hash.text("disk", &disk.name).number("size", disk.size).flag("empty", disk.empty).flag("seed", disk.seed);
    }
    let firmware = Firmware::new(firmware)?;
    let spec = |state: &State| {
        let domain = resolve::domain(state, &domain)?.id;
        let seed = disks.iter().any(|disk| disk.seed).then(Box::default);
        let mut disks = disks.iter().map(|disk| imported_disk(disk, domain)).collect::<Result<Vec<_>, _>>()?;
        new_disks::label_media(state, &text, &mut disks, |disk| &disk.name)?;
        let build = Build {
            origin: Origin::Import,
            vms: vec![name],
            xml: text.into(),
            kept_macs: Vec::new(),
            firmware,
            disks,
            seed,
            notes: Vec::new(),
        };
        Ok(Spec::Task(Box::new(Goal::Build(build))))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

fn imported_disk(disk: &v1::ImportedDisk, domain: DomainId) -> Result<NewDisk, Refusal> {
    let &v1::ImportedDisk { size, file_size, allocated_bytes, .. } = disk;
    let mut size_min = 0;
    let source = if disk.seed {
        DiskSource::Seed
    } else if disk.empty {
        DiskSource::Empty { size: rounded(size)? }
    } else {
        size_min = if size == 0 { 0 } else { rounded(size)? };
        DiskSource::Upload(Upload { file_size, allocated_bytes, ..Upload::default() })
    };
    Ok(NewDisk { size_min, ..NewDisk::new(resolve::new_name(&disk.name)?.into(), domain, source) })
}

pub(crate) async fn move_vm(core: &Core, request: v1::MoveVmRequest) -> Result<MutationResult, Refusal> {
    let v1::MoveVmRequest { header, vm, to_domain, keep_sharing } = request;
    let hash = RequestHash::of("vm-move").text("vm", &vm).text("to", &to_domain).flag("keep-sharing", keep_sharing);
    let spec = |state: &State| {
        let vm = runs::find_vm(state, &vm)?;
        let disks = runs::VmParts::of(state, vm).whole()?.iter().map(|disk| disk.id).collect();
        let to = resolve::domain(state, &to_domain)?.id;
        Ok(Spec::Task(Box::new(Goal::MoveVm { vm, disks, to, keep_sharing })))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn delete_vm_snapshot(
    core: &Core,
    request: v1::DeleteVmSnapshotRequest,
) -> Result<MutationResult, Refusal> {
    let v1::DeleteVmSnapshotRequest { header, vm, snapshot } = request;
    let hash = RequestHash::of("vm-delete-snapshot").text("vm", &vm).text("snapshot", &snapshot);
    let spec = |state: &State| {
        let vm = runs::find_vm(state, &vm)?;
        let mut disks = runs::VmParts::of(state, vm).whole()?;
        let name =
            resolve::new_name(&present::whole_vm(state, vm).unwrap_or_default().snapshot_named(&snapshot)?.name)?;
        // The snapshot is also on the disks that the VM had at that time. Another VM may rely on it by now.
        for (disk, found) in runs::snapshots_of_vm(state, vm) {
            let has_other_vm = runs::definitions_of(state, disk.id).any(|other| other.id != vm)
                || state.attachments_of(disk.id).next().is_some();
            if found.name == name && !has_other_vm && disks.iter().all(|own| own.id != disk.id) {
                disks.push(disk);
            }
        }
        let id_on = |disk: &Disk| Some((disk.id, state.snapshot_named(disk, &name)?.snapshot_id()?));
        let snapshots = disks.into_iter().filter_map(id_on).collect();
        Ok(Spec::Task(Box::new(Goal::DeleteVmSnapshot { vm, name, snapshots })))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}
