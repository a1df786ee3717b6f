//! Derives the orders that build a placement, and those that send one to a client or to another worker.

use super::OrderWithStream;
use super::volumes::catalog_volumes;
use super::volumes::placed_chain;
use super::volumes::uuids;
use crate::plan::chain_plan;
use crate::plan::chain_plan::Layer;
use crate::plan::disk::volumes::repaired_volume;
use crate::plan::increments::CopiedChain;
use crate::plan::increments::copied_chain;
use crate::plan::increments::current_copy;
use crate::replicas;
use crate::state::State;
use crate::state::tasks::seed_of;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::replicas::Method;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Attempt;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::order::BuildChain;
use sdm_proto::order::BuildPlacement;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::Changes;
use sdm_proto::order::CreateDisk;
use sdm_proto::order::EarlierChanges;
use sdm_proto::order::ExportForm;
use sdm_proto::order::LayerSource;
use sdm_proto::order::LocalPlacement;
use sdm_proto::order::NewPlacement;
use sdm_proto::order::Order;
use sdm_proto::order::PullSource;
use sdm_proto::order::SendPlacement;
use sdm_proto::order::Source;
use sdm_proto::order::SourceChain;
use sdm_proto::order::Stream;

impl State {
    /// The placement that the attempt publishes, still without volumes.
    fn new_placement(
        &self,
        txn: &Txn,
        attempt: &Attempt,
        domain: DomainId,
        disk: DiskId,
        name: &Name,
    ) -> Option<NewPlacement> {
        let known = self.disks.get(&disk);
        Some(NewPlacement {
            domain: self.root(domain)?,
            placement: attempt.token.placement(self.cluster_id()).uuid(),
            token: attempt.token.to_string(),
            transaction: txn.id.to_string(),
            disk: Some(disk.uuid()),
            disk_name: known.map_or(name.as_str(), Disk::stored_name).to_owned(),
            disk_description: String::new(),
            disk_type: known.map(Disk::disk_type).unwrap_or_default(),
            created_at_s: 0,
            manifest: None,
            volumes: Vec::new(),
        })
    }

    /// A placement that is only read. It has no token, so the worker accepts any mark from which its name derives.
    fn source_placement(&self, domain: DomainId, placement: PlacementId) -> Option<LocalPlacement> {
        Some(LocalPlacement { domain: self.root(domain)?, placement: placement.uuid(), token: String::new() })
    }

    pub(super) fn create_order(
        &self,
        txn: &Txn,
        attempt: &Attempt,
        domain: DomainId,
        description: &str,
    ) -> Option<Order> {
        let chain_plan = self.chain_plan(txn)?;
        let placement = NewPlacement {
            disk_description: description.to_owned(),
            volumes: placed_chain(chain_plan.layers.iter().map(|layer| &layer.volume), false, &[]),
            ..self.new_placement(txn, attempt, domain, chain_plan.disk, &chain_plan.name)?
        };
        Some(Order::CreateDisk(CreateDisk { placement, seed: seed_of(self, txn).map(Box::new) }))
    }

    pub(super) fn import_order(
        &self,
        txn: &Txn,
        attempt: &Attempt,
        domain: DomainId,
        name: &Name,
        volume: &Volume,
    ) -> Option<OrderWithStream> {
        let volumes = placed_chain([volume].into_iter(), false, &[]);
        let placement = NewPlacement { volumes, ..self.new_placement(txn, attempt, domain, volume.disk, name)? };
        let order = BuildPlacement { placement, source: Source::Import, resume: None };
        Some((Order::BuildPlacement(order), Some(Stream::Upload { ticket: attempt.ticket.clone() })))
    }

