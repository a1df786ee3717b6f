//! Compares the metadata and the stamps of a placement with the catalog, to find what has happened since the backup.

use crate::services::backup::recovery_chain;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use sdm_proto::stamp::Stamp;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::State;
use sdm_state::has_pending_metadata;
use sdm_state::holding_replica;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::later_changes::LaterChange;
use std::collections::BTreeSet;

/// The metadata cuts a long name, but keeps more bytes than this.
const UNCUT_NAME_BYTES: usize = 64;

/// The clusters that may have used a domain after the backup: the one that made the backup, and the domain's last owner.
pub(super) fn later_clusters(state: &State, owner: ClusterId) -> Vec<ClusterId> {
    let ancestor = state.meta.restored.as_ref().and_then(|restored| restored.ancestors.last().copied());
    ancestor.into_iter().chain([owner]).filter(|cluster| *cluster != state.cluster_id()).collect()
}

/// The newest stamp of one of those clusters that `is_known` does not accept.
fn later_stamp(image: &wire::FoundImage, clusters: &[ClusterId], is_known: impl Fn(&Stamp) -> bool) -> Option<Stamp> {
    let stamps = image.stamps.iter().filter_map(|name| name.parse::<Stamp>().ok());
    stamps.filter(|stamp| clusters.contains(&stamp.cluster) && !is_known(stamp)).max_by_key(|stamp| stamp.index)
}

/// Whether the log calls it garbage, although a history that the log has lost has used the placement. That happens if the
/// backup is of a log that was rolled back. The trash has its own finding.
pub(super) fn was_used(row: &Garbage, image: &wire::FoundImage, clusters: &[ClusterId]) -> bool {
    let is_published = image.kind() == wire::found_image::Kind::Placement;
    let is_of_other_txn = row.kind == Kind::ClosedAttempt && image.transaction_id != row.txn.to_string();
    let has_later_stamp = later_stamp(image, clusters, |stamp| row.stamps.contains(stamp)).is_some();
    // An orphan is held because of such doubts, or an operator has decided about it.
    let is_decided = row.trash.is_some() || row.kind == Kind::Orphan;
    is_published && !is_decided && (is_of_other_txn || has_later_stamp)
}

pub(super) fn was_revived(
    state: &State,
    placement: &Placement,
    image: &wire::FoundImage,
    clusters: &[ClusterId],
) -> bool {
    let is_legal = recovery_chain::chain(image).is_ok_and(|chain| chain.last().is_some_and(|top| !top.illegal));
    // The backup may be from before the deletion reached the metadata.
    let was_projected = !has_pending_metadata(state, placement.id);
    is_legal && (was_projected || later_stamp(image, clusters, |stamp| placement.stamps.contains(stamp)).is_some())
}

/// What is needed to compare the placements of one domain.
pub(super) struct Comparison<'a> {
    pub state: &'a State,
    /// See [`later_clusters`].
    pub clusters: &'a [ClusterId],
    /// The domains that this reconcile has read.
    pub read_domains: &'a BTreeSet<DomainId>,
}

impl Comparison<'_> {
    /// The gravest difference between a disk and the placement that it has or gets.
    pub(super) fn change_of(
        &self,
        disk: &Disk,
        placement: &Placement,
        image: &wire::FoundImage,
    ) -> Option<LaterChange> {
        let state = self.state;
        let top = *recovery_chain::chain(image).ok()?.last()?;
        let departure = later_stamp(image, self.clusters, |stamp| placement.stamps.contains(stamp));
        if let Some(domain) = departure.and_then(|stamp| stamp.destination)
            && !self.is_read(domain)
        {
            return Some(LaterChange::Moved(domain));
        }
        let was_legal = state.disks.get(&disk.id).is_none_or(|known| self.was_legal(known));
        if top.illegal && was_legal {
            return Some(LaterChange::Deleted);
        }
        // The metadata of a replica's retired chain keeps its former name.
        if holding_replica(state, disk.id).is_some() {
            return None;
        }
        if let (Ok(replica), Ok(source)) = (image.replica.parse::<Name>(), image.replica_source.parse::<Name>())
            && !state.disks.contains(&disk.id)
            && disk.name.as_str() == format!("{replica}.{source}")
        {
            return Some(LaterChange::OfReplica { replica, source });
        }
        // The volumes that oVirt has made can have different names.
        let is_comparable = placement.token.epoch > 0 && !has_pending_metadata(state, placement.id);
        let is_renamed = is_comparable && !is_same_name(disk.stored_name(), &top.disk_name);
        is_renamed.then(|| LaterChange::Renamed(top.disk_name.clone()))
    }

    fn is_read(&self, id: DomainId) -> bool {
        self.read_domains.contains(&id) || self.state.domains.get(&id).is_some_and(|row| row.adopted_epoch.is_some())
    }

    /// An operator's mark is older than the backup, and explains the metadata.
    fn was_legal(&self, disk: &Disk) -> bool {
        let leaf = self.state.chain(disk.id).last();
        leaf.is_none_or(|leaf| leaf.illegal_mark.as_ref().is_none_or(|mark| mark.by.is_empty()))
    }
}

fn is_same_name(known: &str, found: &str) -> bool {
    found.is_empty() || found == known || (found.len() >= UNCUT_NAME_BYTES && known.starts_with(found))
}
