//! Validates a wire assignment and converts it to a [`Task`].

use super::task::PullSource;
use super::task::Stream;
use super::task::Task;
use super::volume_spec::chain;
use super::volume_spec::format;
use super::volume_spec::layer_spec;
use super::volume_spec::parent;
use super::volume_spec::sent_volume;
use super::volume_spec::source_volume;
use super::volume_spec::true_bytes;
use crate::gateway::SessionFacts;
use crate::order;
use crate::order::AdoptImages;
use crate::order::AttachDomain;
use crate::order::BuildPlacement;
use crate::order::CreateDisk;
use crate::order::CreateDomain;
use crate::order::DeleteDomain;
use crate::order::DeletePlacement;
use crate::order::DetachDomain;
use crate::order::DomainRoot;
use crate::order::FormatDomain;
use crate::order::HashVolume;
use crate::order::LocalPlacement;
use crate::order::Mounting;
use crate::order::NewPlacement;
use crate::order::Order;
use crate::order::ProjectPlacement;
use crate::order::ReadCatalog;
use crate::order::RenameDomain;
use crate::order::ResizeVolume;
use crate::order::ResumePoint;
use crate::order::SendPlacement;
use crate::order::SentVolume;
use crate::order::Source;
use crate::order::SourceVolume;
use crate::order::WriteCatalog;
use sdm_proto::location::LocationKind;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::assignment::Order as WireOrder;
use std::path::PathBuf;
use uuid::Uuid;

/// An invalid assignment: a bug, or a member of another version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid assignment: {0}")]
pub(crate) struct InvalidAssignment(pub(crate) String);

pub(crate) fn missing(what: &str) -> InvalidAssignment {
    InvalidAssignment(format!("{what} is missing"))
}

pub(crate) fn id(text: &str, what: &str) -> Result<Uuid, InvalidAssignment> {
    Uuid::try_parse(text).map_err(|_| InvalidAssignment(format!("{what} {text:?} is not a UUID")))
}

/// The context that is needed to convert an assignment.
pub(crate) struct AssignmentReader<'a> {
    pub(crate) facts: &'a SessionFacts,
    /// Seconds since 1970, recorded in new files for display only.
    pub(crate) now_s: u64,
}

