//! Derives from an order what its attempt may change on the storage.

use super::place;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::PlacementMap;
use sdm_proto::token::Token;

pub(super) const DELETE: &str = "delete";

/// The kind of orders that change a whole domain. They may change any file but volumes and their leases.
pub(super) const DOMAIN: &str = "domain";

const GUEST: &str = "guest";

const MAP: &str = "map";

pub(super) const READ: &str = "read";

/// What an order may change.
#[derive(Clone, Debug, Default)]
pub struct OrderLabel {
    pub worker: String,
    pub kind: &'static str,
    /// The temporary names under which it may change anything.
    pub(super) dots: Vec<String>,
    /// The temporary name from which it may move files.
    pub(super) resumes: Option<String>,
    /// The placement that it may publish.
    pub(super) publishes: Option<String>,
    /// The placement that it may delete.
    pub(super) deletes: Option<String>,
    /// The placement in which it may write `.meta` files.
    pub(super) projects: Option<String>,
    /// The placement in which it may set the switch mark.
    pub(super) switches: Option<String>,
    /// The placement that it may stamp.
    pub(super) stamps: Option<String>,
    /// The placement and volume that it may write in place.
    pub(super) in_place: Option<(String, String)>,
    /// The attempt's token. Later attempts have greater tokens.
    pub attempt: Option<Token>,
    /// The maps of a block domain whose extents and slots it may write.
    pub maps: Vec<PlacementMap>,
    /// Further allocations that it may write, and extend from its host's reserve.
    pub allocations: Vec<Token>,
    /// The reserve in which a seal may write, whichever host has it.
    pub sealed_reserve: ExtentSet,
    /// The LUN that it removes from its domain, and wipes.
    pub removed_lun: Option<String>,
    /// Whether this module knows the rules for this kind of order.
    pub(super) has_rules: bool,
}

impl OrderLabel {
    pub fn of(worker: &str, order: &Order) -> Self {
        let granted = order.domain().extents.iter().flat_map(|granted| &granted.maps);
        let is_written = |map: &&PlacementMap| order.new_placement().is_none_or(|new| new.placement == map.placement);
        let maps = granted.filter(is_written).cloned().collect();
        let mut stamp_orders = order.domains().into_iter().flat_map(|root| &root.stamps);
        let stamps = stamp_orders.find(|order| order.new.is_some()).map(|order| order.placement.to_string());
        let base = Self { worker: worker.to_owned(), maps, stamps, has_rules: true, ..Self::default() };
        let building = |kind, placement: &NewPlacement| Self {
            kind,
            dots: vec![placement.temporary_name()],
            resumes: order.resume_point().map(|point| point.temporary_name.clone()),
            publishes: Some(placement.placement.to_string()),
            attempt: placement.token.parse().ok(),
            ..base.clone()
        };
        match order {
            Order::CreateDisk(order) => building("create", &order.placement),
            Order::BuildPlacement(order) => building("build", &order.placement),
            Order::BuildChain(order) => {
                // A repair also runs if the new placement got no extents.
                let granted = order
                    .placement
                    .domain
                    .extents
                    .iter()
                    .flat_map(|granted| &granted.maps)
                    .flat_map(|map| &map.volumes);
                let repaired = granted.filter(|mapped| Some(mapped.allocation.volume) == order.repair);
                let allocations = repaired.map(|mapped| mapped.allocation.id).collect();
                let switches = order.drops_leaf().then(|| order.placement.placement.to_string());
                Self { in_place: written_in_place(order), allocations, switches, ..building("chain", &order.placement) }
            }
            Order::DeletePlacement(order) => Self {
                kind: DELETE,
                dots: vec![order.temporary_name.clone(), order.deletion_name.clone()],
                deletes: order.placement.map(|placement| placement.to_string()),
                ..base
            },
            Order::DiscardExtents(_) => Self { kind: DELETE, ..base },
            Order::ProjectPlacement(order) => {
                Self { kind: "project", projects: Some(order.placement.to_string()), ..base }
            }
            Order::ResizeVolume(order) => {
                let in_place = Some((order.placement.to_string(), order.leaf.volume.to_string()));
                let attempt = order.attempt.parse().ok();
                Self { kind: "resize", projects: Some(order.placement.to_string()), in_place, attempt, ..base }
            }
            Order::MergeInPlace(order) => {
                let child = order.volumes.last().map(|known| known.volume.to_string());
                let in_place = child.map(|volume| (order.placement.to_string(), volume));
                Self { kind: "merge", in_place, attempt: order.attempt.parse().ok(), ..base }
            }
            Order::CommitLayer(order) if order.is_in_place() => {
                let lower = order.volumes.first().map(|known| known.volume.to_string());
                let in_place = lower.map(|volume| (order.at.placement.to_string(), volume));
                // It records the commit in the lower volume's `.meta` file.
                let projects = Some(order.at.placement.to_string());
                Self { kind: "merge", projects, in_place, attempt: order.attempt.parse().ok(), ..base }
            }
            Order::ProbeDomain(_)
            | Order::SendPlacement(_)
            | Order::InspectDomain(_)
            | Order::InspectLuns(_)
            | Order::QueryLuns(_)
            | Order::RequireNoWriter(_)
            | Order::CheckPlacements(_)
            | Order::MeasureLeaves(_)
            | Order::CommitLayer(_)
            | Order::HashVolume(_) => Self { kind: READ, ..base },
            Order::InitLeases(_) => Self { kind: "leases", ..base },
            Order::RenameDomain(_)
            | Order::ReadCatalog(_)
            | Order::DetachDomain(_)
            | Order::WriteCatalog(_)
            | Order::AttachDomain(_)
            | Order::AttachLuns(_)
            | Order::RepairDomain(_)
            | Order::AcceptLuns(_)
            | Order::RestoreGroup(_)
            | Order::AdoptImages(_) => Self { kind: DOMAIN, ..base },
            Order::ReduceDomain(order) => Self { kind: DOMAIN, removed_lun: Some(order.path.clone()), ..base },
            Order::MapVolumes(order) => {
                let allocations = order.volumes.iter().map(|volume| volume.allocation.id).collect();
                Self { kind: MAP, allocations, ..base }
            }
            Order::SealVolume(order) => Self {
                kind: "seal",
                allocations: vec![order.allocation.id],
                sealed_reserve: order.reserve.clone(),
                ..base
            },
            Order::Live(_) => {
                let granted = order.domains().into_iter().flat_map(|root| root.extents.clone());
                Self {
                    kind: "other",
                    has_rules: false,
                    maps: granted.flat_map(|granted| granted.maps).collect(),
                    ..base
                }
            }
            _ => Self { kind: "other", has_rules: false, ..base },
        }
    }

