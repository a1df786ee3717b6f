//! Decodes an assignment in either encoding, validates it, and completes its order.

use super::AllowedPaths;
use sdm_host_io::order::Assignment;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::BuildPlacement;
use sdm_host_io::order::CreateBlockDomain;
use sdm_host_io::order::CreateDisk;
use sdm_host_io::order::ExtendDomain;
use sdm_host_io::order::InitLeases;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::LeaseFiles;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::Order;
use sdm_host_io::order::PullSource;
use sdm_host_io::order::Source;
use sdm_host_io::order::Stream;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::EXTENT_BYTES_RANGE;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::LUNS_MAX;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::legacy;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::PoolIdentity;
use sdm_proto::order::wire;
use sdm_proto::order::wire::Malformed;
use sdm_proto::wire::internal::v1;
use std::path::PathBuf;

/// Why this worker does not run an assignment.
#[derive(Debug, PartialEq)]
pub(crate) enum Rejection {
    /// A bug, or a member of another version.
    Invalid(Malformed),
    OutOfReach(PathBuf),
}

pub(crate) fn decode(message: &v1::Assignment, identity: PoolIdentity) -> Result<Assignment, Rejection> {
    let read = if message.encoded.is_empty() {
        legacy::read_assignment(message, identity)
    } else {
        wire::read_assignment(message)
    };
    read.map_err(Rejection::Invalid)
}

/// Decodes a later version of a running attempt's assignment, of which only the extents are used.
pub(crate) fn decode_update(message: &v1::Assignment) -> Result<Assignment, Malformed> {
    let assignment = wire::read_assignment(message)?;
    if let Some(flaw) = flaw_of_extents(assignment.order.domain()) {
        return Err(Malformed(flaw.to_owned()));
    }
    Ok(assignment)
}

/// `identity` is that of the session.
pub(crate) fn validate(assignment: &Assignment, identity: PoolIdentity, reach: &AllowedPaths) -> Result<(), Rejection> {
    if let Some(flaw) = flaw(assignment, identity) {
        return Err(Rejection::Invalid(Malformed(flaw.to_owned())));
    }
    if let Some(path) = assignment.paths().into_iter().find(|path| !reach.covers(path)) {
        return Err(Rejection::OutOfReach(path));
    }
    Ok(())
}

fn flaw(assignment: &Assignment, identity: PoolIdentity) -> Option<&'static str> {
    const NEVER_ASSIGNED: Option<&str> = Some("its order cannot be assigned");
    if assignment.order.domains().iter().any(|domain| domain.identity() != identity) {
        return Some("a domain has another pool, cluster or epoch than the session");
    }
    if let Some(flaw) = flaw_of_luns(assignment) {
        return Some(flaw);
    }
    let pull = if let Some(Stream::Pull(from)) = &assignment.stream { Some(from) } else { None };
    match &assignment.order {
        Order::BuildPlacement(BuildPlacement { source: Source::Pull | Source::PullCopy, .. }) if pull.is_none() => {
            Some("the source is missing")
        }
        Order::BuildChain(order) if order.rebase.is_some() && (order.source.is_none() || pull.is_some()) => {
            Some("a rebase needs a local source")
        }
        Order::BuildChain(order) => flaw_of_pull(order, pull?),
        Order::Live(order) if order.action == LiveAction::Recover => NEVER_ASSIGNED,
        Order::Live(order) => {
            let mut chains = order.disks.iter().flat_map(|disk| std::iter::once(&disk.old).chain(&disk.new));
            chains.any(|chain| chain.layers.is_empty()).then_some("the leaf of a chain is missing")
        }
        // The worker starts these itself, or on a direct call, which has checks of its own.
        Order::ProbeDomain(_)
        | Order::ProbeStorage(_)
        | Order::InspectDomain(_)
        | Order::AdoptDomain(_)
        | Order::RequireNoWriter(_)
        | Order::CheckPlacements(_)
        | Order::MeasureLeaves(_)
        | Order::ScanRecords(_)
        | Order::QueryLuns(_)
        | Order::InspectLuns(_)
        | Order::MapVolumes(_)
        | Order::CheckKeys(_)
        | Order::InitLeases(InitLeases { files: LeaseFiles::Volume { .. }, .. }) => NEVER_ASSIGNED,
        _ => None,
    }
}

