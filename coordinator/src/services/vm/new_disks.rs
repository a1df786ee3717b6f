//! What the disks of created, cloned and imported VMs have in common: the seed, the size, and the label of a medium.

use crate::services::disk::rounded;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::OWNER_LABEL;
use sdm_proto::vm::SEED_BYTES;
use sdm_proto::vm::SEED_SUFFIX;
use sdm_proto::vm::Seed;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs::parsing;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::NewDisk;
use sdm_state::tables::tasks::Upload;
use sdm_vm_xml as xml;

/// Adds the disk of a seed, and returns what a worker writes into it.
pub(super) fn add_seed(disks: &mut Vec<NewDisk>, domain: DomainId, seed: v1::CloudInitSeed) -> Box<Seed> {
    let v1::CloudInitSeed { hostname, ssh_keys, user_data, network_config, uploaded } = seed;
    let upload = DiskSource::Upload(Upload { file_size: SEED_BYTES, ..Upload::default() });
    disks.push(NewDisk::new(SEED_SUFFIX.to_owned(), domain, if uploaded { upload } else { DiskSource::Seed }));
    Box::new(Seed { hostname, ssh_keys, user_data: user_data.into(), network_config })
}

/// Makes the disk grow to `size`, unless that is 0.
pub(super) fn set_size(state: &State, new: &mut NewDisk, size: u64) -> Result<(), Refusal> {
    if size == 0 {
        return Ok(());
    }
    new.size_min = rounded(size)?;
    let (DiskSource::Link { disk, snapshot } | DiskSource::Copy { disk, snapshot, .. }) = new.source else {
        return Ok(());
    };
    let volume = state.chain(disk).find(|volume| Some(volume.id) == snapshot).or(state.chain(disk).last());
    let source_size = volume.map_or(0, |volume| volume.virtual_size);
    if new.size_min < source_size {
        let message = format!("the disk cannot be smaller than its source, which has {}", bytes_text(source_size));
        return Err(Refusal::new(Class::Invalid, Reason::BadSize, message).hint("choose a larger size, or none"));
    }
    Ok(())
}

/// Labels the new disks in the VM's CD-ROM drives, so that its deletion includes them. `reference` says how the definition
/// names a disk.
pub(super) fn label_media(
    state: &State,
    text: &str,
    disks: &mut [NewDisk],
    reference: fn(&NewDisk) -> &str,
) -> Result<(), Refusal> {
    let template = xml::Template::parse(text)?;
    let vm = parsing::choose_id(state, &template, true);
    for medium in xml::cdrom_media(text) {
        if let Some(disk) = disks.iter_mut().find(|disk| reference(disk) == medium) {
            disk.labels.insert(OWNER_LABEL.to_owned(), vm.to_string());
        }
    }
    Ok(())
}
