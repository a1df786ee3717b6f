//! Converts the assignments that build a placement: copies and chains, from local storage or from another worker.

use super::assignment::AssignmentReader;
use super::assignment::InvalidAssignment;
use super::assignment::id;
use super::assignment::missing;
use super::volume_spec::checksums;
use super::volume_spec::layer_source;
use super::volume_spec::layer_spec;
use super::volume_spec::source_volume;
use crate::order::BuildChain;
use crate::order::BuildPlacement;
use crate::order::LayerSource;
use crate::order::LocalPlacement;
use crate::order::MergeInPlace;
use crate::order::NewPlacement;
use crate::order::Order;
use crate::order::Source;
use crate::order::SourceChain;
use sdm_proto::wire::internal::v1 as wire;
use uuid::Uuid;

impl AssignmentReader<'_> {
    pub(crate) fn copy(
        &self,
        assignment: &wire::Assignment,
        order: &wire::CopyOrder,
    ) -> Result<Order, InvalidAssignment> {
        let placement = self.placement(assignment, order.target.as_ref(), &order.volumes)?;
        let source = match (&order.source_domain, &order.pull) {
            (Some(domain), _) => Source::Local(LocalPlacement {
                domain: self.root(domain)?,
                placement: id(&order.source_placement_id, "source placement")?,
                token: String::new(),
            }),
            (None, Some(_)) => Source::Pull,
            (None, None) => return Err(missing("the source")),
        };
        Ok(Order::BuildPlacement(BuildPlacement { placement, source, resume: None }))
    }

    pub(crate) fn build_rebased(
        &self,
        assignment: &wire::Assignment,
        order: &wire::BuildRebasedOrder,
    ) -> Result<Order, InvalidAssignment> {
        let build = order.build.as_ref().ok_or_else(|| missing("the build order"))?;
        if build.source.as_ref().is_none_or(|source| source.pull.is_some()) {
            return Err(InvalidAssignment("a rebase needs a local source".to_owned()));
        }
        self.build(assignment, build, Some(id(&order.volume_id, "volume")?))
    }

    pub(crate) fn build(
        &self,
        assignment: &wire::Assignment,
        order: &wire::BuildOrder,
        rebase: Option<Uuid>,
    ) -> Result<Order, InvalidAssignment> {
        let target = order.target.as_ref().ok_or_else(|| missing("the target"))?;
        let specs = order.layers.iter().map(layer_spec).collect::<Result<Vec<_>, _>>()?;
        let placement = self.new_placement(assignment, target, specs)?;
        let layers = order.layers.iter().map(layer_source).collect::<Result<Vec<_>, _>>()?;
        if let Some(source) = order.source.as_ref().filter(|source| source.pull.is_some()) {
            return pulled(placement, &layers, source);
        }
        let source = order.source.as_ref().map(|source| self.source_chain(source)).transpose()?;
        let repair = (!order.repair_volume_id.is_empty()).then(|| id(&order.repair_volume_id, "volume")).transpose()?;
        let under_guest = order.under_guest;
        Ok(Order::BuildChain(BuildChain { placement, source, layers, rebase, repair, under_guest, resume: None }))
    }

    pub(crate) fn merge_in_place(
        &self,
        assignment: &wire::Assignment,
        order: &wire::MergeInPlaceOrder,
    ) -> Result<MergeInPlace, InvalidAssignment> {
        Ok(MergeInPlace {
            domain: self.required_root(order.domain.as_ref())?,
            placement: id(&order.placement_id, "placement")?,
            token: order.made_by_token.clone(),
            volumes: order.volumes.iter().map(source_volume).collect::<Result<_, _>>()?,
            settle_only: order.settle_only,
            exclusive: order.exclusive,
            attempt: assignment.token.clone(),
        })
    }

    fn source_chain(&self, source: &wire::BuildSource) -> Result<SourceChain, InvalidAssignment> {
        Ok(SourceChain {
            at: LocalPlacement {
                domain: self.required_root(source.domain.as_ref())?,
                placement: id(&source.placement_id, "source placement")?,
                token: String::new(),
            },
            volumes: source.volumes.iter().map(source_volume).collect::<Result<_, _>>()?,
            foreign: source.foreign_volume_ids.iter().map(|volume| id(volume, "volume")).collect::<Result<_, _>>()?,
        })
    }
}

