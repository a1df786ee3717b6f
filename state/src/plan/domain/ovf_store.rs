//! Protects OVF_STORE disks. oVirt imports a domain's VMs and templates from them, so they must stay as they are.

use crate::state::State;
use crate::tables::txn::Spec;
use sdm_proto::ovirt::DiskType;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Refuses to give such a disk to a guest or to change it. An operator can delete it after marking it illegal.
pub(crate) fn refuse_use(state: &State, spec: &Spec) -> Result<(), Refusal> {
    let description = spec.describe();
    if description.allows_ovf_store {
        return Ok(());
    }
    let Some(disk) = description.disk else { return Ok(()) };
    let Some(disk) = state.disks.get(&disk).filter(|disk| disk.disk_type() == DiskType::OvfStore) else {
        return Ok(());
    };
    let is_deletion = matches!(spec, Spec::DeleteDisk { .. });
    if is_deletion && !state.is_legal(disk) {
        return Ok(());
    }
    let message = format!("disk {} holds oVirt's VM definitions (OVF_STORE) and must stay unchanged", disk.name);
    let hint = match disk.volumes.last() {
        Some(volume) if is_deletion => format!(
            "if the domain will never return to oVirt, run `sdm volume set-illegal {volume} --reason TEXT`, then retry"
        ),
        Some(_) | None => format!("to read the definitions, export the tar file: sdm disk export {} FILE", disk.name),
    };
    Err(Refusal::new(Class::Precondition, Reason::OvfStoreDisk, message).hint(hint))
}
