//! Derives the orders that no transaction waits for: metadata rewrites and deletions.

use super::volumes::placed_chain;
use super::volumes::uuids;
use crate::replicas;
use crate::shared_storage::block;
use crate::shared_storage::luns::is_catalog_trusted;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::gc::garbage::Kind;
use crate::tables::work::Attempt;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::DeleteDomain;
use sdm_proto::order::DeletePlacement;
use sdm_proto::order::FormatDomain;
use sdm_proto::order::Order;
use sdm_proto::order::ProjectPlacement;
use sdm_proto::order::RecordRepair;
use sdm_proto::order::RenameDomain;
use sdm_proto::token::Token;

impl State {
    pub(super) fn project_order(&self, id: PlacementId, attempt: &Attempt) -> Option<(TxnId, Order)> {
        let (placement, disk, volumes) = match self.placements.get(&id) {
            Some(placement) => {
                (placement, self.disks.get(&placement.disk)?, self.chain(placement.disk).cloned().collect())
            }
            // Trashed volumes are marked illegal so that other readers of the storage do not use them.
            None => {
                let trash = self.trash_at(id)?;
                let volumes: Vec<Volume> =
                    trash.volumes.iter().map(|row| Volume { legal: false, ..row.clone() }).collect();
                (&trash.placement, &trash.disk, volumes)
            }
        };
        let shared = self.shared_in(placement.domain, disk.id, volumes.iter().map(|row| row.id));
        let order = ProjectPlacement {
            domain: self.root(placement.domain)?,
            placement: id.uuid(),
            token: placement.token.to_string(),
            disk: disk.id.uuid(),
            disk_name: disk.stored_name().to_owned(),
            disk_description: disk.description.clone(),
            volumes: placed_chain(volumes.iter(), disk.template, &shared),
            attempt: attempt.token.to_string(),
            records: RecordRepair {
                trusts_catalog: is_catalog_trusted(self, placement.domain),
                replica: replicas::records(self, placement),
                is_growing: block::layout(self, placement.domain)
                    .map(|_| block::grants_on(self, id).any(|grant| grant.growth().is_some())),
            },
        };
        Some((placement.txn, Order::ProjectPlacement(order)))
    }

    pub(super) fn describe_order(&self, domain: DomainId, attempt: &Attempt) -> Option<Order> {
        Some(Order::RenameDomain(RenameDomain {
            domain: self.root(domain)?,
            description: self.domains.get(&domain)?.name.to_string(),
            attempt: attempt.token.to_string(),
            ovirt_checksum: self.uses_ovirt_checksum(),
        }))
    }

    pub(super) fn deletion_order(&self, id: Token) -> Option<Order> {
        let garbage = self.garbage.get(&id)?;
        let place = &garbage.place;
        // The LUNs of a block domain may have other paths by now.
        let current = if place.location.is_block() { self.root(place.domain) } else { None };
        let domain = current.unwrap_or_else(|| self.root_at(place.domain, place.location.clone()));
        // The names derive from the cluster that created what is deleted.
        let cluster = garbage.cluster.unwrap_or_else(|| self.cluster_id());
        if garbage.is_deleted_domain() {
            let temporary_name = id.temporary_name(cluster);
            let emptied = garbage.emptied;
            return Some(Order::FormatDomain(FormatDomain {
                domain,
                temporary_name,
                unknown_names_too: false,
                emptied,
            }));
        }
        let temporary_name = garbage.creator.temporary_name(cluster);
        // An earlier cluster's temporary directory may be an interrupted deletion, whose mark has another token. This
        // deletion continues that one.
        let is_unfinished = garbage.kind == Kind::Orphan && garbage.cluster.is_some() && garbage.placement.is_none();
        let deletion_name = if is_unfinished { temporary_name.clone() } else { id.temporary_name(cluster) };
        let token = garbage.creator.to_string();
        if place.whole_domain {
            return Some(Order::DeleteDomain(DeleteDomain { domain, temporary_name, token, deletion_name }));
        }
        let live = garbage.volumes.iter().filter(|volume| self.users_in(**volume, place.domain).next().is_some());
        Some(Order::DeletePlacement(DeletePlacement {
            domain,
            temporary_name,
            placement: garbage.placement.map(PlacementId::uuid),
            token,
            deletion_name,
            volumes: uuids(&garbage.volumes),
            live_volumes: live.map(|volume| volume.uuid()).collect(),
            erases_foreign_records: garbage.has_foreign_records,
            transaction: (garbage.kind == Kind::ClosedAttempt).then(|| garbage.txn.to_string()),
        }))
    }
}
