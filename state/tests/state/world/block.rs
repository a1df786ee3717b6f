//! Block domains of a test cluster: what workers answer in them, and a model of what hosts know about their extents.

use super::World;
use super::done_with;
use super::name;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::LayoutResult;
use sdm_proto::block::Lun;
use sdm_proto::block::LunExtents;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::WantedExtents;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::AcceptedLuns;
use sdm_proto::order::Assignment;
use sdm_proto::order::LayerSource;
use sdm_proto::order::Order;
use sdm_proto::order::VolumeFormat;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::shared_storage::extents::Reuse;
use sdm_state::tables::shared_storage::reservations::KeyState;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AcceptDomain;
use sdm_state::tables::txn::domain_spec::CreateBlockDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use std::collections::BTreeMap;

pub const EXTENT: u64 = 1 << 20;

/// The path of a LUN ends with its number of extents.
pub fn lun(name: &str, extents: u32) -> String {
    format!("/dev/{name}-{extents}")
}

pub fn create_block(domain: &str, devices: Vec<String>, volumes: u32) -> Spec {
    Spec::Domain(DomainChange::CreateBlock(Box::new(CreateBlockDomain {
        domain: DomainId::derive("test block domain", &[domain.as_bytes()]),
        name: name(domain),
        options: BlockOptions { devices, extent_bytes: EXTENT, volumes: Some(volumes), io_timeout_s: 10 },
        sanlock: false,
    })))
}

pub fn wanted(allocation: Token, bytes: u64) -> Report {
    let wanted = vec![WantedExtents { allocation, bytes }];
    Report::Checkpoint { durable_bytes: 0, resume_point: Vec::new(), allocated_bytes: None, wanted }
}

/// The maps that an order has for the domain that it writes. The one that it writes is first.
pub fn maps(order: &Order) -> &[PlacementMap] {
    order.domain().extents.as_ref().map_or(&[], |extents| &extents.maps)
}

fn extended(mut layout: BlockLayout, devices: &[String]) -> Report {
    for path in devices {
        let extents: u32 = path.rsplit('-').next().and_then(|word| word.parse().ok()).expect("the size of a LUN");
        layout.extents += extents;
        layout.luns.push(Lun { path: path.clone(), wwid: format!("wwid of {path}"), bytes: layout.bytes_of(extents) });
    }
    Report::Layout(Box::new(LayoutResult { layout, has_sanlock: true }))
}

/// Makes a result fit its volume on a LUN. A merge adds one extent, thin data fits in one, and a move keeps the hash.
fn fit_result(order: &Order, result: &mut VolumeResult) {
    let spec = order.new_placement().and_then(|new| new.volumes.iter().find(|at| at.volume == result.volume.uuid()));
    result.file_size = match (order, spec) {
        (Order::ResizeVolume(order), _) if order.leaf.format == VolumeFormat::Raw => order.virtual_bytes,
        (Order::ResizeVolume(order), _) => order.leaf.file_bytes,
        (Order::MergeInPlace(order), _) => order.volumes.last().expect("a child").file_bytes + EXTENT,
        (_, Some(spec)) if spec.format == VolumeFormat::Raw => {
            result.virtual_size = result.virtual_size.max(spec.file_bytes);
            result.virtual_size
        }
        (_, Some(spec)) if spec.file_bytes > 0 => spec.file_bytes,
        (_, Some(spec)) if spec.preallocated => result.virtual_size + EXTENT / 4,
        _ => EXTENT / 4,
    };
    result.allocated_bytes = result.file_size.next_multiple_of(EXTENT);
    if let (Order::BuildPlacement(_), Some(hash)) = (order, spec.and_then(|spec| spec.verification.recorded.blake3)) {
        result.blake3 = Some(hash.0);
    }
}

impl World {
    /// A block domain of one LUN, which the worker creates.
    pub fn add_block_domain(&mut self, worker: &str, domain: &str, extents: u32, volumes: u32) -> DomainId {
        self.begin(create_block(domain, vec![lun(domain, extents)], volumes));
        self.work(worker, self.session_of(worker));
        self.state.domain_named(&name(domain)).expect("the domain").id
    }

    /// The LUN that the domain got last, unless a later one was removed.
    pub fn last_lun(&self, domain: DomainId) -> LunExtents {
        let layout = block::layout(&self.state, domain).expect("a block domain");
        let lun = layout.luns.last().expect("a LUN");
        let count = layout.extents_for(lun.bytes);
        LunExtents {
            wwid: lun.wwid.clone(),
            extents: [ExtentRange { first: layout.extents - count, count }].into_iter().collect(),
        }
    }

