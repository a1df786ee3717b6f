//! Derives the orders that no transaction waits for: metadata rewrites and deletions.

use super::Order;
use super::Target;
use crate::index::garbage_volumes::is_live;
use crate::index::garbage_volumes::released_volumes;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::garbage::Place;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;

impl State {
    pub(super) fn project_order(&self, id: PlacementId) -> Option<(TxnId, Order)> {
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
        let order = Order::Project {
            target: self.target(placement.domain)?,
            placement: id,
            made_by: placement.token,
            disk: disk.id,
            description: disk.stored_name().to_owned(),
            disk_description: disk.description.clone(),
            template: disk.template,
            shared: self.shared_in(placement.domain, disk.id, volumes.iter().map(|row| row.id)),
            volumes,
        };
        Some((placement.txn, order))
    }

    pub(super) fn describe_order(&self, domain: DomainId) -> Option<Order> {
        let name = self.domains.get(&domain)?.name.to_string();
        Some(Order::RenameDomain { target: self.target(domain)?, name })
    }

    pub(super) fn deletion_order(&self, id: Token) -> Option<Order> {
        let garbage = self.garbage.get(&id)?;
        let cluster = garbage.cluster.unwrap_or_else(|| self.cluster_id());
        let Place { domain, location, whole_domain } = garbage.place.clone();
        if garbage.is_deleted_domain() {
            let target = Target { domain, location };
            return Some(Order::FormatDomain { target, garbage: id, cluster, emptied: garbage.emptied });
        }
        Some(Order::Delete {
            volumes: garbage.volumes.clone(),
            live_volumes: garbage.volumes.iter().copied().filter(|id| is_live(self, domain, *id)).collect(),
            released: released_volumes(self, garbage),
            target: Target { domain, location },
            garbage: id,
            cluster,
            placement: garbage.placement,
            made_by: garbage.made_by,
            whole_domain,
        })
    }
}