impl AssignmentReader<'_> {
    pub(crate) fn root(&self, target: &wire::DomainTarget) -> Result<DomainRoot, InvalidAssignment> {
        Ok(DomainRoot {
            kind: LocationKind::File,
            path: PathBuf::from(&target.path),
            domain: id(&target.domain_id, "domain")?,
            pool: self.facts.pool.uuid(),
            cluster: self.facts.cluster.uuid(),
            epoch: self.facts.epoch,
        })
    }

    pub(crate) fn required_root(&self, target: Option<&wire::DomainTarget>) -> Result<DomainRoot, InvalidAssignment> {
        self.root(target.ok_or_else(|| missing("the domain"))?)
    }

    pub(crate) fn task(&self, assignment: &wire::Assignment) -> Result<Task, InvalidAssignment> {
        let order = assignment.order.as_ref().ok_or_else(|| missing("an order type that this version supports"))?;
        let mut converted = self.order(assignment, order)?;
        converted.set_digest_only(assignment.digest_only);
        Ok(Task {
            token: assignment.token.clone(),
            attempt: assignment.attempt,
            total_bytes: total_bytes(order),
            order: converted,
            lease: assignment.lease.as_ref().map(super::lease::lease).transpose()?,
            stream: stream(order),
            owner: assignment.owner.clone(),
            resume: ResumePoint::decode(&assignment.resume_point),
            keeps_checkpoints: assignment.keeps_checkpoints,
        })
    }

    fn order(&self, assignment: &wire::Assignment, order: &WireOrder) -> Result<Order, InvalidAssignment> {
        Ok(match order {
            WireOrder::CreateDomain(order) => Order::CreateDomain(CreateDomain {
                domain: self.required_root(order.domain.as_ref())?,
                token: assignment.token.clone(),
                dot_name: order.dot_name.clone(),
                mounting: mounting(order.domain.as_ref()),
                ownership: OwnershipRequest { user: order.owner.clone(), group: order.group.clone(), mode: order.mode },
                description: order.name.clone(),
                ovirt_checksum: assignment.ovirt_checksum,
            }),
            WireOrder::CreateDisk(order) => Order::CreateDisk(CreateDisk {
                placement: self.placement(assignment, order.target.as_ref(), &order.volumes)?,
            }),
            WireOrder::Copy(order) => self.copy(assignment, order)?,
            WireOrder::Receive(order) => {
                let volume = order.volume.as_ref().ok_or_else(|| missing("the volume"))?;
                let mut placement = self.placement(assignment, order.target.as_ref(), std::slice::from_ref(volume))?;
                for spec in &mut placement.volumes {
                    spec.announced_bytes = Some(volume.file_size).filter(|bytes| *bytes > 0);
                }
                Order::BuildPlacement(BuildPlacement { placement, source: Source::Import, resume: None })
            }
            WireOrder::Send(order) => self.export(order, &[], false)?,
            WireOrder::SendChain(chain) | WireOrder::SendQcow2(chain) => {
                let send = chain.send.as_ref().ok_or_else(|| missing("the send order"))?;
                self.export(send, &chain.chain, matches!(order, WireOrder::SendQcow2(_)))?
            }
            WireOrder::ServeSource(order) => {
                let sent = order.volumes.iter().map(sent_volume).collect::<Result<_, _>>()?;
                self.send(order.domain.as_ref(), &order.placement_id, sent, Vec::new(), false)?
            }
            WireOrder::Delete(order) => self.delete(order)?,
            WireOrder::Build(order) => self.build(assignment, order, None)?,
            WireOrder::BuildRebased(order) => self.build_rebased(assignment, order)?,
            WireOrder::Resize(order) => Order::ResizeVolume(self.resize(assignment, order)?),
            WireOrder::MergeInPlace(order) => Order::MergeInPlace(self.merge_in_place(assignment, order)?),
            WireOrder::HashVolume(order) => Order::HashVolume(self.hash_volume(order)?),
            WireOrder::Project(order) => Order::ProjectPlacement(self.project(assignment, order)?),
            WireOrder::RenameDomain(order) => Order::RenameDomain(RenameDomain {
                domain: self.required_root(order.domain.as_ref())?,
                description: order.name.clone(),
                attempt: assignment.token.clone(),
                ovirt_checksum: assignment.ovirt_checksum,
            }),
            WireOrder::DetachDomain(order) => Order::DetachDomain(DetachDomain {
                domain: self.required_root(order.domain.as_ref())?,
                catalog: order.catalog.clone(),
                attempt: assignment.token.clone(),
            }),
            WireOrder::WriteCatalog(order) => Order::WriteCatalog(WriteCatalog {
                domain: self.required_root(order.domain.as_ref())?,
                piece: order.piece,
                catalog: order.catalog.clone(),
                attempt: assignment.token.clone(),
            }),
            WireOrder::ReadCatalog(order) => Order::ReadCatalog(ReadCatalog {
                domain: self.required_root(order.domain.as_ref())?,
                piece: order.piece,
                attempt: assignment.token.clone(),
            }),
            WireOrder::AttachDomain(order) => Order::AttachDomain(AttachDomain {
                domain: self.required_root(order.domain.as_ref())?,
                token: assignment.token.clone(),
                description: order.name.clone(),
                mounting: mounting(order.domain.as_ref()),
                foreign: order.foreign,
                holds_lease: assignment.lease.is_some(),
                from_pool: order.from_pool_id.parse().ok(),
                catalog_blake3: order.catalog_blake3.clone(),
                ovirt_checksum: assignment.ovirt_checksum,
            }),
            WireOrder::AdoptImages(order) => Order::AdoptImages(AdoptImages {
                include_changed: order.include_changed,
                domain: self.required_root(order.domain.as_ref())?,
                after: order.after.clone(),
                replaced_ids: order
                    .replaced_ids
                    .iter()
                    .map(|text| id(text, "replaced id"))
                    .collect::<Result<_, _>>()?,
                transaction: assignment.transaction_id.clone(),
                attempt: assignment.token.clone(),
                is_retry: assignment.attempt > 1,
            }),
            WireOrder::FormatDomain(order) => Order::FormatDomain(FormatDomain {
                domain: self.required_root(order.domain.as_ref())?,
                dot_name: order.dot_name.clone(),
                unknown_names_too: order.unknown_names_too,
                mounting: mounting(order.domain.as_ref()),
                emptied: order.emptied,
            }),
            WireOrder::InitLeases(order) => Order::InitLeases(order::InitLeases {
                domain: self.required_root(order.domain.as_ref())?,
                files: order::LeaseFiles::Domain {
                    from_pool: order.from_pool_id.parse().ok(),
                    io_timeout_s: u16::try_from(order.io_timeout_s).map_err(|_| missing("a valid I/O timeout"))?,
                },
                attempt: assignment.token.clone(),
            }),
            WireOrder::Live(order) => Order::Live(self.live(assignment, order)?),
            // The supervisor answers a noop itself.
            WireOrder::Noop(_) => return Err(InvalidAssignment("a noop has nothing to run".to_owned())),
        })
    }

    /// Sends the volume's file, or, if `chain` is not empty, the guest data of that chain.
    fn export(
        &self,
        order: &wire::SendOrder,
        chain: &[wire::VolumeSpec],
        qcow2: bool,
    ) -> Result<Order, InvalidAssignment> {
        let volume = order.volume.as_ref().ok_or_else(|| missing("the volume"))?;
        // An export returns a raw volume at its size before rounding.
        let sent = SentVolume { true_bytes: true_bytes(volume)?, ..sent_volume(volume)? };
        let flattened = chain.iter().map(source_volume).collect::<Result<_, _>>()?;
        self.send(order.domain.as_ref(), &order.placement_id, vec![sent], flattened, qcow2)
    }

    fn send(
        &self,
        domain: Option<&wire::DomainTarget>,
        placement: &str,
        volumes: Vec<SentVolume>,
        flattened: Vec<SourceVolume>,
        qcow2: bool,
    ) -> Result<Order, InvalidAssignment> {
        Ok(Order::SendPlacement(SendPlacement {
            domain: self.required_root(domain)?,
            placement: id(placement, "placement")?,
            token: String::new(),
            volumes,
            flattened,
            resume: None,
            qcow2,
        }))
    }

    fn delete(&self, order: &wire::DeleteOrder) -> Result<Order, InvalidAssignment> {
        let domain = self.required_root(order.domain.as_ref())?;
        if order.whole_domain {
            return Ok(Order::DeleteDomain(DeleteDomain {
                domain,
                dot_name: order.dot_name.clone(),
                token: order.made_by_token.clone(),
                deletion_dot_name: order.deletion_dot_name.clone(),
                mounting: mounting(order.domain.as_ref()),
            }));
        }
        let placement = match order.placement_id.as_str() {
            "" => None,
            published => Some(id(published, "placement")?),
        };
        let volumes = |ids: &[String]| ids.iter().map(|text| id(text, "volume")).collect::<Result<Vec<_>, _>>();
        Ok(Order::DeletePlacement(DeletePlacement {
            placement,
            domain,
            dot_name: order.dot_name.clone(),
            token: order.made_by_token.clone(),
            deletion_dot_name: order.deletion_dot_name.clone(),
            volumes: volumes(&order.volume_ids)?,
            live_volumes: volumes(&order.live_volume_ids)?,
            released: order.released.as_ref().map(|released| volumes(&released.ids)).transpose()?,
        }))
    }

    fn hash_volume(&self, order: &wire::HashVolumeOrder) -> Result<HashVolume, InvalidAssignment> {
        let spec = order.volume.as_ref().ok_or_else(|| missing("the volume"))?;
        let at = LocalPlacement {
            domain: self.required_root(order.domain.as_ref())?,
            placement: id(&order.placement_id, "placement")?,
            token: order.made_by_token.clone(),
        };
        Ok(HashVolume { at, volume: source_volume(spec)?, parent: parent(spec)?, digest_only: false })
    }

    pub(crate) fn placement(
        &self,
        assignment: &wire::Assignment,
        target: Option<&wire::PlacementTarget>,
        volumes: &[wire::VolumeSpec],
    ) -> Result<NewPlacement, InvalidAssignment> {
        let target = target.ok_or_else(|| missing("the target"))?;
        self.new_placement(assignment, target, chain(volumes, target.template)?)
    }

    pub(crate) fn new_placement(
        &self,
        assignment: &wire::Assignment,
        target: &wire::PlacementTarget,
        volumes: Vec<order::VolumeSpec>,
    ) -> Result<NewPlacement, InvalidAssignment> {
        Ok(NewPlacement {
            domain: self.required_root(target.domain.as_ref())?,
            placement: id(&target.placement_id, "placement")?,
            dot_name: target.dot_name.clone(),
            token: assignment.token.clone(),
            transaction: assignment.transaction_id.clone(),
            disk: (!target.disk_id.is_empty()).then(|| id(&target.disk_id, "disk")).transpose()?,
            disk_name: target.description.clone(),
            disk_description: target.disk_description.clone(),
            disk_type: DiskType::from_code(&target.disk_type),
            created_at_s: self.now_s,
            volumes,
        })
    }

    fn resize(
        &self,
        assignment: &wire::Assignment,
        order: &wire::ResizeOrder,
    ) -> Result<ResizeVolume, InvalidAssignment> {
        let spec = order.volume.as_ref().ok_or_else(|| missing("the volume"))?;
        Ok(ResizeVolume {
            domain: self.required_root(order.domain.as_ref())?,
            placement: id(&order.placement_id, "placement")?,
            token: order.made_by_token.clone(),
            volume: id(&spec.volume_id, "volume")?,
            format: format(spec)?,
            parent: parent(spec)?,
            preallocated: spec.preallocated,
            exclusive: order.exclusive,
            virtual_bytes: order.new_size,
            attempt: assignment.token.clone(),
        })
    }

    fn project(
        &self,
        assignment: &wire::Assignment,
        order: &wire::ProjectOrder,
    ) -> Result<ProjectPlacement, InvalidAssignment> {
        Ok(ProjectPlacement {
            domain: self.required_root(order.domain.as_ref())?,
            placement: id(&order.placement_id, "placement")?,
            token: order.made_by_token.clone(),
            disk_name: order.description.clone(),
            disk_description: order.disk_description.clone(),
            volumes: order.layers.iter().map(layer_spec).collect::<Result<_, _>>()?,
            attempt: assignment.token.clone(),
        })
    }
}

