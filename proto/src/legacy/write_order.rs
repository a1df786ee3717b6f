//! Converts an assignment to the message that an old worker reads.

use crate::location::DomainRoot;
use crate::order::Assignment;
use crate::order::BuildChain;
use crate::order::BuildPlacement;
use crate::order::CatalogVolume;
use crate::order::Checksums;
use crate::order::LayerSource;
use crate::order::LeaseFiles;
use crate::order::LiveAction;
use crate::order::LiveChain;
use crate::order::LiveDisk;
use crate::order::LiveOrder;
use crate::order::NewPlacement;
use crate::order::Order;
use crate::order::PullSource;
use crate::order::SendPlacement;
use crate::order::Source;
use crate::order::Stream;
use crate::order::VolumeRole;
use crate::order::VolumeSpec;
use crate::order::wire;
use crate::order::wire::optional_id;
use crate::vm::StableVolume;
use crate::wire::internal::v1;
use crate::wire::internal::v1::assignment::Order as WireOrder;
use crate::wire::internal::v1::layer::From as WireFrom;
use crate::wire::internal::v1::live_order::Action;
use uuid::Uuid;

/// An order without an old form is left out, and the worker fails the attempt with `ASSIGNMENT_UNREADABLE`. The old
/// message has `ovirt_checksum` whatever its order.
pub fn assignment(assignment: &Assignment, ovirt_checksum: bool) -> v1::Assignment {
    v1::Assignment {
        transaction_id: assignment.txn.to_string(),
        attempt: assignment.attempt,
        // The same feature level enables `digest_only` and checkpoints.
        digest_only: assignment.keeps_checkpoints,
        keeps_checkpoints: assignment.keeps_checkpoints,
        resume_point: assignment.resume_point.clone().into(),
        lease: assignment.lease.as_ref().map(wire::lease),
        ovirt_checksum,
        owner: assignment.owner.clone(),
        order: order(&assignment.order, assignment.stream.as_ref()),
        ..wire::envelope(assignment)
    }
}

fn order(order: &Order, stream: Option<&Stream>) -> Option<WireOrder> {
    // An old worker would take a LUN for a directory.
    if order.domains().iter().any(|root| root.location.is_block()) {
        return None;
    }
    let domain = target(order.domain());
    Some(match order {
        Order::CreateDomain(order) => WireOrder::CreateDomain(v1::CreateDomainOrder {
            domain,
            name: order.description.clone(),
            owner: order.ownership.user.clone(),
            group: order.ownership.group.clone(),
            mode: order.ownership.mode,
            temporary_name: order.temporary_name(),
        }),
        Order::CreateDisk(order) => WireOrder::CreateDisk(v1::CreateDiskOrder {
            target: placement(&order.placement),
            volumes: placed_volumes(&order.placement),
        }),
        Order::BuildPlacement(order) => copy(order, stream)?,
        Order::BuildChain(order) => build(order, stream)?,
        Order::SendPlacement(order) if order.form.is_none() => send(order, stream?)?,
        Order::DeletePlacement(order) => WireOrder::Delete(v1::DeleteOrder {
            domain,
            temporary_name: order.temporary_name.clone(),
            placement_id: optional_id(order.placement),
            creator_token: order.token.clone(),
            deletion_name: order.deletion_name.clone(),
            whole_domain: false,
            volume_ids: ids(&order.volumes),
            live_volume_ids: ids(&order.live_volumes),
        }),
        Order::DeleteDomain(order) => WireOrder::Delete(v1::DeleteOrder {
            domain,
            temporary_name: order.temporary_name.clone(),
            creator_token: order.token.clone(),
            deletion_name: order.deletion_name.clone(),
            whole_domain: true,
            ..Default::default()
        }),
        Order::HashVolume(order) => WireOrder::HashVolume(v1::HashVolumeOrder {
            domain,
            placement_id: order.at.placement.to_string(),
            creator_token: order.at.token.clone(),
            volume: Some(wire::volume(&order.volume)),
        }),
        Order::ResizeVolume(order) => WireOrder::Resize(v1::ResizeOrder {
            domain,
            placement_id: order.placement.to_string(),
            creator_token: order.token.clone(),
            disk_id: order.disk.to_string(),
            volume: Some(wire::volume(&order.leaf)),
            new_size: order.virtual_bytes,
        }),
        Order::MergeInPlace(order) => WireOrder::MergeInPlace(v1::MergeInPlaceOrder {
            domain,
            placement_id: order.placement.to_string(),
            creator_token: order.token.clone(),
            disk_id: order.disk.to_string(),
            volumes: volumes(&order.volumes),
            settle_only: order.settle_only,
        }),
        Order::ProjectPlacement(order) => WireOrder::Project(v1::ProjectOrder {
            domain,
            placement_id: order.placement.to_string(),
            creator_token: order.token.clone(),
            disk_id: order.disk.to_string(),
            description: order.disk_name.clone(),
            disk_description: order.disk_description.clone(),
            template: is_template(&order.volumes),
            layers: order.volumes.iter().map(wire::layer).collect(),
        }),
        Order::InitLeases(order) => {
            let LeaseFiles::Domain { io_timeout_s, from_pool } = order.files else { return None };
            WireOrder::InitLeases(v1::InitLeasesOrder {
                domain,
                io_timeout_s: io_timeout_s.into(),
                from_pool_id: optional_id(from_pool),
            })
        }
        Order::RenameDomain(order) => {
            WireOrder::RenameDomain(v1::RenameDomainOrder { domain, name: order.description.clone() })
        }
        Order::DetachDomain(order) => {
            WireOrder::DetachDomain(v1::DetachDomainOrder { domain, catalog: order.catalog.clone() })
        }
        Order::WriteCatalog(order) => WireOrder::WriteCatalog(v1::WriteCatalogOrder {
            domain,
            section: order.section,
            catalog: order.catalog.clone(),
        }),
        Order::ReadCatalog(order) => WireOrder::ReadCatalog(v1::ReadCatalogOrder { domain, section: order.section }),
        Order::AttachDomain(order) => WireOrder::AttachDomain(v1::AttachDomainOrder {
            domain,
            name: order.description.clone(),
            foreign: order.foreign,
            from_pool_id: optional_id(order.from_pool),
            catalog_blake3: order.catalog_blake3.clone(),
        }),
        Order::AdoptImages(order) => WireOrder::AdoptImages(v1::AdoptImagesOrder {
            domain,
            after: order.after.clone(),
            replaced_ids: ids(&order.replaced_ids),
            include_changed: order.include_changed,
        }),
        Order::FormatDomain(order) => WireOrder::FormatDomain(v1::FormatDomainOrder {
            domain,
            temporary_name: order.temporary_name.clone(),
            unknown_names_too: order.unknown_names_too,
            emptied: order.emptied,
        }),
        Order::Live(order) => WireOrder::Live(live(order)?),
        Order::Noop => WireOrder::Noop(v1::NoopOrder {}),
        // Orders that are newer than 0.2, and those that are never assigned.
        _ => return None,
    })
}

