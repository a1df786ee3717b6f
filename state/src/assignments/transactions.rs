//! Chooses the order for a transaction's step or job, and derives those that work on a volume in place.

use super::OrderWithStream;
use super::volumes::catalog_volumes;
use crate::chain_plan_operations;
use crate::immediate_operations;
use crate::plan::disk::volumes::hashed_volume;
use crate::plan::increments::export_form;
use crate::replicas;
use crate::replicas::expiry;
use crate::replicas::health;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Volume;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Attempt;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::CommitAction;
use sdm_proto::order::CommitLayer;
use sdm_proto::order::CreateDomain;
use sdm_proto::order::HashVolume;
use sdm_proto::order::LocalPlacement;
use sdm_proto::order::MergeInPlace;
use sdm_proto::order::Order;
use sdm_proto::order::ResizeVolume;

impl State {
    pub(super) fn txn_order(&self, worker: WorkerId, txn: TxnId, attempt: &Attempt) -> Option<OrderWithStream> {
        let txn = self.txns.get(&txn)?;
        if let Some((disk, volume)) = hashed_volume(self, txn) {
            return Some((self.hash_order(txn, disk, volume)?, None));
        }
        if txn.live().is_some() {
            return self.live_order(txn, attempt);
        }
        let order = match &txn.spec {
            Spec::CreateDomain { name, path, local, ownership } => {
                let location = Location::File { path: path.clone(), local: *local };
                Order::CreateDomain(CreateDomain {
                    domain: self.root_at(attempt.token.domain(self.cluster_id()), location),
                    token: attempt.token.to_string(),
                    ownership: ownership.clone(),
                    description: name.to_string(),
                    ovirt_checksum: self.uses_ovirt_checksum(),
                })
            }
            Spec::Domain(change) => self.domain_order(txn, attempt, change)?,
            Spec::CreateDisk { domain, description, preallocated: false, .. } => {
                self.create_order(txn, attempt, *domain, description)?
            }
            Spec::ResizeDisk { disk, size } => self.resize_order(txn, attempt, *disk, *size)?,
            Spec::DeleteSnapshot { disk, volume, .. } if txn.merge_stage() == Some(MergeStage::Write) => {
                if txn.merges_by(MergeMethod::CommitDown) {
                    self.commit_order(txn, attempt, *disk, *volume)?
                } else {
                    self.merge_order(attempt, *disk, *volume)?
                }
            }
            Spec::Noop { .. } => Order::Noop,
            Spec::ImportDisk { name, domain, format, file_size, allocated_bytes } => {
                let marker = txn.marker.as_ref()?;
                let volume = Volume {
                    file_size: *file_size,
                    allocated_bytes: *allocated_bytes,
                    ..Volume::new(*marker.volumes.first()?, marker.disk?, *format, 0)
                };
                return self.import_order(txn, attempt, *domain, name, &volume);
            }
            Spec::ExportDisk { disk } => {
                let leaf = self.volumes.get(self.disks.get(disk)?.volumes.last()?)?;
                return self.export_order(attempt, *disk, vec![leaf.into()], None, None);
            }
            Spec::ExportChain { disk, snapshot, format, form, .. } => {
                let form = export_form(self, *disk, *snapshot, form.as_ref()).ok()?;
                let chain = catalog_volumes(self.seen_chain(*disk, *snapshot));
                return self.export_order(
                    attempt,
                    *disk,
                    chain,
                    self.export_conversion(*disk, *snapshot, *format),
                    form,
                );
            }
            Spec::MoveDisk { disk, to } => return self.move_order(worker, txn, attempt, *disk, *to),
            Spec::AcceptVolume { .. } | Spec::VerifyVolume { .. } | Spec::Vm(_) | immediate_operations!() => {
                return None;
            }
            Spec::RelocateDisk { .. } | chain_plan_operations!() => return self.build_order(worker, txn, attempt),
        };
        Some((order, None))
    }

    /// The disk's placement, with the token that its mark must carry.
    fn marked_placement(&self, disk: DiskId) -> Option<LocalPlacement> {
        let row = self.placements.get(&self.disks.get(&disk)?.placement)?;
        Some(LocalPlacement { domain: self.root(row.domain)?, placement: row.id.uuid(), token: row.token.to_string() })
    }

    fn hash_order(&self, txn: &Txn, disk: DiskId, volume: &Volume) -> Option<Order> {
        // A merge in place has withdrawn the name of the file that a replica's task accepts.
        let is_merged = matches!(txn.spec, Spec::AcceptVolume { .. }) && self.index.replica_steps.contains_key(&txn.id);
        let restored_names = (is_merged || health::is_unnamed(volume)).then(|| replicas::vm_files_of(self, disk));
        let mut volume = CatalogVolume::from(volume);
        if matches!(txn.spec, Spec::AcceptVolume { .. }) {
            volume.recorded = Default::default();
        }
        let digest_only = matches!(txn.spec, Spec::VerifyVolume { .. });
        Some(Order::HashVolume(HashVolume { at: self.marked_placement(disk)?, volume, digest_only, restored_names }))
    }

    fn resize_order(&self, txn: &Txn, attempt: &Attempt, disk: DiskId, size: u64) -> Option<Order> {
        let LocalPlacement { domain, placement, token } = self.marked_placement(disk)?;
        let leaf = self.chain(disk).last()?;
        Some(Order::ResizeVolume(ResizeVolume {
            domain,
            placement,
            token,
            disk: leaf.disk.uuid(),
            leaf: leaf.into(),
            // Resizing to the current size changes nothing and reports the size.
            virtual_bytes: if txn.is_measuring() { leaf.virtual_size } else { size },
            attempt: attempt.token.to_string(),
        }))
    }

    /// The order for the check or for stage 0 of a commit.
    fn commit_order(&self, txn: &Txn, attempt: &Attempt, disk: DiskId, volume: VolumeId) -> Option<Order> {
        let action = if txn.preparation() == Some(Preparation::CheckCommit) {
            CommitAction::Check
        } else if attempt.settles {
            CommitAction::Settle
        } else {
            CommitAction::Write
        };
        let rows = self.whole_chain(self.disks.get(&disk)?)?;
        Some(Order::CommitLayer(CommitLayer {
            at: self.marked_placement(disk)?,
            volumes: catalog_volumes(rows.iter().skip_while(|row| row.id != volume)),
            action,
            attempt: attempt.token.to_string(),
        }))
    }

    /// The order for stage 0 of a merge in place. If an abort is pending, the worker only syncs earlier writes.
    fn merge_order(&self, attempt: &Attempt, disk: DiskId, volume: VolumeId) -> Option<Order> {
        let LocalPlacement { domain, placement, token } = self.marked_placement(disk)?;
        let child = self.child_in_chain(disk, volume)?.id;
        let mut rows = self.whole_chain(self.disks.get(&disk)?)?;
        rows.truncate(rows.iter().position(|row| row.id == child)? + 1);
        let is_given_up = |row: &Volume| expiry::is_given_up(row) && !row.has_checksum();
        let is_pruned = self.meta.feature_level >= LEVEL_11 && holding_replica(self, disk).is_some();
        let frees_merged = is_pruned && self.volumes.get(&volume).is_some_and(is_given_up);
        Some(Order::MergeInPlace(MergeInPlace {
            frees_merged,
            offers_freeing: is_pruned && !frees_merged,
            domain,
            placement,
            token,
            disk: disk.uuid(),
            volumes: catalog_volumes(&rows),
            settle_only: attempt.settles,
            attempt: attempt.token.to_string(),
        }))
    }
}