    /// Sends the file of the chain's last volume, or with a `conversion` the chain's guest data as one image.
    pub(super) fn export_order(
        &self,
        attempt: &Attempt,
        disk: DiskId,
        chain: Vec<CatalogVolume>,
        conversion: Option<Format>,
        form: Option<ExportForm>,
    ) -> Option<OrderWithStream> {
        let disk = self.disks.get(&disk)?;
        let send =
            SendPlacement::of(self.source_placement(self.domain_of(disk)?.id, disk.placement)?, vec![*chain.last()?]);
        let flattened = if conversion.is_some() || form.is_some() { chain } else { Vec::new() };
        let order = SendPlacement {
            is_export: true,
            flattened,
            qcow2: conversion == Some(Format::Qcow2),
            form: form.map(Box::new),
            ..send
        };
        Some((Order::SendPlacement(order), Some(Stream::Download { ticket: attempt.ticket.clone() })))
    }

    pub(super) fn move_order(
        &self,
        worker: WorkerId,
        txn: &Txn,
        attempt: &Attempt,
        disk: DiskId,
        to: DomainId,
    ) -> Option<OrderWithStream> {
        let disk = self.disks.get(&disk)?;
        let rows = self.whole_chain(disk)?;
        let at = self.source_placement(self.domain_of(disk)?.id, disk.placement)?;
        let from = SourceChain { at, volumes: catalog_volumes(&rows), foreign: Vec::new() };
        if worker != attempt.worker {
            return Some(serve_order(attempt, from));
        }
        let (source, stream) = match attempt.source_worker {
            None => (Source::Local(from.at), None),
            Some(server) => (Source::Pull, Some(self.pull(attempt, server, from)?)),
        };
        let placement = NewPlacement {
            disk_description: disk.description.clone(),
            volumes: placed_chain(rows.iter(), disk.template, &[]),
            ..self.new_placement(txn, attempt, to, disk.id, &disk.name)?
        };
        Some((Order::BuildPlacement(BuildPlacement { placement, source, resume: None }), stream))
    }

    /// The build order of the current stage, or the order to serve its source if `worker` is the source of a pull.
    pub(super) fn build_order(&self, worker: WorkerId, txn: &Txn, attempt: &Attempt) -> Option<OrderWithStream> {
        let chain_plan = self.chain_plan(txn)?;
        let layers =
            chain_plan.layers.iter().map(|layer| layer_source(self, txn, layer)).collect::<Option<Vec<_>>>()?;
        let receives = matches!(txn.spec, Spec::ImportIncrement { .. });
        let mut source = None;
        let mut stream = receives.then(|| Stream::Upload { ticket: attempt.ticket.clone() });
        if let Some(from) = &chain_plan.source {
            let is_copied = |row: &Volume| layers.contains(&LayerSource::Bytes { volume: row.id.uuid() });
            let mut from = SourceChain {
                at: self.source_placement(from.domain, from.placement)?,
                volumes: catalog_volumes(
                    from.volumes.iter().filter(|row| attempt.source_worker.is_none() || is_copied(row)),
                ),
                foreign: from
                    .volumes
                    .iter()
                    .filter(|row| row.disk != chain_plan.disk)
                    .map(|row| row.id.uuid())
                    .collect(),
            };
            require_comparisons(&mut from, &chain_plan.layers);
            if worker != attempt.worker {
                return Some(serve_order(attempt, from));
            }
            match attempt.source_worker {
                None => source = Some(from),
                Some(server) => stream = Some(self.pull(attempt, server, from)?),
            }
        }
        let is_relocation = matches!(txn.spec, Spec::RelocateDisk { .. });
        let kept =
            chain_plan.layers.iter().filter(|layer| is_relocation || layer.from == chain_plan::LayerSource::Link);
        let shared = self.shared_in(chain_plan.target, chain_plan.disk, kept.map(|layer| layer.volume.id));
        let placement = NewPlacement {
            volumes: placed_chain(chain_plan.layers.iter().map(|layer| &layer.volume), chain_plan.template, &shared),
            manifest: replicas::manifest(self, txn, &chain_plan).map(Box::new),
            disk_description: chain_plan.description,
            ..self.new_placement(txn, attempt, chain_plan.target, chain_plan.disk, &chain_plan.name)?
        };
        let order = BuildChain {
            placement,
            source,
            layers,
            rebase: self.rebased(txn).map(VolumeId::uuid),
            repair: repaired_volume(self, txn).map(|volume| volume.id.uuid()),
            under_guest: txn.live().is_some(),
            skips_empty_leaf: chain_plan::unwritten_base(self, &txn.spec).is_some(),
            resume: None,
        };
        Some((Order::BuildChain(order), stream))
    }

