//! Converts an old member's message to an assignment.

use crate::ids::TxnId;
use crate::location::DomainRoot;
use crate::location::PoolIdentity;
use crate::order::AdoptImages;
use crate::order::Assignment;
use crate::order::AttachDomain;
use crate::order::BuildChain;
use crate::order::BuildPlacement;
use crate::order::CatalogVolume;
use crate::order::CreateDisk;
use crate::order::CreateDomain;
use crate::order::DeleteDomain;
use crate::order::DeletePlacement;
use crate::order::DetachDomain;
use crate::order::FormatDomain;
use crate::order::HashVolume;
use crate::order::InitLeases;
use crate::order::LayerSource;
use crate::order::LeaseFiles;
use crate::order::LiveAction;
use crate::order::LiveChain;
use crate::order::LiveDisk;
use crate::order::LiveOrder;
use crate::order::LocalPlacement;
use crate::order::MergeInPlace;
use crate::order::NewPlacement;
use crate::order::Order;
use crate::order::ProjectPlacement;
use crate::order::PullSource;
use crate::order::ReadCatalog;
use crate::order::RenameDomain;
use crate::order::ResizeVolume;
use crate::order::SendPlacement;
use crate::order::Source;
use crate::order::SourceChain;
use crate::order::Stream;
use crate::order::VolumeSpec;
use crate::order::WriteCatalog;
use crate::order::wire;
use crate::order::wire::Malformed;
use crate::order::wire::missing;
use crate::order::wire::read_id;
use crate::order::wire::read_optional_id;
use crate::order::wire::read_volume;
use crate::ovirt::DiskType;
use crate::ownership::OwnershipRequest;
use crate::vm::StableVolume;
use crate::wire::internal::v1;
use crate::wire::internal::v1::assignment::Order as WireOrder;
use crate::wire::internal::v1::layer::From as WireFrom;
use crate::wire::internal::v1::live_order::Action;
use uuid::Uuid;

type Work = (Order, Option<Stream>);

/// `identity` is that of the session, because the old message does not have it.
pub fn read_assignment(message: &v1::Assignment, identity: PoolIdentity) -> Result<Assignment, Malformed> {
    let order = message.order.as_ref().ok_or_else(|| missing("an order type that this version supports"))?;
    let (mut order, stream) = Reader { message, identity }.work(order)?;
    order.set_digest_only(message.digest_only);
    Ok(Assignment {
        token: message.token.parse().map_err(|error| Malformed(format!("{error}")))?,
        stop: message.stop,
        speed_limit: wire::read_speed_limit(message),
        txn: TxnId::from_uuid(read_id(&message.transaction_id, "transaction")?),
        attempt: message.attempt,
        order,
        stream,
        lease: message.lease.as_ref().map(wire::read_lease).transpose()?,
        owner: message.owner.clone(),
        resume_point: message.resume_point.to_vec(),
        keeps_checkpoints: message.keeps_checkpoints,
        extent_bytes: None,
    })
}

struct Reader<'a> {
    message: &'a v1::Assignment,
    identity: PoolIdentity,
}

