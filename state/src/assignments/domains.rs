//! Derives the orders that work on a whole block domain, detach a domain, attach it, or give it a lockspace.

use crate::shared_storage::luns;
use crate::state::State;
use crate::tables::domain_catalog::DomainCatalog;
use crate::tables::txn::Preparation;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec;
use crate::tables::txn::domain_spec::Adoption;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use sdm_proto::order::AcceptLuns;
use sdm_proto::order::AdoptImages;
use sdm_proto::order::AttachDomain;
use sdm_proto::order::AttachLuns;
use sdm_proto::order::CreateBlockDomain;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::DiscardExtents;
use sdm_proto::order::ExtendDomain;
use sdm_proto::order::InitLeases;
use sdm_proto::order::LeaseFiles;
use sdm_proto::order::Order;
use sdm_proto::order::ReadCatalog;
use sdm_proto::order::ReduceDomain;
use sdm_proto::order::RepairDomain;
use sdm_proto::order::WriteCatalog;
use sdm_proto::ovirt::Uuid;

impl State {
    pub(super) fn domain_order(&self, txn: &Txn, attempt: &Attempt, change: &DomainChange) -> Option<Order> {
        let attaches_luns = matches!(change, DomainChange::Attach(attach) if attach.block.is_some());
        if txn.preparation() == Some(Preparation::InitLeases) && !attaches_luns {
            let domain = if let DomainChange::Attach(attach) = change {
                self.root_at(attach.domain, attach.location())
            } else {
                self.root(change.domain())?
            };
            let io_timeout_s = txn.enables_sanlock()?.io_timeout_s.try_into().ok()?;
            let files = LeaseFiles::Domain { io_timeout_s, from_pool: from_pool(txn.spec.describe().adoption) };
            return Some(Order::InitLeases(InitLeases { domain, files, attempt: attempt.token.to_string() }));
        }
        if let DomainChange::Attach(attach) = change {
            return self.attach_order(txn, attempt, attach);
        }
        if let DomainChange::CreateBlock(create) = change {
            return Some(Order::CreateBlockDomain(CreateBlockDomain {
                domain: self.root_at(create.domain, create.location()),
                description: create.name.to_string(),
                options: create.options.clone(),
            }));
        }
        if let DomainChange::Extend { domain, devices } = change {
            return Some(Order::ExtendDomain(ExtendDomain { domain: self.root(*domain)?, devices: devices.clone() }));
        }
        if let DomainChange::Reduce { domain, lun, .. } = change {
            let path = luns::with_wwid(self, *domain, &lun.wwid)?.path.clone();
            return Some(Order::ReduceDomain(ReduceDomain { domain: self.root(*domain)?, path, lun: lun.clone() }));
        }
        if let DomainChange::Accept(accept) = change {
            return Some(Order::AcceptLuns(AcceptLuns {
                domain: self.root_at(accept.domain, accept.location()),
                description: self.domains.get(&accept.domain).map_or(&accept.name, |row| &row.name).to_string(),
                found: accept.found.clone(),
            }));
        }
        if let DomainChange::Discard { domain } = change {
            let placement = attempt.token.placement(self.cluster_id()).uuid();
            let order = DiscardExtents { domain: self.root(*domain)?, placement, attempt: attempt.token };
            return Some(Order::DiscardExtents(order));
        }
        if let DomainChange::Repair { domain, .. } = change {
            let row = self.domains.get(domain)?;
            return Some(Order::RepairDomain(RepairDomain {
                domain: self.root(*domain)?,
                description: row.name.to_string(),
                keeps_leases: row.sanlock.is_some(),
            }));
        }
        let DomainChange::Detach { domain } = *change else {
            return matches!(change, DomainChange::EnableSanlock { .. }).then_some(Order::Noop);
        };
        let rows = self.domain_catalog(domain, txn.began_index, txn.handover())?;
        let domain = self.root(domain)?;
        let catalog = json(&rows);
        let attempt = attempt.token.to_string();
        Some(match rows.section {
            0 => Order::DetachDomain(DetachDomain { domain, catalog, attempt }),
            section => Order::WriteCatalog(WriteCatalog { domain, section, catalog, attempt }),
        })
    }

    fn attach_order(&self, txn: &Txn, attempt: &Attempt, attach: &domain_spec::AttachDomain) -> Option<Order> {
        let token = attempt.token.to_string();
        if txn.gives_back() && attach.block.is_some() {
            return Some(Order::RestoreGroup(self.root(attach.domain)?));
        }
        if txn.gives_back() {
            let domain = self.root(attach.domain)?;
            let catalog = json(&self.catalog_given_back(attach)?);
            return Some(Order::DetachDomain(DetachDomain { domain, catalog, attempt: token }));
        }
        if let Some(progress) = txn.adoption_progress() {
            return Some(Order::AdoptImages(AdoptImages {
                domain: self.root(attach.domain)?,
                after: progress.after.clone(),
                replaced_ids: progress.replaced_ids.clone(),
                include_changed: self.adopts_changed_disks(),
                transaction: txn.id.to_string(),
                attempt: token,
                is_retry: attempt.number > 1,
            }));
        }
        let domain = self.root_at(attach.domain, attach.location());
        if txn.reads_catalog() {
            return Some(Order::ReadCatalog(ReadCatalog { domain, section: txn.handover()?.section, attempt: token }));
        }
        if let Some(layout) = attach.block.clone() {
            let sanlock = if txn.preparation().is_some() { txn.enables_sanlock() } else { None };
            return Some(Order::AttachLuns(AttachLuns {
                domain,
                description: attach.name.to_string(),
                layout,
                catalog_blake3: attach.catalog.clone(),
                from_pool: from_pool(attach.adoption),
                holds_lease: attempt.lease.is_some(),
                transaction: txn.id.to_string(),
                prepares_lockspace: sanlock.map(|sanlock| sanlock.io_timeout_s.try_into().unwrap_or(u16::MAX)),
            }));
        }
        Some(Order::AttachDomain(AttachDomain {
            domain,
            token,
            description: attach.name.to_string(),
            foreign: attach.adoption.is_some(),
            holds_lease: attempt.lease.is_some(),
            from_pool: from_pool(attach.adoption),
            catalog_blake3: attach.catalog.clone(),
            ovirt_checksum: self.uses_ovirt_checksum(),
        }))
    }
}

fn from_pool(adoption: Option<Adoption>) -> Option<Uuid> {
    Some(adoption?.from_pool?.uuid())
}

/// The rows hold plain values, so encoding cannot fail. Every detach test covers this.
fn json(catalog: &DomainCatalog) -> String {
    serde_json::to_string(catalog).unwrap_or_default()
}