/// Converts a chain that another worker sends, volume by volume.
fn pulled(
    mut placement: NewPlacement,
    layers: &[LayerSource],
    source: &wire::BuildSource,
) -> Result<Order, InvalidAssignment> {
    if layers.len() != source.volumes.len() {
        return Err(InvalidAssignment("a pull must include every volume of its source".to_owned()));
    }
    for ((spec, layer), from) in placement.volumes.iter_mut().zip(layers).zip(&source.volumes) {
        match layer {
            LayerSource::Bytes { volume } if *volume == id(&from.volume_id, "volume")? => {}
            _ => {
                return Err(InvalidAssignment(
                    "every layer of a pull must be a byte copy of its source volume".to_owned(),
                ));
            }
        }
        spec.verification = checksums(from)?.into();
    }
    Ok(Order::BuildPlacement(BuildPlacement { placement, source: Source::PullCopy, resume: None }))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::convert::assignment::tests::ID;
    use crate::convert::assignment::tests::domain;
    use crate::convert::assignment::tests::read;
    use crate::convert::assignment::tests::step;
    use crate::convert::assignment::tests::volume;
    use crate::convert::task::Stream;
    use crate::order::VolumeRole;
    use sdm_proto::wire::internal::v1::assignment::Order as WireOrder;
    use sdm_proto::wire::internal::v1::layer::From as WireFrom;
    use std::path::PathBuf;

    pub(in crate::convert) fn copy() -> wire::CopyOrder {
        let target = wire::PlacementTarget { domain: domain("/b"), placement_id: ID.into(), ..Default::default() };
        wire::CopyOrder {
            target: Some(target),
            volumes: vec![volume("raw", 5000), volume("qcow2", 5000)],
            source_placement_id: ID.into(),
            ..wire::CopyOrder::default()
        }
    }

    #[test]
    fn copy_source_is_local_or_pulled() {
        let local = wire::CopyOrder { source_domain: domain("/a"), ..copy() };
        let task = read(Some(WireOrder::Copy(local))).unwrap();
        assert!(!task.order.is_short() && task.stream.is_none());
        assert_eq!(task.paths(), [PathBuf::from("/b"), PathBuf::from("/a")]);
        let pull = wire::CopyOrder { pull: Some(wire::PullSource::default()), ..copy() };
        assert!(matches!(read(Some(WireOrder::Copy(pull))).unwrap().stream, Some(Stream::Pull(_))));
        assert!(read(Some(WireOrder::Copy(copy()))).is_err());
    }

    pub(in crate::convert) fn layer(from: Option<WireFrom>, role: wire::layer::Role, sequence: u32) -> wire::Layer {
        let spec = wire::VolumeSpec {
            parent_id: if sequence > 1 { ID.into() } else { String::new() },
            ..volume("qcow2", 8192)
        };
        wire::Layer { volume: Some(spec), role: role.into(), sequence, from }
    }

    pub(in crate::convert) fn build(layers: Vec<wire::Layer>) -> wire::BuildOrder {
        let target = wire::PlacementTarget { domain: domain("/b"), placement_id: ID.into(), ..Default::default() };
        let source = wire::BuildSource {
            placement_id: ID.into(),
            volumes: vec![volume("raw", 5000)],
            domain: domain("/a"),
            ..Default::default()
        };
        wire::BuildOrder { target: Some(target), source: Some(source), layers, ..Default::default() }
    }

    pub(in crate::convert) fn bytes() -> WireFrom {
        WireFrom::Bytes(wire::BytesLayer { volume_id: ID.into() })
    }

    #[test]
    fn chain_is_parsed_by_layer_and_is_long_if_it_copies_data() {
        use wire::layer::Role;
        let link = || Some(WireFrom::Link(wire::LinkLayer {}));
        let fresh = || Some(WireFrom::Fresh(wire::FreshLayer {}));
        let flatten = || Some(WireFrom::Flatten(wire::FlattenLayer { volume_ids: vec![ID.into(), ID.into()] }));
        let order = build(vec![layer(link(), Role::Shared, 1), layer(fresh(), Role::Leaf, 2)]);
        let task = read(Some(WireOrder::Build(order))).unwrap();
        assert!(task.order.is_short(), "links and empty files are a step");
        let Order::BuildChain(order) = &task.order else { panic!("a chain") };
        assert_eq!(order.layers, [LayerSource::Link, LayerSource::Fresh]);
        let own = Uuid::try_parse(ID).unwrap();
        let facts: Vec<_> = order.placement.volumes.iter().map(|v| (v.role, v.sequence, v.parent)).collect();
        assert_eq!(facts, [(VolumeRole::Shared, 1, None), (VolumeRole::Leaf, 2, Some(own))]);
        assert_eq!(order.source.as_ref().map(|source| source.volumes.len()), Some(1));
        assert_eq!((order.placement.token.as_str(), task.attempt), ("3-7-0", 2));
        assert_eq!(task.paths(), [PathBuf::from("/b"), PathBuf::from("/a")]);
        let long = build(vec![layer(Some(bytes()), Role::Internal, 1), layer(flatten(), Role::Leaf, 2)]);
        let long = read(Some(WireOrder::Build(long))).unwrap();
        assert!(!long.order.is_short() && long.stream.is_none());
        let Order::BuildChain(order) = long.order else { panic!("a chain") };
        assert_eq!(
            order.layers,
            [LayerSource::Bytes { volume: own }, LayerSource::Flatten { volumes: vec![own, own] }]
        );
        let mut preallocated = build(vec![layer(fresh(), Role::Leaf, 1)]);
        preallocated.layers[0].volume.as_mut().unwrap().preallocated = true;
        assert!(!read(Some(WireOrder::Build(preallocated))).unwrap().order.is_short());
    }

    #[test]
    fn rebased_chain_is_a_separate_order() {
        use wire::layer::Role;
        let link = || layer(Some(WireFrom::Link(wire::LinkLayer {})), Role::Leaf, 1);
        let rebased = |build, volume: &str| {
            read(Some(WireOrder::BuildRebased(wire::BuildRebasedOrder { build, volume_id: volume.into() })))
        };
        let task = rebased(Some(build(vec![link()])), ID).unwrap();
        assert!(task.order.is_short(), "links are a step");
        let Order::BuildChain(order) = task.order else { panic!("a chain") };
        assert_eq!(order.rebase, Uuid::try_parse(ID).ok());
        let Order::BuildChain(order) = step(WireOrder::Build(build(vec![link()]))) else { panic!("a chain") };
        assert_eq!(order.rebase, None);
        assert!(rebased(Some(build(vec![link()])), "").is_err(), "which one is not guessed");
        assert!(rebased(None, ID).is_err());
        let mut pulled = build(vec![layer(Some(bytes()), Role::Leaf, 1)]);
        pulled.source.as_mut().unwrap().pull = Some(wire::PullSource::default());
        assert!(rebased(Some(pulled), ID).is_err(), "a pulled volume cannot be rebased");
    }

    #[test]
    fn pulled_chain_transfers_every_volume() {
        use wire::layer::Role;
        let pulled = |from| {
            let mut order = build(vec![layer(Some(from), Role::Leaf, 1)]);
            order.source.as_mut().unwrap().pull =
                Some(wire::PullSource { address: "h:1".into(), ..Default::default() });
            read(Some(WireOrder::Build(order)))
        };
        assert!(matches!(pulled(bytes()).unwrap().stream, Some(Stream::Pull(source)) if source.address == "h:1"));
        assert!(pulled(WireFrom::Link(wire::LinkLayer {})).is_err());
        let mut more = build(vec![layer(Some(bytes()), Role::Leaf, 1)]);
        more.source.as_mut().unwrap().pull = Some(wire::PullSource::default());
        more.source.as_mut().unwrap().volumes.clear();
        assert!(read(Some(WireOrder::Build(more))).is_err());
    }
}
