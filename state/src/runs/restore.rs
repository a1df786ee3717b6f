//! What a restored cluster knows about running VMs. Their disks and chains may have changed since the backup, so a
//! host's links stay as they are until the catalog has caught up and the host has registered the VM again.

use crate::live::txn_of_disk;
use crate::state::State;
use crate::tables::attachments::Attachment;
use sdm_proto::ids::DiskId;
use sdm_proto::token::Token;

/// Whether the side or attachment with this token was granted before the restore.
pub(crate) fn is_from_backup(state: &State, token: Token) -> bool {
    state.meta.restored.as_ref().is_some_and(|restored| token.epoch <= restored.epoch)
}

/// Whether `sdm backup reconcile` may still replace the disk's placement.
pub(crate) fn is_unreconciled(state: &State, id: DiskId) -> bool {
    let Some(disk) = state.meta.restored.as_ref().and_then(|_| state.disks.get(&id)) else { return false };
    // A domain that was created after the restore is never adopted, but workers reach it.
    let is_reached = |domain| state.workers.values().any(|worker| worker.reaches(domain));
    let is_unread =
        state.domain_of(disk).is_some_and(|domain| domain.adopted_epoch.is_none() && !is_reached(domain.id));
    state.is_suspended() || is_unread || !state.is_legal(disk)
}

/// Whether the catalog's placement may lack files that the attachment's host uses.
pub(crate) fn is_link_unknown(state: &State, attachment: &Attachment) -> bool {
    (attachment.vm().is_some() && is_from_backup(state, attachment.token))
        || (is_unreconciled(state, attachment.disk) && txn_of_disk(state, attachment.disk).is_none())
}
