//! Derives the order for a transaction's step or job.

use super::BuildSource;
use super::CopySource;
use super::LayerSource;
use super::NewPlacement;
use super::Order;
use super::Target;
use crate::blueprint_operations;
use crate::immediate_operations;
use crate::index::garbage_volumes::is_shared;
use crate::plan::volumes::hashed_volume;
use crate::plan::volumes::repaired_volume;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;

impl State {
    fn new_placement(&self, domain: DomainId, attempt: &Attempt, disk: DiskId, name: &str) -> Option<NewPlacement> {
        let (cluster, known) = (self.cluster_id(), self.disks.get(&disk));
        Some(NewPlacement {
            target: self.target(domain)?,
            placement: attempt.token.placement(cluster),
            disk,
            description: known.map_or(name, Disk::stored_name).to_owned(),
            disk_description: String::new(),
            disk_type: known.map(Disk::disk_type).unwrap_or_default(),
            template: false,
        })
    }

    pub(super) fn txn_order(&self, worker: WorkerId, txn: TxnId, attempt: &Attempt) -> Option<Order> {
        let cluster = self.cluster_id();
        let txn = self.txns.get(&txn)?;
        if let Some((disk, volume)) = hashed_volume(self, txn) {
            let placement = self.placements.get(&self.disks.get(&disk)?.placement)?;
            let is_accepted = matches!(txn.spec, Spec::AcceptVolume { .. });
            return Some(Order::Hash {
                target: self.target(placement.domain)?,
                placement: placement.id,
                made_by: placement.token,
                volume: if is_accepted { volume.clone().without_checksums() } else { volume.clone() },
            });
        }
        if txn.live().is_some() {
            return self.live_order(txn, attempt);
        }
        match &txn.spec {
            Spec::Domain(change) if txn.preparation() == Some(Preparation::InitLeases) => {
                let target = if let DomainChange::Attach(at) = change {
                    Target { domain: at.domain, location: at.location() }
                } else {
                    self.target(change.domain())?
                };
                Some(Order::InitLeases {
                    target,
                    io_timeout_s: txn.enables_sanlock()?.io_timeout_s,
                    adoption: txn.spec.describe().adoption,
                })
            }
            Spec::CreateDomain { name, path, local, ownership } => Some(Order::CreateDomain {
                ownership: ownership.clone(),
                target: Target {
                    domain: attempt.token.domain(cluster),
                    location: Location::File { path: path.clone(), local: *local },
                },
                name: name.to_string(),
            }),
            Spec::CreateDisk { domain, description, preallocated: false, .. } => {
                let blueprint = self.blueprint(txn)?;
                let new = NewPlacement {
                    disk_description: description.clone(),
                    ..self.new_placement(*domain, attempt, blueprint.disk, blueprint.name.as_str())?
                };
                Some(Order::CreateDisk {
                    new,
                    volumes: blueprint.layers.into_iter().map(|layer| layer.volume).collect(),
                })
            }
            Spec::ResizeDisk { disk, size } => {
                let disk = self.disks.get(disk)?;
                let placement = self.placements.get(&disk.placement)?;
                let leaf = self.chain(disk.id).last()?;
                Some(Order::Resize {
                    target: self.target(placement.domain)?,
                    placement: placement.id,
                    made_by: placement.token,
                    // Resizing to the current size changes nothing and reports the size.
                    new_size: if txn.is_measuring() { leaf.virtual_size } else { *size },
                    volume: leaf.clone(),
                    shared: is_shared(self, placement.domain, disk.id, leaf.id),
                })
            }
            Spec::DeleteSnapshot { disk, volume, in_place: true } if txn.stage() == 0 => {
                self.merge_order(attempt, *disk, *volume)
            }
            Spec::Domain(DomainChange::Detach { domain }) => {
                let handover = txn.handover();
                let target = self.target(*domain)?;
                let catalog = Box::new(self.domain_catalog(*domain, txn.began_index, handover)?);
                Some(match catalog.piece {
                    0 => Order::DetachDomain { target, catalog },
                    _ => Order::WriteCatalog { target, catalog },
                })
            }
            Spec::Domain(DomainChange::Attach(attach)) if txn.gives_back() => Some(Order::DetachDomain {
                target: self.target(attach.domain)?,
                catalog: Box::new(self.catalog_given_back(attach)?),
            }),
            Spec::Domain(DomainChange::Attach(attach)) if txn.adoption_progress().is_some() => {
                let progress = txn.adoption_progress()?.clone();
                let target = self.target(attach.domain)?;
                Some(Order::AdoptImages {
                    target,
                    after: progress.after,
                    replaced_ids: progress.replaced_ids,
                    include_changed: self.adopts_changed_disks(),
                })
            }
            Spec::Domain(DomainChange::Attach(attach)) if txn.reads_catalog() => Some(Order::ReadCatalog {
                target: Target { domain: attach.domain, location: attach.location() },
                piece: txn.handover()?.piece,
            }),
            Spec::Domain(DomainChange::Attach(attach)) => Some(Order::AttachDomain {
                target: Target { domain: attach.domain, location: attach.location() },
                name: attach.name.to_string(),
                catalog: attach.catalog.clone(),
                adoption: attach.adoption,
            }),
            Spec::Noop { .. } | Spec::Domain(DomainChange::EnableSanlock { .. }) => Some(Order::Noop),
            Spec::ImportDisk { name, domain, format, file_size, allocated_bytes } => {
                let marker = txn.marker.as_ref()?;
                let disk = marker.disk?;
                let volume = Volume {
                    file_size: *file_size,
                    allocated_bytes: *allocated_bytes,
                    ..Volume::new(*marker.volumes.first()?, disk, *format, 0)
                };
                let new = self.new_placement(*domain, attempt, disk, name.as_str())?;
                Some(Order::Receive { new, volume, ticket: attempt.ticket.clone() })
            }
            Spec::ExportDisk { disk } => {
                let disk = self.disks.get(disk)?;
                Some(Order::Send {
                    source: self.target(self.domain_of(disk)?.id)?,
                    placement: disk.placement,
                    volume: self.volumes.get(disk.volumes.last()?)?.clone(),
                    chain: Vec::new(),
                    qcow2: false,
                    ticket: attempt.ticket.clone(),
                })
            }
            Spec::ExportChain { disk: id, snapshot, format, .. } => {
                let disk = self.disks.get(id)?;
                let mut chain: Vec<Volume> = self.seen_chain(*id, *snapshot).into_iter().cloned().collect();
                let volume = chain.last()?.clone();
                let conversion = self.export_conversion(*id, *snapshot, *format);
                if conversion.is_none() {
                    chain.clear();
                }
                Some(Order::Send {
                    source: self.target(self.domain_of(disk)?.id)?,
                    placement: disk.placement,
                    volume,
                    chain,
                    qcow2: conversion == Some(Format::Qcow2),
                    ticket: attempt.ticket.clone(),
                })
            }
            Spec::MoveDisk { disk, to } => self.move_order(worker, attempt, *disk, *to),
            Spec::AcceptVolume { .. } | Spec::Domain(_) | Spec::Vm(_) | immediate_operations!() => None,
            blueprint_operations!() => self.build_order(worker, txn, attempt),
        }
    }

