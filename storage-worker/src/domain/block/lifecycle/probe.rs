//! Probes a block domain's storage. It has no file system, so none of those features applies, and nothing is written.

use sdm_proto::block::LunFault;
use sdm_proto::block::LunFaultKind;
use sdm_proto::storage::Mount;
use sdm_proto::storage::StorageProbe;

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Storage;
use sdm_host_io::mapper;
use sdm_proto::location::DomainRoot;

/// The faults that are cheap enough to look for in every probe.
pub(in crate::domain::block) fn find_faults(luns: &Luns, needs_mapper: bool) -> Result<Vec<LunFault>, DomainError> {
    let mut faults = Vec::new();
    let mut add = |kind, position: usize| faults.push(LunFault { kind, lun: position as u8 });
    if let Some(position) = luns.unlabeled.first() {
        add(LunFaultKind::LabelLost, *position);
    }
    if luns.header()?.has_damaged_copy() {
        add(LunFaultKind::HeaderDamaged, 0);
    }
    for (position, lun) in luns.present() {
        if lun.properties()?.is_read_only {
            add(LunFaultKind::ReadOnly, position);
            break;
        }
    }
    if needs_mapper && luns.all[0].properties()?.is_device && !mapper::is_running() {
        add(LunFaultKind::NoMapper, 0);
    }
    for (position, _) in luns.moved() {
        add(LunFaultKind::PathChanged, position);
    }
    Ok(faults)
}

/// Also reads the last block that the domain uses of each LUN, because a host can remember a size that is outdated.
pub async fn probe_storage<S: Storage>(storage: &S, root: &DomainRoot) -> Result<StorageProbe, DomainError> {
    let luns = Luns::open(storage, root).await?;
    let mut mount = Mount { options: vec![format!("sector={}", luns.geometry().sector_bytes())], ..Mount::default() };
    for (lun, known) in luns.all.iter().zip(&luns.layout().luns) {
        let properties = lun.properties()?;
        let block_bytes = DIRECT_ALIGNMENT as u64;
        Area::new(lun, known.bytes - block_bytes, block_bytes).read()?;
        mount.file_system = if properties.is_device { "block" } else { "block-file" }.to_owned();
        mount.read_only |= properties.is_read_only;
    }
    Ok(StorageProbe { mount, ..StorageProbe::default() })
}