    /// Reports that the worker lacks only this LUN.
    pub fn miss_lun(&mut self, worker: &str, domain: DomainId, lun: &LunExtents) {
        let mut probe = self.worker(worker).domains[&domain].clone();
        probe.error = Some("a LUN is missing".to_owned());
        probe.missing_luns = vec![lun.clone()];
        self.apply(Command::ReportDomains {
            session: self.session_of(worker),
            items: vec![super::DomainReport { domain, probe }],
        });
    }

    /// Accepts the LUNs that the domain has.
    pub fn acceptance(&self, domain: DomainId) -> Spec {
        let luns = block::layout(&self.state, domain).expect("a block domain").luns.clone();
        let found = AcceptedLuns {
            renaming: None,
            luns,
            cluster: self.state.cluster_id().uuid(),
            generation: 1,
            signature: None,
            needs_absence: false,
        };
        Spec::Domain(DomainChange::Accept(Box::new(AcceptDomain {
            domain,
            found,
            name: name("unused"),
            sanlock: None,
        })))
    }

    /// The next report of a worker that meets no fault. In a block domain, it may have to ask for extents first.
    pub fn answer(&self, assignment: &Assignment) -> Option<Report> {
        let order = &assignment.order;
        if let Order::CreateBlockDomain(order) = order {
            let volume_slots = order.options.volumes.expect("a number of volumes");
            let empty = BlockLayout {
                extent_bytes: order.options.extent_bytes,
                extents: 0,
                volume_slots,
                mark_slots: 2 * volume_slots,
                lockspace_offset: 8 << 20,
                leases_offset: 16 << 20,
                luns: Vec::new(),
                removed: Default::default(),
            };
            return Some(extended(empty, &order.options.devices));
        }
        if let Order::ExtendDomain(order) = order {
            let layout = block::layout(&self.state, DomainId::from_uuid(order.domain.domain))?;
            return Some(extended(layout.clone(), &order.devices));
        }
        if let Order::ReduceDomain(order) = order {
            let mut layout = block::layout(&self.state, DomainId::from_uuid(order.domain.domain))?.clone();
            layout.luns.retain(|lun| lun.wwid != order.lun.wwid);
            return Some(extended(layout, &[]));
        }
        if let Order::AcceptLuns(order) = order {
            let layout = block::layout(&self.state, DomainId::from_uuid(order.domain.domain))?;
            return Some(extended(layout.clone(), &[]));
        }
        if let Order::RepairDomain(order) = order {
            let layout = block::layout(&self.state, DomainId::from_uuid(order.domain.domain))?;
            return Some(extended(layout.clone(), &[]));
        }
        let mut report = done_with(order, &assignment.stream)?;
        if let (Order::BuildChain(build), Report::Done { volumes, .. }) = (order, &mut report)
            && let ([.., layer, _leaf], Some(_)) = (&mut volumes[..], build.changes())
        {
            layer.allocated_bytes = self.increment_bytes.unwrap_or(layer.allocated_bytes);
        }
        let writes =
            order.new_placement().is_some() || matches!(order, Order::ResizeVolume(_) | Order::MergeInPlace(_));
        let Some(extents) = order.domain().extents.as_ref().filter(|_| writes) else { return Some(report) };
        if let Some(shortage) = &extents.shortage {
            let refusal = Refusal::new(Class::Exhausted, Reason::NoSpace, shortage.message.clone());
            return Some(Report::Refused(refusal.hint(shortage.hint.clone())));
        }
        let Report::Done { volumes, .. } = &mut report else { return Some(report) };
        for result in volumes {
            fit_result(order, result);
            let mut allocations = extents.maps[0].volumes.iter().map(|mapped| &mapped.allocation);
            let allocation = allocations.find(|at| at.volume == result.volume.uuid()).expect("an allocation");
            if u64::from(allocation.extent_count()) * EXTENT < result.file_size {
                return Some(wanted(allocation.id, result.file_size));
            }
        }
        Some(report)
    }
}

/// What hosts may still do with extents. It follows their assignments and reports, and does not read the grants.
#[derive(Default)]
pub struct Hosts {
    /// By worker, attempt and domain.
    assigned: BTreeMap<(WorkerId, Token, Uuid), Granted>,
    /// The attempt and the domain of each release.
    releases: BTreeMap<Token, (Token, Uuid)>,
}