fn copy(order: &BuildPlacement, stream: Option<&Stream>) -> Option<WireOrder> {
    let new = placement(&order.placement);
    let mut volumes = placed_volumes(&order.placement);
    match (&order.source, stream) {
        (Source::Local(at), None) => Some(WireOrder::Copy(v1::CopyOrder {
            target: new,
            volumes,
            source_placement_id: at.placement.to_string(),
            source_domain: target(&at.domain),
            pull: None,
        })),
        (Source::Pull, Some(Stream::Pull(from))) => Some(WireOrder::Copy(v1::CopyOrder {
            target: new,
            volumes,
            source_placement_id: from.placement.to_string(),
            source_domain: None,
            pull: pull(from),
        })),
        (Source::Import, Some(Stream::Upload { ticket })) => {
            let ticket = ticket.clone().into();
            Some(WireOrder::Receive(v1::ReceiveOrder { target: new, volume: volumes.pop(), ticket }))
        }
        _ => None,
    }
}

fn build(order: &BuildChain, stream: Option<&Stream>) -> Option<WireOrder> {
    let source = |placement: Uuid, chain: &[CatalogVolume], foreign: &[Uuid]| v1::BuildSource {
        placement_id: placement.to_string(),
        volumes: volumes(chain),
        foreign_volume_ids: ids(foreign),
        ..Default::default()
    };
    let source = match (&order.source, stream) {
        (Some(from), _) => Some(v1::BuildSource {
            domain: target(&from.at.domain),
            ..source(from.at.placement, &from.volumes, &from.foreign)
        }),
        (None, Some(Stream::Pull(from))) => {
            Some(v1::BuildSource { pull: pull(from), ..source(from.placement, &from.volumes, &from.foreign) })
        }
        (None, _) => None,
    };
    let layer = |(spec, from): (&VolumeSpec, &LayerSource)| {
        let from = match from {
            LayerSource::Link => WireFrom::Link(v1::LinkLayer {}),
            LayerSource::Fresh => WireFrom::Fresh(v1::FreshLayer {}),
            LayerSource::Bytes { volume } => WireFrom::Bytes(v1::BytesLayer { volume_id: volume.to_string() }),
            LayerSource::Flatten { volumes } => WireFrom::Flatten(v1::FlattenLayer { volume_ids: ids(volumes) }),
            LayerSource::Changes(_) | LayerSource::Received(_) | LayerSource::LinkCopy(_) | LayerSource::Mirror => {
                return None;
            }
        };
        Some(v1::Layer { from: Some(from), ..wire::layer(spec) })
    };
    let build = v1::BuildOrder {
        target: placement(&order.placement),
        source,
        layers: order.placement.volumes.iter().zip(&order.layers).map(layer).collect::<Option<_>>()?,
        repair_volume_id: optional_id(order.repair),
        under_guest: order.under_guest,
    };
    Some(match order.rebase {
        None => WireOrder::Build(build),
        Some(id) => WireOrder::BuildRebased(v1::BuildRebasedOrder { build: Some(build), volume_id: id.to_string() }),
    })
}