impl Reader<'_> {
    fn work(&self, order: &WireOrder) -> Result<Work, Malformed> {
        let attempt = self.message.token.clone();
        let ovirt_checksum = self.message.ovirt_checksum;
        let order = match order {
            WireOrder::Copy(order) => return self.copy(order),
            WireOrder::Receive(order) => {
                let volume = order.volume.as_ref().ok_or_else(|| missing("the volume"))?;
                let placement = self.placement(&order.target, std::slice::from_ref(volume))?;
                let build = BuildPlacement { placement, source: Source::Import, resume: None };
                return Ok((Order::BuildPlacement(build), Some(Stream::Upload { ticket: order.ticket.to_vec() })));
            }
            WireOrder::Send(order) => return self.export(order, &[], false),
            WireOrder::SendChain(chain) | WireOrder::SendQcow2(chain) => {
                let send = chain.send.as_ref().ok_or_else(|| missing("the send order"))?;
                return self.export(send, &chain.chain, matches!(order, WireOrder::SendQcow2(_)));
            }
            WireOrder::ServeSource(order) => {
                let send = SendPlacement::of(self.at(&order.domain, &order.placement_id)?, volumes(&order.volumes)?);
                return Ok((Order::SendPlacement(send), Some(Stream::Serve { ticket: order.ticket.to_vec() })));
            }
            WireOrder::Build(order) => return self.build(order, None),
            WireOrder::BuildRebased(order) => {
                let build = order.build.as_ref().ok_or_else(|| missing("the build order"))?;
                return self.build(build, Some(read_id(&order.volume_id, "volume")?));
            }
            WireOrder::CreateDomain(order) => Order::CreateDomain(CreateDomain {
                domain: self.root(&order.domain)?,
                token: attempt,
                ownership: OwnershipRequest { user: order.owner.clone(), group: order.group.clone(), mode: order.mode },
                description: order.name.clone(),
                ovirt_checksum,
            }),
            WireOrder::CreateDisk(order) => {
                Order::CreateDisk(CreateDisk { placement: self.placement(&order.target, &order.volumes)?, seed: None })
            }
            WireOrder::Delete(order) if order.whole_domain => Order::DeleteDomain(DeleteDomain {
                domain: self.root(&order.domain)?,
                temporary_name: order.temporary_name.clone(),
                token: order.creator_token.clone(),
                deletion_name: order.deletion_name.clone(),
            }),
            WireOrder::Delete(order) => Order::DeletePlacement(DeletePlacement {
                domain: self.root(&order.domain)?,
                temporary_name: order.temporary_name.clone(),
                placement: read_optional_id(&order.placement_id, "placement")?,
                token: order.creator_token.clone(),
                deletion_name: order.deletion_name.clone(),
                volumes: ids(&order.volume_ids)?,
                live_volumes: ids(&order.live_volume_ids)?,
                erases_foreign_records: false,
                transaction: None,
            }),
            WireOrder::Resize(order) => Order::ResizeVolume(ResizeVolume {
                domain: self.root(&order.domain)?,
                placement: read_id(&order.placement_id, "placement")?,
                token: order.creator_token.clone(),
                disk: order.disk_id.parse().unwrap_or_default(),
                leaf: read_volume(order.volume.as_ref())?,
                virtual_bytes: order.new_size,
                attempt,
            }),
            WireOrder::MergeInPlace(order) => Order::MergeInPlace(MergeInPlace {
                frees_merged: false,
                offers_freeing: false,
                domain: self.root(&order.domain)?,
                placement: read_id(&order.placement_id, "placement")?,
                token: order.creator_token.clone(),
                disk: order.disk_id.parse().unwrap_or_default(),
                volumes: volumes(&order.volumes)?,
                settle_only: order.settle_only,
                attempt,
            }),
            WireOrder::HashVolume(order) => Order::HashVolume(HashVolume {
                restored_names: None,
                at: LocalPlacement {
                    token: order.creator_token.clone(),
                    ..self.at(&order.domain, &order.placement_id)?
                },
                volume: read_volume(order.volume.as_ref())?,
                digest_only: false,
            }),
            WireOrder::Project(order) => Order::ProjectPlacement(ProjectPlacement {
                domain: self.root(&order.domain)?,
                placement: read_id(&order.placement_id, "placement")?,
                token: order.creator_token.clone(),
                disk: order.disk_id.parse().unwrap_or_default(),
                disk_name: order.description.clone(),
                disk_description: order.disk_description.clone(),
                volumes: wire::read_layers(&order.layers)?,
                attempt,
                records: Default::default(),
            }),
            WireOrder::RenameDomain(order) => Order::RenameDomain(RenameDomain {
                domain: self.root(&order.domain)?,
                description: order.name.clone(),
                attempt,
                ovirt_checksum,
            }),
            WireOrder::DetachDomain(order) => Order::DetachDomain(DetachDomain {
                domain: self.root(&order.domain)?,
                catalog: order.catalog.clone(),
                attempt,
            }),
            WireOrder::WriteCatalog(order) => Order::WriteCatalog(WriteCatalog {
                domain: self.root(&order.domain)?,
                section: order.section,
                catalog: order.catalog.clone(),
                attempt,
            }),
            WireOrder::ReadCatalog(order) => {
                Order::ReadCatalog(ReadCatalog { domain: self.root(&order.domain)?, section: order.section, attempt })
            }
            WireOrder::AttachDomain(order) => Order::AttachDomain(AttachDomain {
                domain: self.root(&order.domain)?,
                token: attempt,
                description: order.name.clone(),
                foreign: order.foreign,
                holds_lease: self.message.lease.is_some(),
                from_pool: order.from_pool_id.parse().ok(),
                catalog_blake3: order.catalog_blake3.clone(),
                ovirt_checksum,
            }),
            WireOrder::AdoptImages(order) => Order::AdoptImages(AdoptImages {
                domain: self.root(&order.domain)?,
                after: order.after.clone(),
                replaced_ids: ids(&order.replaced_ids)?,
                include_changed: order.include_changed,
                transaction: self.message.transaction_id.clone(),
                attempt,
                is_retry: self.message.attempt > 1,
            }),
            WireOrder::FormatDomain(order) => Order::FormatDomain(FormatDomain {
                domain: self.root(&order.domain)?,
                temporary_name: order.temporary_name.clone(),
                unknown_names_too: order.unknown_names_too,
                emptied: order.emptied,
            }),
            WireOrder::InitLeases(order) => Order::InitLeases(InitLeases {
                domain: self.root(&order.domain)?,
                files: LeaseFiles::Domain {
                    from_pool: order.from_pool_id.parse().ok(),
                    io_timeout_s: u16::try_from(order.io_timeout_s).map_err(|_| missing("a valid I/O timeout"))?,
                },
                attempt,
            }),
            WireOrder::Live(order) => Order::Live(self.live(order)?),
            WireOrder::Noop(_) => Order::Noop,
        };
        Ok((order, None))
    }

    fn root(&self, target: &Option<v1::DomainTarget>) -> Result<DomainRoot, Malformed> {
        wire::read_domain(target.as_ref().ok_or_else(|| missing("the domain"))?, self.identity)
    }

    fn at(&self, domain: &Option<v1::DomainTarget>, placement: &str) -> Result<LocalPlacement, Malformed> {
        Ok(LocalPlacement {
            domain: self.root(domain)?,
            placement: read_id(placement, "placement")?,
            token: String::new(),
        })
    }

    fn placement(
        &self,
        target: &Option<v1::PlacementTarget>,
        chain: &[v1::VolumeSpec],
    ) -> Result<NewPlacement, Malformed> {
        let target = target.as_ref().ok_or_else(|| missing("the target"))?;
        Ok(NewPlacement {
            domain: self.root(&target.domain)?,
            placement: read_id(&target.placement_id, "placement")?,
            token: self.message.token.clone(),
            transaction: self.message.transaction_id.clone(),
            disk: read_optional_id(&target.disk_id, "disk")?,
            disk_name: target.description.clone(),
            disk_description: target.disk_description.clone(),
            disk_type: DiskType::from_code(&target.disk_type),
            created_at_s: 0,
            manifest: None,
            volumes: VolumeSpec::chain(volumes(chain)?.into_iter(), target.template, &[]),
        })
    }

    fn copy(&self, order: &v1::CopyOrder) -> Result<Work, Malformed> {
        let (source, stream) = match (&order.source_domain, &order.pull) {
            (Some(_), _) => (Source::Local(self.at(&order.source_domain, &order.source_placement_id)?), None),
            (None, Some(from)) => (Source::Pull, Some(pull(from, &order.source_placement_id, &order.volumes, &[])?)),
            (None, None) => return Err(missing("the source")),
        };
        let placement = self.placement(&order.target, &order.volumes)?;
        Ok((Order::BuildPlacement(BuildPlacement { placement, source, resume: None }), stream))
    }

    fn build(&self, order: &v1::BuildOrder, rebase: Option<Uuid>) -> Result<Work, Malformed> {
        let (source, stream) = match &order.source {
            None => (None, None),
            Some(v1::BuildSource { pull: Some(from), placement_id, volumes, foreign_volume_ids, .. }) => {
                (None, Some(pull(from, placement_id, volumes, foreign_volume_ids)?))
            }
            Some(from) => {
                let at = self.at(&from.domain, &from.placement_id)?;
                let chain =
                    SourceChain { at, volumes: volumes(&from.volumes)?, foreign: ids(&from.foreign_volume_ids)? };
                (Some(chain), None)
            }
        };
        let build = BuildChain {
            placement: NewPlacement {
                volumes: wire::read_layers(&order.layers)?,
                ..self.placement(&order.target, &[])?
            },
            source,
            layers: order.layers.iter().map(layer_source).collect::<Result<_, _>>()?,
            rebase,
            repair: read_optional_id(&order.repair_volume_id, "volume")?,
            under_guest: order.under_guest,
            skips_empty_leaf: false,
            resume: None,
        };
        Ok((Order::BuildChain(build), stream))
    }

    fn export(&self, order: &v1::SendOrder, chain: &[v1::VolumeSpec], qcow2: bool) -> Result<Work, Malformed> {
        let send =
            SendPlacement::of(self.at(&order.domain, &order.placement_id)?, vec![read_volume(order.volume.as_ref())?]);
        let send = SendPlacement { is_export: true, flattened: volumes(chain)?, qcow2, ..send };
        Ok((Order::SendPlacement(send), Some(Stream::Download { ticket: order.ticket.to_vec() })))
    }

    fn live(&self, order: &v1::LiveOrder) -> Result<LiveOrder, Malformed> {
        let action = match Action::try_from(order.action) {
            Ok(Action::Snapshot) => LiveAction::Snapshot,
            Ok(Action::Grow) => LiveAction::Grow,
            Ok(Action::Mirror) => LiveAction::Mirror,
            Ok(Action::Pull) => LiveAction::Pull,
            Ok(Action::Commit) => LiveAction::Commit,
            Ok(Action::Switch) => LiveAction::Switch,
            Ok(Action::Relink) => LiveAction::Relink,
            Ok(Action::Plug) => LiveAction::Plug,
            Ok(Action::Unplug) => LiveAction::Unplug,
            Ok(Action::Stop) => LiveAction::Stop,
            Err(_) => return Err(Malformed(format!("live action {} is unknown", order.action))),
        };
        let recorded = |volume: &v1::RecordedVolume| {
            Ok((read_id(&volume.volume_id, "volume")?, wire::read_checksums(&volume.blake3, &volume.digest)?))
        };
        Ok(LiveOrder {
            action,
            vm: read_id(&order.vm_id, "VM")?,
            vm_name: order.vm_name.clone(),
            disks: order.disks.iter().map(|disk| self.live_disk(disk)).collect::<Result<_, _>>()?,
            run_ended: order.run_ended,
            cancel: order.cancel,
            repeated: order.repeated,
            volume: read_optional_id(&order.volume_id, "volume")?,
            holds_leaves: false,
            distrusts_qemu: false,
            recorded: order.recorded.iter().map(recorded).collect::<Result<_, Malformed>>()?,
            foreign_volume: order.foreign_volume,
            refuses_paused: false,
            only_confirms: false,
            size: order.size,
            freeze: order.freeze,
            require_freeze: order.require_freeze,
            freeze_timeout_ms: order.freeze_timeout_ms,
            force: order.force,
            device: order.device.clone(),
            bus: order.bus.clone(),
            attempt: self.message.token.clone(),
        })
    }

    fn live_disk(&self, message: &v1::LiveDisk) -> Result<LiveDisk, Malformed> {
        let disk = read_id(&message.disk_id, "disk")?;
        Ok(LiveDisk {
            disk,
            old: self.live_chain(disk, message.old.as_ref().ok_or_else(|| missing("the disk's chain"))?)?,
            new: message.new.as_ref().map(|chain| self.live_chain(disk, chain)).transpose()?,
            read_only: message.read_only,
            preallocated: message.preallocated,
            leased: message.leased,
        })
    }

    fn live_chain(&self, disk: Uuid, chain: &v1::LiveChain) -> Result<LiveChain, Malformed> {
        let target = v1::DomainTarget {
            domain_id: chain.domain_id.clone(),
            path: chain.path.clone(),
            local: chain.local,
            ..Default::default()
        };
        let root = wire::read_domain(&target, self.identity)?;
        let layer = |layer: &v1::ChainLayer| {
            Ok(StableVolume {
                block: false,
                domain: root.domain,
                disk,
                volume: read_id(&layer.volume_id, "volume")?,
                qcow2: layer.qcow2,
            })
        };
        let layers = chain.layers.iter().map(layer).collect::<Result<_, Malformed>>()?;
        Ok(LiveChain { domain: root, placement: read_id(&chain.placement_id, "placement")?, layers })
    }
}