    pub fn of_guest(worker: &str, allocation: Token) -> Self {
        Self { worker: worker.to_owned(), kind: GUEST, allocations: vec![allocation], ..Self::default() }
    }

    pub fn is_in_place(&self) -> bool {
        self.in_place.is_some()
    }

    /// Whether it may write the volume with this id in place.
    pub fn changes_volume(&self, volume: &str) -> bool {
        self.in_place.as_ref().is_some_and(|(_, own)| own == volume)
    }

    pub fn may_stamp(&self, placement: &str) -> bool {
        self.stamps.as_deref() == Some(placement) || self.changes_domain()
    }

    pub fn changes_domain(&self) -> bool {
        self.kind == DOMAIN
    }

    /// Whether it is a guest's write, or the growth of its volume.
    pub fn serves_guest(&self) -> bool {
        self.kind == GUEST || self.kind == MAP
    }

    pub fn is_deletion(&self) -> bool {
        self.kind == DELETE
    }

    /// Whether the path is the published volume that the order may write, directly or through a link.
    pub fn writes_in_place(&self, path: &str) -> bool {
        let is_own = |(dir, name): (&str, &str)| {
            self.in_place.as_ref().is_some_and(|(placement, volume)| placement == dir && volume == name)
        };
        place(path).is_some_and(is_own) || self.rebases(path)
    }

    /// Whether this path is a link, in the attempt's own directory, to the volume that it may write in place.
    pub(super) fn rebases(&self, path: &str) -> bool {
        let own = place(path).filter(|(dir, _)| self.dots.iter().any(|dot| dot == dir));
        own.is_some_and(|(_, name)| self.in_place.as_ref().is_some_and(|(_, volume)| volume == name))
    }
}

/// The volume of the source that is repaired, or whose header is changed through its link in the attempt's directory.
fn written_in_place(order: &BuildChain) -> Option<(String, String)> {
    let source = order.source.as_ref()?;
    Some((source.at.placement.to_string(), order.rebase.or(order.repair)?.to_string()))
}