    fn pull(&self, attempt: &Attempt, server: WorkerId, from: SourceChain) -> Option<Stream> {
        Some(Stream::Pull(PullSource {
            address: self.workers.get(&server)?.identity.address.clone(),
            ticket: attempt.ticket.clone(),
            placement: from.at.placement,
            volumes: from.volumes,
            foreign: from.foreign,
        }))
    }
}

fn serve_order(attempt: &Attempt, from: SourceChain) -> OrderWithStream {
    let order = Order::SendPlacement(SendPlacement::of(from.at, from.volumes));
    (order, Some(Stream::Serve { ticket: attempt.ticket.clone() }))
}

fn changes(state: &State, txn: &Txn, domain: DomainId) -> Option<Changes> {
    let copy = current_copy(txn)?;
    let CopiedChain { placement, volumes, base_layers, kept_leaves } = copied_chain(state, copy)?;
    let at = state.source_placement(domain, placement)?;
    let is_increment = matches!(&txn.spec, Spec::AddPoint { point, .. } if point.method == Method::Increment);
    let source = SourceChain { at, volumes: catalog_volumes(volumes), foreign: Vec::new() };
    let compares = !copy.is_full() && !is_increment;
    if kept_leaves.is_empty() {
        return Some(Changes { source, base_layers, compares, earlier: None });
    }
    let leaves = kept_leaves.into_iter().map(|(placement, row)| (placement.uuid(), row.into())).collect();
    Some(Changes {
        source,
        base_layers: 0,
        compares: true,
        earlier: Some(EarlierChanges { leaves, base_layers, compares }),
    })
}

/// Leaves out the checksums that may hold for only one copy of a volume, so that the worker compares both before it links.
fn require_comparisons(source: &mut SourceChain, layers: &[Layer]) {
    for (known, layer) in source.volumes.iter_mut().zip(layers) {
        if matches!(layer.from, chain_plan::LayerSource::LinkCopy(_)) && !layer.volume.has_equal_copies {
            known.recorded = Default::default();
        }
    }
}

/// Whether a live move gives the leaf a new id.
fn is_new_mirror_target(state: &State, txn: &Txn, layer: &Layer) -> bool {
    let is_relocation = matches!(txn.spec, Spec::RelocateDisk { .. }) && !txn.adds_leaf();
    is_relocation && !state.volumes.contains(&layer.volume.id)
}

fn layer_source(state: &State, txn: &Txn, layer: &Layer) -> Option<LayerSource> {
    Some(match &layer.from {
        chain_plan::LayerSource::Changes { domain, .. } => {
            LayerSource::Changes(Box::new(changes(state, txn, *domain)?))
        }
        chain_plan::LayerSource::Received { .. } => {
            let Spec::ImportIncrement { increment, .. } = &txn.spec else { return None };
            LayerSource::Received(increment.clone())
        }
        chain_plan::LayerSource::Link => LayerSource::Link,
        chain_plan::LayerSource::LinkCopy(placement) => {
            let domain = state.domain_of_placement(*placement)?;
            LayerSource::LinkCopy(Box::new(state.source_placement(domain, *placement)?))
        }
        chain_plan::LayerSource::Fresh if is_new_mirror_target(state, txn, layer) => LayerSource::Mirror,
        chain_plan::LayerSource::Fresh => LayerSource::Fresh,
        chain_plan::LayerSource::Bytes(volume) => LayerSource::Bytes { volume: volume.uuid() },
        chain_plan::LayerSource::Flatten(volumes) => LayerSource::Flatten { volumes: uuids(volumes) },
    })
}