fn send(order: &SendPlacement, stream: &Stream) -> Option<WireOrder> {
    let domain = target(&order.domain);
    let placement_id = order.placement.to_string();
    let mut sent = volumes(&order.volumes);
    let send = match stream {
        Stream::Download { ticket } => {
            v1::SendOrder { domain, placement_id, volume: sent.pop(), ticket: ticket.clone().into() }
        }
        Stream::Serve { ticket } => {
            let ticket = ticket.clone().into();
            return Some(WireOrder::ServeSource(v1::ServeSourceOrder { domain, placement_id, volumes: sent, ticket }));
        }
        _ => return None,
    };
    if order.flattened.is_empty() {
        return Some(WireOrder::Send(send));
    }
    let chain = v1::SendChainOrder { send: Some(send), chain: volumes(&order.flattened) };
    Some(if order.qcow2 { WireOrder::SendQcow2(chain) } else { WireOrder::SendChain(chain) })
}

fn live(order: &LiveOrder) -> Option<v1::LiveOrder> {
    let action = match order.action {
        LiveAction::Snapshot => Action::Snapshot,
        LiveAction::Grow => Action::Grow,
        LiveAction::Mirror => Action::Mirror,
        LiveAction::Pull => Action::Pull,
        LiveAction::Commit => Action::Commit,
        LiveAction::Switch => Action::Switch,
        LiveAction::Relink => Action::Relink,
        LiveAction::Plug => Action::Plug,
        LiveAction::Unplug => Action::Unplug,
        LiveAction::Stop => Action::Stop,
        LiveAction::Insert
        | LiveAction::Resume
        | LiveAction::Reboot
        | LiveAction::Recover
        | LiveAction::CommitLeaves
        | LiveAction::SwitchLeaves => return None,
    };
    let recorded = |(volume, checksums): &(Uuid, Checksums)| {
        let [blake3, digest] = checksums.to_wire();
        v1::RecordedVolume { volume_id: volume.to_string(), blake3, digest }
    };
    let disk = |disk: &LiveDisk| v1::LiveDisk {
        disk_id: disk.disk.to_string(),
        old: Some(live_chain(&disk.old)),
        new: disk.new.as_ref().map(live_chain),
        read_only: disk.read_only,
        preallocated: disk.preallocated,
        leased: disk.leased,
    };
    Some(v1::LiveOrder {
        action: action.into(),
        vm_id: order.vm.to_string(),
        vm_name: order.vm_name.clone(),
        disks: order.disks.iter().map(disk).collect(),
        run_ended: order.run_ended,
        cancel: order.cancel,
        repeated: order.repeated,
        volume_id: optional_id(order.volume),
        size: order.size,
        freeze: order.freeze,
        require_freeze: order.require_freeze,
        freeze_timeout_ms: order.freeze_timeout_ms,
        force: order.force,
        device: order.device.clone(),
        bus: order.bus.clone(),
        recorded: order.recorded.iter().map(recorded).collect(),
        foreign_volume: order.foreign_volume,
    })
}

fn live_chain(chain: &LiveChain) -> v1::LiveChain {
    let v1::DomainTarget { domain_id, path, local, .. } = wire::domain(&chain.domain);
    let layer = |layer: &StableVolume| v1::ChainLayer { volume_id: layer.volume.to_string(), qcow2: layer.qcow2 };
    let layers = chain.layers.iter().map(layer).collect();
    v1::LiveChain { domain_id, path, local, placement_id: chain.placement.to_string(), layers }
}

fn placement(new: &NewPlacement) -> Option<v1::PlacementTarget> {
    Some(v1::PlacementTarget {
        domain: target(&new.domain),
        temporary_name: new.temporary_name(),
        placement_id: new.placement.to_string(),
        disk_id: optional_id(new.disk),
        description: new.disk_name.clone(),
        disk_description: new.disk_description.clone(),
        disk_type: new.disk_type.code().to_owned(),
        template: is_template(&new.volumes),
    })
}

/// Only a template has no leaf.
fn is_template(chain: &[VolumeSpec]) -> bool {
    chain.last().is_some_and(|top| top.role == VolumeRole::Shared)
}

fn target(root: &DomainRoot) -> Option<v1::DomainTarget> {
    Some(wire::domain(root))
}

fn pull(from: &PullSource) -> Option<v1::PullSource> {
    Some(v1::PullSource { address: from.address.clone(), ticket: from.ticket.clone().into() })
}

fn placed_volumes(new: &NewPlacement) -> Vec<v1::VolumeSpec> {
    new.volumes.iter().map(|spec| wire::volume(&spec.unplaced())).collect()
}

fn volumes(volumes: &[CatalogVolume]) -> Vec<v1::VolumeSpec> {
    volumes.iter().map(wire::volume).collect()
}

fn ids(ids: &[Uuid]) -> Vec<String> {
    ids.iter().map(Uuid::to_string).collect()
}
