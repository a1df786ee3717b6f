//! Encodes a worker's set as a message, without the orders that the worker already has.

use super::lockspaces;
use super::runs;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::legacy;
use sdm_proto::limits;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::order::wire;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::Assignments;
use sdm_proto::wire::internal::v1::DomainTarget;
use sdm_state::State;
use sdm_state::assignments::WorkerSet;

/// A message that has this many bytes of orders takes no further one. That leaves room for the largest order, whose
/// extent maps take 12 MiB, and for the rest of the set.
const ORDERS_BYTES_MAX: usize = limits::ASSIGNMENTS_BYTES_MAX / 4;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct FullSet {
    pub set: WorkerSet,
    /// Unset if its message had no room for some orders, so that another one must follow.
    pub is_complete: bool,
}

impl FullSet {
    pub(super) fn new(set: WorkerSet) -> Self {
        Self { set, is_complete: true }
    }

    fn target(&self, root: &DomainRoot) -> DomainTarget {
        let keys = self.set.expected_keys.get(&DomainId::from_uuid(root.domain));
        DomainTarget { expected_keys: keys.map(wire::encoded).unwrap_or_default(), ..wire::domain(root) }
    }

    /// `previous` is the last set that the same stream has carried. Afterwards this set has only the orders that the
    /// worker knows.
    pub(super) fn message(
        &mut self,
        state: &State,
        worker: WorkerId,
        encoded_orders: bool,
        previous: Option<&Self>,
    ) -> Assignments {
        let items = if encoded_orders {
            self.encode(previous, ORDERS_BYTES_MAX)
        } else {
            let ovirt_checksum = state.uses_ovirt_checksum();
            self.set.assignments.iter().filter_map(|item| for_old_worker(item, ovirt_checksum)).collect()
        };
        Assignments {
            epoch: state.meta.epoch,
            applied_index: state.applied_index(),
            items,
            domains: state.domains_to_probe(worker).iter().map(|root| self.target(root)).collect(),
            lockspaces: lockspaces::messages(state, worker, &self.set),
            links: self.set.links.iter().map(runs::link).collect(),
            keep_links: self.set.keep_links,
            runs: self.set.runs.iter().map(runs::host_run).collect(),
            block_volumes: if self.set.block_volumes.is_empty() {
                Default::default()
            } else {
                wire::encoded(&self.set.block_volumes)
            },
        }
    }

    /// Names every assignment, so that none is stopped, but defers the new and changed orders beyond `bytes_max`.
    fn encode(&mut self, previous: Option<&Self>, bytes_max: usize) -> Vec<v1::Assignment> {
        let mut items = Vec::new();
        let mut bytes = 0;
        self.set.assignments.retain(|item| {
            let known = previous.and_then(|previous| previous.assignment(item.token));
            let is_deferred = bytes >= bytes_max && !known.is_some_and(|known| known.has_same_work(item));
            let message = wire::assignment(item, if is_deferred { Some(item) } else { known });
            bytes += message.encoded.len();
            items.push(message);
            !is_deferred
        });
        self.is_complete = self.set.assignments.len() == items.len();
        items
    }

    fn assignment(&self, token: Token) -> Option<&Assignment> {
        self.set.assignments.get(self.set.assignments.binary_search_by_key(&token, |own| own.token).ok()?)
    }
}