fn flaw_of_luns(Assignment { order, lease, extent_bytes, .. }: &Assignment) -> Option<&'static str> {
    let root = order.domain();
    let domains = order.domains();
    if root.extents.is_some() && !extent_bytes.is_some_and(is_extent_size) {
        return Some("its extents have no valid size");
    }
    if lease.as_ref().is_some_and(|lease| lease.offset.is_some() != lease.lockspace.offset.is_some()) {
        return Some("only one of its lease and its lockspace is on a LUN");
    }
    match order {
        Order::CreateBlockDomain(_)
        | Order::ExtendDomain(_)
        | Order::RepairDomain(_)
        | Order::ReduceDomain(_)
        | Order::AcceptLuns(_)
        | Order::DiscardExtents(_)
        | Order::ReleaseExtents(_)
        | Order::SealVolume(_)
        | Order::AttachLuns(_)
        | Order::RestoreGroup(_)
        | Order::ChangeKeys(_)
            if !root.location.is_block() =>
        {
            Some("its order needs a block domain")
        }
        Order::CreateDomain(_) if domains.iter().any(|root| root.location.is_block()) => {
            Some("its order needs a file domain")
        }
        Order::CreateBlockDomain(CreateBlockDomain { options: BlockOptions { devices, .. }, .. })
        | Order::ExtendDomain(ExtendDomain { devices, .. })
            if devices.len() > LUNS_MAX =>
        {
            Some("it names too many devices")
        }
        Order::CreateBlockDomain(order)
            if order.options.devices.first().map(String::as_str) != Some(root.location.path()) =>
        {
            Some("the domain is not on its first device")
        }
        Order::CreateBlockDomain(order) if !is_extent_size(order.options.extent_bytes) => {
            Some("its extents have no valid size")
        }
        _ => domains.into_iter().find_map(flaw_of_extents),
    }
}

fn is_extent_size(bytes: u64) -> bool {
    bytes.is_power_of_two() && EXTENT_BYTES_RANGE.contains(&bytes)
}

/// Only the I/O process can check that the extents exist, because the layout is on the LUN.
pub(crate) fn flaw_of_extents(root: &DomainRoot) -> Option<&'static str> {
    let mut volumes = root.extents.as_ref()?.maps.iter().flat_map(|map| &map.volumes);
    if !root.location.is_block() {
        return Some("a file domain has no extents");
    }
    let is_valid = |run: &ExtentRange| run.count > 0 && run.first.checked_add(run.count).is_some();
    let is_flawed =
        volumes.any(|volume| volume.allocation.runs.len() > RANGES_MAX || !volume.allocation.runs.iter().all(is_valid));
    is_flawed.then_some("a volume has too many runs of extents, or an invalid one")
}

fn flaw_of_pull(order: &BuildChain, from: &PullSource) -> Option<&'static str> {
    if order.layers.len() != from.volumes.len() {
        return Some("a pull must include every volume of its source");
    }
    let copies = from.volumes.iter().map(|source| LayerSource::Bytes { volume: source.volume });
    copies.ne(order.layers.iter().cloned()).then_some("every layer of a pull must be a byte copy of its source volume")
}