fn stream(order: &WireOrder) -> Option<Stream> {
    let ids = |volumes: &[wire::VolumeSpec]| volumes.iter().map(|volume| volume.volume_id.clone()).collect();
    let pull = |from: &wire::PullSource, volumes| {
        Stream::Pull(PullSource { address: from.address.clone(), ticket: from.ticket.to_vec(), volumes })
    };
    Some(match order {
        WireOrder::Copy(order) if order.source_domain.is_none() => pull(order.pull.as_ref()?, ids(&order.volumes)),
        WireOrder::Build(wire::BuildOrder { source: Some(from), .. }) => pull(from.pull.as_ref()?, ids(&from.volumes)),
        WireOrder::Receive(order) => Stream::Upload { ticket: order.ticket.to_vec() },
        WireOrder::Send(order) => Stream::Download { ticket: order.ticket.to_vec() },
        WireOrder::SendChain(order) | WireOrder::SendQcow2(order) => {
            Stream::Download { ticket: order.send.as_ref()?.ticket.to_vec() }
        }
        WireOrder::ServeSource(order) => Stream::Serve { ticket: order.ticket.to_vec(), volumes: ids(&order.volumes) },
        _ => return None,
    })
}

fn mounting(domain: Option<&wire::DomainTarget>) -> Mounting {
    if domain.is_some_and(|domain| domain.local) { Mounting::Local } else { Mounting::Required }
}