/// An old worker would fail a release, and be sent it again at once. If the domain does not exist, the worker has failed
/// to read the order that creates it, and so has nothing to let go of. Any other release waits for its upgrade.
fn for_old_worker(item: &Assignment, ovirt_checksum: bool) -> Option<v1::Assignment> {
    let Order::ReleaseExtents(release) = &item.order else { return Some(legacy::assignment(item, ovirt_checksum)) };
    (!release.probe).then(|| legacy::assignment(&Assignment { order: Order::Noop, ..item.clone() }, ovirt_checksum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_proto::wire::internal::v1::assignment::Order as WireOrder;
    use sdm_proto::wire::internal::v1::layer::From as WireFrom;
    use sdm_state::tables::txn::Spec;
    use sdm_state::tables::work::Report;

    fn full_set(state: &State, worker: WorkerId) -> FullSet {
        FullSet::new(WorkerSet::of(state, worker, false))
    }

    /// The only assignment of a worker, as an old one gets it.
    fn only(sample: &Sample, label: &str) -> (v1::Assignment, WireOrder) {
        let worker = sample.worker(label).identity.id;
        let all = full_set(&sample.state, worker).message(&sample.state, worker, false, None).items;
        let [item] = &all[..] else { panic!("{all:?}") };
        (item.clone(), item.order.clone().unwrap())
    }

    #[test]
    fn an_order_is_sent_once_per_stream_unless_the_worker_is_old() {
        let mut sample = Sample::new();
        sample.begin_disk("web-02");
        let worker = sample.worker("a").identity.id;
        let set = full_set(&sample.state, worker);
        let sent = |encoded_orders, previous| {
            let item = set.clone().message(&sample.state, worker, encoded_orders, previous).items.remove(0);
            (!item.encoded.is_empty(), item.same_order, item.order.is_some())
        };
        assert_eq!(
            [sent(true, None), sent(true, Some(&set)), sent(false, Some(&set))],
            [(true, false, false), (false, true, false), (false, false, true)]
        );
    }

    #[test]
    fn orders_that_do_not_fit_are_named_and_follow_in_later_sets() {
        let mut sample = Sample::new();
        for disk in ["web-01", "web-02", "web-03"] {
            sample.begin_disk(disk);
        }
        let (worker, mut previous) = (sample.worker("a").identity.id, None);
        for round in 0..3 {
            let mut set = full_set(&sample.state, worker);
            let items = set.encode(previous.as_ref(), 1);
            let orders: Vec<bool> = items.iter().map(|item| !item.same_order && !item.encoded.is_empty()).collect();
            assert_eq!(orders, [round == 0, round == 1, round == 2]);
            assert_eq!(set.is_complete, round == 2);
            previous = Some(set);
        }
        assert_eq!(previous, Some(full_set(&sample.state, worker)));
    }

    #[test]
    fn a_closed_attempt_on_a_lun_is_followed_by_its_release() {
        let mut sample = Sample::with_block_domain();
        sample.begin_import("web-01", "san1");
        let worker = sample.worker("a").identity.id;
        let items = |sample: &Sample, encoded_orders| {
            full_set(&sample.state, worker).message(&sample.state, worker, encoded_orders, None).items
        };
        let import = wire::read_assignment(&items(&sample, true)[0]).unwrap();
        assert_eq!(import.extent_bytes, Some(4 << 20));
        sample.report(Report::Stopped);
        let release = wire::read_assignment(&items(&sample, true)[0]).unwrap();
        assert!(matches!(release.order, Order::ReleaseExtents(order) if order.attempt == import.token && order.probe));
        assert_eq!(items(&sample, false), []);
    }

    #[test]
    fn a_move_within_one_worker_names_source_target_and_hash() {
        let mut sample = Sample::with_disk();
        let txn = sample.begin_move("web-01", "nfs2");
        let (assignment, WireOrder::Copy(copy)) = only(&sample, "a") else { panic!("a copy") };
        assert_eq!((assignment.transaction_id, assignment.attempt), (txn.to_string(), 1));
        let target = copy.target.unwrap();
        let token: Token = assignment.token.parse().unwrap();
        let cluster = sample.state.cluster_id();
        assert_eq!(target.temporary_name, token.temporary_name(cluster));
        assert_eq!(target.placement_id, token.placement(cluster).to_string());
        assert_eq!(target.domain.unwrap().domain_id, sample.domain("nfs2").id.to_string());
        assert_eq!(copy.source_domain.unwrap().path, "/srv/nfs1");
        assert_eq!(copy.source_placement_id, sample.disk("web-01").placement.to_string());
        assert!(copy.pull.is_none());
        assert_eq!(copy.volumes[0].blake3.as_ref(), [7; 32]);
    }

    #[test]
    fn a_pull_is_two_orders_with_one_ticket() {
        let mut sample = Sample::with_disk();
        sample.arrive("b");
        sample.see("b", "nfs2", None);
        sample.see("a", "nfs2", Some("not mounted"));
        sample.begin_move("web-01", "nfs2");
        let (pulling, WireOrder::Copy(copy)) = only(&sample, "b") else { panic!("a copy") };
        let (serving, WireOrder::ServeSource(serve)) = only(&sample, "a") else { panic!("a source") };
        assert_eq!(pulling.token, serving.token);
        let pull = copy.pull.unwrap();
        assert_eq!((pull.address.as_str(), &pull.ticket), ("a.example:7401", &serve.ticket));
        assert!(copy.source_domain.is_none() && !serve.ticket.is_empty());
        assert_eq!(serve.placement_id, copy.source_placement_id);
    }

    #[test]
    fn import_order_receives_and_export_order_sends() {
        let mut sample = Sample::with_disk();
        sample.begin_import("db-01", "nfs1");
        let (_, WireOrder::Receive(receive)) = only(&sample, "a") else { panic!("to be received") };
        assert_eq!((receive.volume.unwrap().file_size, receive.ticket.len()), (1 << 20, 16));
        assert_eq!(receive.target.unwrap().description, "db-01");
        let mut sample = Sample::with_disk();
        sample.begin_export("web-01");
        let (_, WireOrder::Send(send)) = only(&sample, "a") else { panic!("to be sent") };
        assert_eq!(send.placement_id, sample.disk("web-01").placement.to_string());
    }

    #[test]
    fn delete_order_names_placement_and_expected_mark() {
        let mut sample = Sample::with_disk();
        let placement = sample.disk("web-01").placement;
        let creator = sample.state.placements.get(&placement).unwrap().token;
        sample.delete("web-01");
        sample.collect();
        let (_, WireOrder::Delete(delete)) = only(&sample, "a") else { panic!("a deletion") };
        assert_eq!((delete.placement_id, delete.creator_token), (placement.to_string(), creator.to_string()));
        assert_eq!(delete.temporary_name, creator.temporary_name(sample.state.cluster_id()));
        assert!(delete.deletion_name.starts_with(".sdm-") && delete.deletion_name != delete.temporary_name);
        assert!(!delete.whole_domain);
    }

    #[test]
    fn snapshot_order_has_links_and_new_leaf_and_resize_order_has_size() {
        let mut sample = Sample::with_disk();
        let row = sample.disk("web-01").clone();
        let (name, description) = ("s1".parse().unwrap(), "words".to_owned());
        sample.begin(Spec::CreateSnapshot { disk: row.id, name, description });
        let (_, WireOrder::Build(build)) = only(&sample, "a") else { panic!("a placement of layers") };
        let source = build.source.unwrap();
        assert_eq!(source.placement_id, row.placement.to_string());
        assert_eq!((source.domain.unwrap().path.as_str(), source.pull), ("/srv/nfs1", None));
        let [base, leaf] = &build.layers[..] else { panic!("{:?}", build.layers) };
        assert_eq!((base.from.clone(), base.role(), base.sequence), layer_of(WireFrom::Link(v1::LinkLayer {}), 0, 1));
        assert_eq!((leaf.from.clone(), leaf.role(), leaf.sequence), layer_of(WireFrom::Fresh(v1::FreshLayer {}), 1, 2));
        let (base, leaf) = (base.volume.clone().unwrap(), leaf.volume.clone().unwrap());
        assert_eq!((leaf.parent_id, leaf.format.as_str()), (base.volume_id, "qcow2"));

        let mut sample = Sample::with_disk();
        sample.begin(Spec::ResizeDisk { disk: row.id, size: 1 << 30 });
        let (_, WireOrder::Resize(resize)) = only(&sample, "a") else { panic!("a leaf that grows") };
        assert_eq!((resize.placement_id, resize.new_size), (row.placement.to_string(), 1 << 30));
        assert_eq!(resize.volume.unwrap().volume_id, row.volumes[0].to_string());
    }

    fn layer_of(from: WireFrom, role: i32, sequence: u32) -> (Option<WireFrom>, v1::layer::Role, u32) {
        (Some(from), v1::layer::Role::try_from(role).unwrap(), sequence)
    }

    #[test]
    fn projection_order_carries_name_description_and_legality() {
        let mut sample = Sample::with_disk();
        let row = sample.disk("web-01").clone();
        sample.begin(Spec::SetVolumeLegality { disk: row.id, volume: row.volumes[0], legal: false });
        let (_, WireOrder::Project(project)) = only(&sample, "a") else { panic!("words") };
        assert_eq!((project.placement_id, project.description.as_str()), (row.placement.to_string(), "web-01"));
        let [leaf] = &project.layers[..] else { panic!("{:?}", project.layers) };
        assert_eq!((leaf.role(), &leaf.from), (v1::layer::Role::Leaf, &None));
        assert!(leaf.volume.clone().unwrap().illegal);
    }

    #[test]
    fn create_orders_name_their_location() {
        let mut sample = Sample::new();
        sample.begin_domain("nfs3");
        let (_, WireOrder::CreateDomain(create)) = only(&sample, "a") else { panic!("a domain") };
        assert_eq!((create.name.as_str(), create.domain.unwrap().path.as_str()), ("nfs3", "/srv/nfs3"));
        let mut sample = Sample::new();
        sample.begin_disk("web-02");
        let (_, WireOrder::CreateDisk(create)) = only(&sample, "a") else { panic!("a disk") };
        assert_eq!((create.volumes.len(), create.volumes[0].format.as_str()), (1, "raw"));
    }
}