/// Turns the build of a pulled chain into an order that receives it volume by volume, and adds the time, which new
/// files record for display.
pub(crate) fn complete(assignment: &mut Assignment, now_s: u64) {
    if let (Order::BuildChain(order), Some(Stream::Pull(from))) = (&assignment.order, &assignment.stream) {
        let mut placement = order.placement.clone();
        for (spec, source) in placement.volumes.iter_mut().zip(&from.volumes) {
            spec.verification.recorded = source.recorded;
        }
        assignment.order = Order::BuildPlacement(BuildPlacement { placement, source: Source::PullCopy, resume: None });
    }
    if let Order::CreateDisk(CreateDisk { placement, .. })
    | Order::BuildPlacement(BuildPlacement { placement, .. })
    | Order::BuildChain(BuildChain { placement, .. }) = &mut assignment.order
    {
        placement.created_at_s = now_s;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::block::Allocation;
    use sdm_proto::block::GrantedExtents;
    use sdm_proto::block::MappedVolume;
    use sdm_proto::block::PlacementMap;
    use sdm_proto::location::Location;
    use sdm_proto::wire::internal::v1::assignment::Order as WireOrder;
    use sdm_proto::wire::internal::v1::layer::From as WireFrom;

    const ID: &str = "6f2f5b57-6b3c-4a5e-9a6e-111111111111";

    fn domain(path: &str) -> Option<v1::DomainTarget> {
        Some(v1::DomainTarget { domain_id: ID.into(), path: path.into(), local: true, ..Default::default() })
    }

    fn volume() -> v1::VolumeSpec {
        v1::VolumeSpec { volume_id: ID.into(), format: "raw".into(), ..Default::default() }
    }

    fn bytes() -> WireFrom {
        WireFrom::Bytes(v1::BytesLayer { volume_id: ID.into() })
    }

    fn link() -> WireFrom {
        WireFrom::Link(v1::LinkLayer {})
    }

    /// A chain of one layer at `/b`, from `/a` or from another worker.
    fn build(from: WireFrom, is_pulled: bool) -> v1::BuildOrder {
        let source = v1::BuildSource {
            placement_id: ID.into(),
            volumes: vec![v1::VolumeSpec { digest: vec![8; 32].into(), ..volume() }],
            domain: if is_pulled { None } else { domain("/a") },
            pull: is_pulled.then(v1::PullSource::default),
            ..Default::default()
        };
        v1::BuildOrder {
            target: Some(v1::PlacementTarget { domain: domain("/b"), placement_id: ID.into(), ..Default::default() }),
            source: Some(source),
            layers: vec![v1::Layer { volume: Some(volume()), from: Some(from), ..Default::default() }],
            ..Default::default()
        }
    }

    fn decoded(order: WireOrder) -> Assignment {
        let message = v1::Assignment {
            token: "3-7-0".into(),
            transaction_id: ID.into(),
            order: Some(order),
            ..Default::default()
        };
        let old = decode(&message, PoolIdentity::default()).unwrap();
        assert_eq!(decode(&wire::assignment(&old, None), PoolIdentity::default()).as_ref(), Ok(&old));
        old
    }

    fn flaw_of(order: WireOrder) -> Option<&'static str> {
        flaw(&decoded(order), PoolIdentity::default())
    }

    #[test]
    fn the_source_and_the_target_must_be_in_reach() {
        let assignment = decoded(WireOrder::Build(build(bytes(), false)));
        let within = |prefixes: &[&str]| {
            let reach = AllowedPaths::new(prefixes.iter().map(PathBuf::from).collect());
            validate(&assignment, PoolIdentity::default(), &reach)
        };
        assert_eq!(within(&["/a", "/b"]), Ok(()));
        assert_eq!(within(&["/a"]), Err(Rejection::OutOfReach("/b".into())));
        assert_eq!(within(&["/b"]), Err(Rejection::OutOfReach("/a".into())));
    }

    #[test]
    fn an_order_must_be_of_the_session_and_assignable() {
        let assignment = decoded(WireOrder::Build(build(link(), false)));
        assert!(flaw(&assignment, PoolIdentity { epoch: 2, ..Default::default() }).is_some());
        let order = Order::ProbeStorage(assignment.order.domain().clone());
        assert!(flaw(&Assignment { order, ..assignment }, PoolIdentity::default()).is_some());
    }

    #[test]
    fn every_new_lun_must_be_in_reach_and_every_run_valid() {
        let identity = PoolIdentity::default();
        let base = decoded(WireOrder::Build(build(link(), false)));
        let root = identity.root(Default::default(), Location::Block { device: "/dev/a".into() });
        let extend = |domain, device: &str| {
            let order = Order::ExtendDomain(ExtendDomain { domain, devices: vec![device.to_owned()] });
            let assignment = Assignment { order, extent_bytes: Some(1 << 20), ..base.clone() };
            validate(&assignment, identity, &AllowedPaths::new(vec!["/dev".into()]))
        };
        assert_eq!(extend(root.clone(), "/srv/b"), Err(Rejection::OutOfReach("/srv/b".into())));
        let accepts = |runs| {
            let allocation = Allocation { id: Default::default(), volume: Default::default(), slot: 0, runs };
            let volumes = vec![MappedVolume { allocation, users: 1 }];
            let maps = vec![PlacementMap { placement: Default::default(), slot: None, volumes }];
            let extents = Some(Box::new(GrantedExtents { maps, ..Default::default() }));
            extend(DomainRoot { extents, ..root.clone() }, "/dev/b").is_ok()
        };
        assert!(accepts(vec![ExtentRange::one(7); RANGES_MAX]));
        assert!(!accepts(vec![ExtentRange::one(7); RANGES_MAX + 1]) && !accepts(vec![ExtentRange::one(u32::MAX)]));
    }

    #[test]
    fn only_links_and_sparse_files_make_a_step() {
        let is_short = |order| decoded(WireOrder::Build(order)).order.is_short();
        let mut fresh = build(WireFrom::Fresh(v1::FreshLayer {}), false);
        assert!(is_short(build(link(), false)) && is_short(fresh.clone()) && !is_short(build(bytes(), false)));
        fresh.layers[0].volume.as_mut().unwrap().preallocated = true;
        assert!(!is_short(fresh));
    }

    #[test]
    fn a_pulled_volume_cannot_be_rebased() {
        let rebased =
            |build| WireOrder::BuildRebased(v1::BuildRebasedOrder { build: Some(build), volume_id: ID.into() });
        assert_eq!(flaw_of(rebased(build(link(), false))), None);
        assert!(flaw_of(rebased(build(bytes(), true))).is_some());
    }

    #[test]
    fn a_pulled_chain_transfers_and_verifies_every_volume() {
        assert!(flaw_of(WireOrder::Build(build(link(), true))).is_some());
        let mut short = build(bytes(), true);
        short.source.as_mut().unwrap().volumes.clear();
        assert!(flaw_of(WireOrder::Build(short)).is_some());

        let mut assignment = decoded(WireOrder::Build(build(bytes(), true)));
        assert_eq!(flaw(&assignment, PoolIdentity::default()), None);
        complete(&mut assignment, 5);
        let Order::BuildPlacement(order) = assignment.order else { panic!("{assignment:?}") };
        assert_eq!((order.source, order.placement.created_at_s), (Source::PullCopy, 5));
        assert!(order.placement.volumes[0].verification.recorded.is_known());
    }
}