fn total_bytes(order: &WireOrder) -> u64 {
    let of =
        |volumes: &[wire::VolumeSpec]| volumes.iter().fold(0, |sum: u64, volume| sum.saturating_add(volume.file_size));
    match order {
        WireOrder::Copy(order) => of(&order.volumes),
        WireOrder::ServeSource(order) => of(&order.volumes),
        WireOrder::Receive(order) => order.volume.as_ref().map_or(0, |volume| volume.file_size),
        WireOrder::Send(order) => order.volume.as_ref().map_or(0, |volume| volume.file_size),
        WireOrder::SendChain(order) | WireOrder::SendQcow2(order) => {
            order.chain.last().map_or(0, |volume| volume.virtual_size)
        }
        // The order's first progress report gives the total.
        _ => 0,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::convert::build_order::tests::build;
    use crate::convert::build_order::tests::bytes;
    use crate::convert::build_order::tests::copy;
    use crate::convert::build_order::tests::layer;
    use crate::order::VolumeRole;
    use sdm_proto::ids::ClusterId;
    use sdm_proto::ids::PoolId;
    use sdm_proto::wire::internal::v1::layer::From as WireFrom;

    pub(in crate::convert) const ID: &str = "6f2f5b57-6b3c-4a5e-9a6e-111111111111";

    pub(in crate::convert) fn read(order: Option<WireOrder>) -> Result<Task, InvalidAssignment> {
        let facts = SessionFacts { cluster: ClusterId::default(), pool: PoolId::default(), epoch: 3 };
        let assignment = wire::Assignment { token: "3-7-0".into(), attempt: 2, order, ..wire::Assignment::default() };
        AssignmentReader { facts: &facts, now_s: 1 }.task(&assignment)
    }

    pub(in crate::convert) fn domain(path: &str) -> Option<wire::DomainTarget> {
        Some(wire::DomainTarget { domain_id: ID.into(), path: path.into(), local: true })
    }

    pub(in crate::convert) fn volume(format: &str, virtual_size: u64) -> wire::VolumeSpec {
        wire::VolumeSpec { volume_id: ID.into(), format: format.into(), virtual_size, ..wire::VolumeSpec::default() }
    }

    #[test]
    fn the_last_volume_is_the_leaf_and_raw_sizes_are_rounded() {
        let chain = chain(&copy().volumes, false).unwrap();
        let facts: Vec<_> = chain.iter().map(|v| (v.role, v.sequence, v.virtual_bytes, v.true_bytes)).collect();
        assert_eq!(facts, [(VolumeRole::Internal, 1, Some(8192), Some(5000)), (VolumeRole::Leaf, 2, Some(5000), None)]);
    }

    #[test]
    fn an_import_takes_exactly_the_size_that_was_reserved() {
        let target = wire::PlacementTarget { domain: domain("/b"), placement_id: ID.into(), ..Default::default() };
        let spec = wire::VolumeSpec { file_size: 5000, ..volume("raw", 0) };
        let order = wire::ReceiveOrder { target: Some(target), volume: Some(spec), ticket: Default::default() };
        let task = read(Some(WireOrder::Receive(order))).unwrap();
        let Order::BuildPlacement(order) = task.order else { panic!("an import builds a placement") };
        assert_eq!(order.placement.volumes[0].announced_bytes, Some(5000));
    }

    fn resize() -> wire::ResizeOrder {
        wire::ResizeOrder {
            domain: domain("/b"),
            placement_id: ID.into(),
            made_by_token: "3-2-0".into(),
            volume: Some(wire::VolumeSpec { preallocated: true, parent_id: ID.into(), ..volume("qcow2", 4096) }),
            new_size: 9000,
            ..Default::default()
        }
    }

    fn project() -> wire::ProjectOrder {
        wire::ProjectOrder {
            domain: domain("/b"),
            placement_id: ID.into(),
            made_by_token: "3-2-0".into(),
            description: "web-01".into(),
            disk_description: "the shop's".into(),
            layers: vec![layer(None, wire::layer::Role::Leaf, 1)],
            ..Default::default()
        }
    }

    /// Converts an order that must run in the domain's process.
    pub(in crate::convert) fn step(order: WireOrder) -> Order {
        let task = read(Some(order)).unwrap();
        assert!(task.order.is_short() && task.stream.is_none(), "{task:?}");
        task.order
    }

    #[test]
    fn in_place_order_carries_creator_and_writer() {
        let order = read(Some(WireOrder::Resize(resize()))).unwrap().order;
        assert!(!order.is_short(), "preallocation may have to write every block");
        let Order::ResizeVolume(read_resize) = order else { panic!("a resize") };
        assert_eq!((read_resize.token.as_str(), read_resize.attempt.as_str()), ("3-2-0", "3-7-0"));
        assert_eq!((read_resize.virtual_bytes, read_resize.preallocated), (9000, true));
        assert_eq!(read_resize.parent, Uuid::try_parse(ID).ok());
        let Order::ProjectPlacement(words) = step(WireOrder::Project(project())) else { panic!("a projection") };
        assert_eq!((words.token.as_str(), words.attempt.as_str()), ("3-2-0", "3-7-0"));
        assert_eq!((words.disk_name.as_str(), words.disk_description.as_str()), ("web-01", "the shop's"));
        assert_eq!((words.volumes[0].virtual_bytes, words.volumes[0].role), (Some(8192), VolumeRole::Leaf));
    }

    #[test]
    fn unknown_enum_values_are_refused() {
        use wire::layer::Role;
        let refused = |order: WireOrder, part: &str| {
            let error = read(Some(order)).unwrap_err().to_string();
            assert!(error.contains(part), "{error} does not name {part}");
        };
        let strange_role = wire::Layer { role: 7, ..layer(Some(bytes()), Role::Leaf, 1) };
        refused(WireOrder::Build(build(vec![strange_role.clone()])), "role 7");
        refused(WireOrder::Project(wire::ProjectOrder { layers: vec![strange_role], ..project() }), "role 7");
        refused(WireOrder::Build(build(vec![layer(None, Role::Leaf, 1)])), "the source of a layer");
        let nameless = wire::Layer { volume: None, ..layer(Some(bytes()), Role::Leaf, 1) };
        refused(WireOrder::Build(build(vec![nameless])), "volume");
        let bad = WireFrom::Bytes(wire::BytesLayer { volume_id: "../etc".into() });
        refused(WireOrder::Build(build(vec![layer(Some(bad), Role::Leaf, 1)])), "etc");
        let format = |name: &str| wire::ResizeOrder { volume: Some(volume(name, 1)), ..resize() };
        refused(WireOrder::Resize(format("vmdk")), "vmdk");
        refused(WireOrder::Resize(wire::ResizeOrder { volume: None, ..resize() }), "volume");
        refused(WireOrder::Resize(wire::ResizeOrder { domain: None, ..resize() }), "domain");
        refused(WireOrder::Project(wire::ProjectOrder { placement_id: "x".into(), ..project() }), "placement");
        let hashed = wire::VolumeSpec { blake3: vec![1; 31].into(), ..volume("raw", 1) };
        let short_hash = wire::Layer { volume: Some(hashed), ..layer(Some(bytes()), Role::Leaf, 1) };
        refused(WireOrder::Build(build(vec![short_hash])), "32 bytes");
    }

    #[test]
    fn invalid_assignment_reports_the_cause() {
        assert!(read(None).is_err());
        let strange = wire::CopyOrder { volumes: vec![volume("vmdk", 1)], ..copy() };
        let error = read(Some(WireOrder::Copy(strange))).unwrap_err();
        assert!(error.to_string().contains("vmdk"), "{error}");
    }
}