fn layer_source(layer: &v1::Layer) -> Result<LayerSource, Malformed> {
    Ok(match layer.from.as_ref().ok_or_else(|| missing("the source of a layer"))? {
        WireFrom::Link(_) => LayerSource::Link,
        WireFrom::Fresh(_) => LayerSource::Fresh,
        WireFrom::Bytes(from) => LayerSource::Bytes { volume: read_id(&from.volume_id, "source volume")? },
        WireFrom::Flatten(from) => LayerSource::Flatten { volumes: ids(&from.volume_ids)? },
    })
}

fn pull(
    from: &v1::PullSource,
    placement: &str,
    chain: &[v1::VolumeSpec],
    foreign: &[String],
) -> Result<Stream, Malformed> {
    Ok(Stream::Pull(PullSource {
        address: from.address.clone(),
        ticket: from.ticket.to_vec(),
        placement: placement.parse().unwrap_or_default(),
        volumes: volumes(chain)?,
        foreign: ids(foreign)?,
    }))
}

fn volumes(specs: &[v1::VolumeSpec]) -> Result<Vec<CatalogVolume>, Malformed> {
    specs.iter().map(Some).map(read_volume).collect()
}

fn ids(texts: &[String]) -> Result<Vec<Uuid>, Malformed> {
    texts.iter().map(|text| read_id(text, "id")).collect()
}
