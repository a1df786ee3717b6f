//! Refuses the use of a disk whose chain another program has changed under a VM, and says what an operator can do.

use super::run_of_disk;
use super::vm_label;
use super::vm_word;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::runs::ForeignChain;
use crate::tables::txn::Spec;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The message and the hint for each disk that has a foreign chain.
pub fn warnings(state: &State) -> impl Iterator<Item = (String, String)> {
    state.index.foreign_chains.iter().filter_map(|id| {
        let disk = state.disks.get(id)?;
        let chain = disk.foreign_chain.as_deref()?;
        Some((message(state, disk, chain), hint(state, disk, chain)))
    })
}

/// While the VM runs, each live operation compares the chains itself.
pub(crate) fn refuse_use(state: &State, disk: &Disk) -> Result<(), Refusal> {
    let Some(chain) = disk.foreign_chain.as_deref() else { return Ok(()) };
    if run_of_disk(state, disk.id).is_some() {
        return Ok(());
    }
    Err(refusal(state, disk, chain))
}

#[must_use]
pub fn refusal(state: &State, disk: &Disk, chain: &ForeignChain) -> Refusal {
    Refusal::new(Class::Precondition, Reason::ForeignChain, message(state, disk, chain)).hint(hint(state, disk, chain))
}

/// Whether the other program has merged volumes of the disk, which cannot be discarded.
pub(crate) fn is_merged(disk: &Disk, chain: &ForeignChain) -> bool {
    chain.volumes != disk.volumes && chain.volumes.last().is_some_and(|top| disk.volumes.contains(top))
}

/// The volume that the guest wrote instead of the leaf, after the other program committed the leaf into it.
pub(crate) fn overwritten_volume<'s>(state: &'s State, disk: &Disk) -> Option<&'s Volume> {
    let top = disk.foreign_chain.as_ref()?.volumes.last()?;
    let is_below_leaf = disk.volumes.contains(top) && disk.volumes.last() != Some(top);
    if is_below_leaf { state.volumes.get(top) } else { None }
}

/// The volumes below those that the other program has removed from the chain. A commit looks the same as a pull, so
/// they may have been written.
pub(crate) fn merged_into<'s>(state: &'s State, disk: &'s Disk) -> impl Iterator<Item = &'s Volume> {
    let pairs = disk.foreign_chain.iter().flat_map(|chain| chain.volumes.windows(2));
    pairs
        .filter(|pair| state.volumes.get(&pair[1]).is_some_and(|child| child.parent != Some(pair[0])))
        .filter_map(|pair| state.volumes.get(&pair[0]))
        .filter(|row| row.disk == disk.id)
}

/// The operation that resolves the disk's foreign chain.
#[must_use]
pub fn resolution(state: &State, disk: &Disk, committed: bool) -> Spec {
    if committed && let Some(row) = overwritten_volume(state, disk) {
        Spec::RevertSnapshot { disk: disk.id, volume: row.snapshot_id().unwrap_or(row.id), discard_newer: true }
    } else {
        Spec::ResolveDisk { disk: disk.id, committed }
    }
}

pub(crate) fn message(state: &State, disk: &Disk, chain: &ForeignChain) -> String {
    let change = match chain.overlays.last() {
        _ if chain.volumes.is_empty() => "switched it to another file".to_owned(),
        Some(path) => format!("added the overlay {path:?}"),
        None => "merged some of its volumes".to_owned(),
    };
    let vm = vm_label(&chain.vm_name);
    let host = state.worker_label(chain.worker);
    format!("disk {} may lack writes of VM {vm} on host {host}: another program {change}", disk.name)
}

fn hint(state: &State, disk: &Disk, chain: &ForeignChain) -> String {
    let name = &disk.name;
    let host = state.worker_label(chain.worker);
    let commit = format!("to keep the guest's writes, run this on host {host}: sdm disk resolve {name} --commit");
    let discard = format!("sdm disk resolve {name} --discard");
    match run_of_disk(state, disk.id).map(|run| vm_word(state, run)) {
        Some(vm) if chain.volumes == disk.volumes => format!(
            "let that program finish, or commit each overlay with `virsh blockcommit {vm} DEVICE --active --shallow \
             --pivot`; otherwise the disk is blocked when the VM stops"
        ),
        Some(vm) => format!("stop the VM with `sdm vm stop {vm}`, and then see `sdm status` again"),
        None if chain.volumes.is_empty() => {
            format!("import that file if you need the guest's writes; to use the disk without them: {discard}")
        }
        None if is_merged(disk, chain) => commit,
        None => format!("{commit}; to drop them: {discard}"),
    }
}