struct Granted {
    session: u64,
    boot_id: String,
    is_leased: bool,
    /// A reservation does not stop it.
    is_sender: bool,
    maps: Vec<PlacementMap>,
    /// The allocations that it fills.
    filled: Vec<Token>,
}

impl Hosts {
    /// Panics if the entry freed what a host may use, or gave two attempts the same volume to fill.
    pub fn check(&mut self, state: &State, command: &Command) {
        if state.meta.restored.is_some() || (self.assigned.is_empty() && state.extent_maps.is_empty()) {
            return;
        }
        self.forget(state, command);
        for ((_, attempt, _), assigned) in &self.assigned {
            for map in &assigned.maps {
                let row = state.extent_maps.get(&PlacementId::from_uuid(map.placement));
                let is_kept = row.is_some_and(|row| row.slot == map.slot && row.reuse != Reuse::Retired);
                assert!(is_kept, "a map of attempt {attempt} was freed by {command:?}");
                for known in map.volumes.iter().map(|mapped| &mapped.allocation) {
                    let mut now = state.allocations.get(&known.id).map(|row| row.allocation.clone());
                    if let Some(now) = &mut now {
                        now.truncate(known.extent_count());
                    }
                    assert_eq!(now.as_ref(), Some(known), "extents of attempt {attempt} were freed by {command:?}");
                }
            }
        }
        for worker in state.workers.values().filter(|row| row.is_live()) {
            for assignment in state.assignments(worker.identity.id, usize::MAX) {
                self.learn(state, worker.identity.id, &assignment);
            }
        }
    }

    fn forget(&mut self, state: &State, command: &Command) {
        self.assigned.retain(|(worker, attempt, domain), assigned| {
            let row = state.workers.get(worker).expect("the worker of an attempt that has not let go");
            let has_let_go = matches!(command, Command::ReportAttempt { session, token, report }
                if row.session == Some(session.id)
                    && report.is_result()
                    && (token == attempt || self.releases.get(token) == Some(&(*attempt, *domain))));
            // The focused tests cover when sanlock fences a lost holder.
            let is_fenced = row.identity.boot_id != assigned.boot_id
                || row.confirmed_down.as_ref().is_some_and(|down| down.session >= assigned.session)
                || (assigned.is_leased && !row.is_live());
            let key = row.keys.get(&DomainId::from_uuid(*domain));
            let is_revoked = !assigned.is_sender
                && key.is_some_and(|key| key.fenced_attempts.is_some() && key.state != KeyState::Revoking);
            let is_active = state.domains.get(&DomainId::from_uuid(*domain)).is_some_and(|row| !row.state.is_hidden());
            is_active && !has_let_go && !is_fenced && !is_revoked
        });
    }

    fn learn(&mut self, state: &State, worker: WorkerId, assignment: &Assignment) {
        let (order, row) = (&assignment.order, state.workers.get(&worker).expect("a worker"));
        if let Order::ReleaseExtents(release) = order {
            self.releases.insert(assignment.token, (release.attempt, release.domain.domain));
        }
        let is_link = |index| matches!(order, Order::BuildChain(chain) if chain.layers[index] == LayerSource::Link);
        let new =
            maps(order).first().filter(|map| order.new_placement().is_some_and(|new| new.placement == map.placement));
        let volumes = new.into_iter().flat_map(|map| map.volumes.iter().enumerate());
        let filled: Vec<Token> =
            volumes.filter(|(index, _)| !is_link(*index)).map(|(_, at)| at.allocation.id).collect();
        for ((_, other, _), assigned) in self.assigned.iter().filter(|((_, other, _), _)| *other != assignment.token) {
            let is_shared = assigned.filled.iter().any(|id| filled.contains(id));
            assert!(!is_shared, "attempts {other} and {} may write the same extents", assignment.token);
        }
        for root in order.domains() {
            let Some(extents) = &root.extents else { continue };
            let assigned = Granted {
                session: row.session.unwrap_or_default(),
                boot_id: row.identity.boot_id.clone(),
                is_leased: assignment.lease.is_some(),
                is_sender: matches!(order, Order::SendPlacement(_)),
                maps: extents.maps.clone(),
                filled: if root.domain == order.domain().domain { filled.clone() } else { Vec::new() },
            };
            self.assigned.insert((worker, assignment.token, root.domain), assigned);
        }
    }
}