    fn move_order(&self, worker: WorkerId, attempt: &Attempt, disk: DiskId, to: DomainId) -> Option<Order> {
        let disk = self.disks.get(&disk)?;
        let source = self.target(self.domain_of(disk)?.id)?;
        let volumes = self.whole_chain(disk)?;
        let ticket = attempt.ticket.clone();
        if worker != attempt.worker {
            return Some(Order::ServeSource { source, placement: disk.placement, volumes, ticket });
        }
        let copy_source = self.copy_source(attempt, source)?;
        let new = NewPlacement {
            disk_description: disk.description.clone(),
            template: disk.template,
            ..self.new_placement(to, attempt, disk.id, disk.name.as_str())?
        };
        Some(Order::Copy { new, volumes, source_placement: disk.placement, source: copy_source })
    }

    fn copy_source(&self, attempt: &Attempt, source: Target) -> Option<CopySource> {
        Some(match attempt.source_worker {
            None => CopySource::Local(source),
            Some(id) => CopySource::Pull {
                address: self.workers.get(&id)?.identity.address.clone(),
                ticket: attempt.ticket.clone(),
            },
        })
    }

    /// The build order of the current stage, or `ServeSource` if `worker` is the source of a pull.
    pub(super) fn build_order(&self, worker: WorkerId, txn: &Txn, attempt: &Attempt) -> Option<Order> {
        let blueprint = self.blueprint(txn)?;
        let mut source = None;
        if let Some(from) = blueprint.source {
            let target = self.target(from.domain)?;
            let pulls = attempt.source_worker.is_some();
            let wanted = |row: &Volume| blueprint.layers.iter().any(|layer| layer.from == LayerSource::Bytes(row.id));
            let foreign = from.volumes.iter().filter(|row| row.disk != blueprint.disk).map(|row| row.id).collect();
            let volumes = from.volumes.into_iter().filter(|row| !pulls || wanted(row)).collect();
            if worker != attempt.worker {
                let ticket = attempt.ticket.clone();
                return Some(Order::ServeSource { source: target, placement: from.placement, volumes, ticket });
            }
            let placement = from.placement;
            source = Some(BuildSource { placement, volumes, foreign, source: self.copy_source(attempt, target)? });
        }
        let new = NewPlacement {
            disk_description: blueprint.description,
            template: blueprint.template,
            ..self.new_placement(blueprint.target, attempt, blueprint.disk, blueprint.name.as_str())?
        };
        let linked = blueprint.layers.iter().filter(|layer| matches!(layer.from, LayerSource::Link));
        let shared = self.shared_in(blueprint.target, blueprint.disk, linked.map(|layer| layer.volume.id));
        let rebase = self.rebased(txn);
        let repair = repaired_volume(self, txn).map(|volume| volume.id);
        Some(Order::Build {
            new,
            source,
            layers: blueprint.layers,
            shared,
            rebase,
            repair,
            under_guest: txn.live().is_some(),
        })
    }
}
