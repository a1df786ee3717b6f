//! Classifies a transaction's current stage as instant, a step or a job. Scheduling, assignment, monitoring and
//! completion all use this classification.

use crate::chain_plan_operations;
use crate::immediate_operations;
use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::LayerSource;
use crate::plan::disk::commits::commit_of;
use crate::plan::disk::commits::has_begun;
use crate::plan::disk::volumes::hashed_volume;
use crate::plan::disk::volumes::repaired_volume;
use crate::plan::vm::live_merge::Merge;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::location::Location;

/// The kind of work that one stage is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WorkKind {
    /// No work: the stage finishes in the entry that begins it.
    Instant,
    /// A step that any live worker may do.
    Anywhere,
    /// A step on a whole domain, run by a worker that owns its location.
    AtPath {
        location: Location,
        /// Whether the directory is new. It becomes garbage if the attempt does not commit.
        makes: bool,
    },
    /// A step in a domain.
    Step {
        domain: DomainId,
        /// Whether the step builds a placement, which becomes garbage unless the attempt commits.
        builds: bool,
    },
    /// A step that writes into published files of a domain, or into the headers of its LUNs.
    InPlace {
        domain: DomainId,
        /// Additional space needed in the domain.
        more_bytes: u64,
        /// Whether the step also builds a placement, which becomes garbage unless the attempt commits.
        builds: bool,
    },
    /// A job.
    Job(JobPlan),
}

/// What a job moves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobPlan {
    /// The domain that is read.
    pub source: Option<DomainId>,
    /// The domain in which a placement is made.
    pub target: Option<DomainId>,
    /// Whether a client sends or receives the data.
    pub peer: bool,
    /// Whether the source and the target may be on different workers.
    pub pull: bool,
    /// The estimated bytes to copy.
    pub total_bytes: u64,
    /// The space needed on the target file system.
    pub reserved_bytes: u64,
}

fn total(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

impl ChainPlan {
    /// Whether the build copies or preallocates data. Links and empty files are fast enough for a step.
    pub(crate) fn is_job(&self) -> bool {
        self.layers.iter().any(|layer| match layer.from {
            LayerSource::Link => false,
            // The worker may have to compare both copies.
            LayerSource::LinkCopy(_) => true,
            LayerSource::Fresh => layer.volume.preallocated,
            LayerSource::Bytes(_)
            | LayerSource::Flatten(_)
            | LayerSource::Changes { .. }
            | LayerSource::Received { .. } => true,
        })
    }

    pub(crate) fn work_kind(&self) -> WorkKind {
        if !self.is_job() {
            return WorkKind::Step { domain: self.target, builds: true };
        }
        let reserved_bytes = self.reserved_bytes();
        let other_domain = self
            .layers
            .iter()
            .find_map(|layer| if let LayerSource::Changes { domain, .. } = layer.from { Some(domain) } else { None });
        // A pulled chain is stored as new volumes.
        let is_new_copy = |layer: &Layer| matches!(layer.from, LayerSource::Bytes(source) if source != layer.volume.id);
        WorkKind::Job(JobPlan {
            source: other_domain.or(self.source.as_ref().map(|source| source.domain)),
            target: Some(self.target),
            peer: self.layers.iter().any(|layer| matches!(layer.from, LayerSource::Received { .. })),
            pull: self.layers.iter().all(is_new_copy),
            total_bytes: self.total_bytes(),
            reserved_bytes,
        })
    }
}

fn work_kind_of_commit(state: &State, txn: &Txn, merge: &Merge<'_>) -> WorkKind {
    let Some(domain) = state.domain_of_disk(merge.disk.id) else { return WorkKind::Instant };
    if txn.preparation() == Some(Preparation::CheckCommit) {
        return WorkKind::Job(JobPlan {
            source: Some(domain),
            total_bytes: merge.upper.file_size,
            ..JobPlan::default()
        });
    }
    let builds = txn.merge_stage() == Some(MergeStage::Relink);
    let more_bytes = if builds || has_begun(merge) { 0 } else { merge.reserved_bytes() };
    WorkKind::InPlace { domain, more_bytes, builds }
}

impl State {
    /// The kind of work that the transaction's current stage is.
    pub(crate) fn work_kind(&self, txn: &Txn) -> WorkKind {
        if let Some(live) = txn.live() {
            return super::vm::live::work_kind(self, txn, live);
        }
        if let Some(merge) = commit_of(self, txn) {
            return work_kind_of_commit(self, txn, &merge);
        }
        if let Some((disk, volume)) = hashed_volume(self, txn) {
            let source = self.domain_of_disk(disk);
            return WorkKind::Job(JobPlan { source, total_bytes: volume.file_size, ..JobPlan::default() });
        }
        if let Some(chain_plan) = repaired_volume(self, txn).and_then(|_| self.chain_plan(txn)) {
            return WorkKind::InPlace { domain: chain_plan.target, more_bytes: 0, builds: true };
        }
        match &txn.spec {
            Spec::CreateDomain { path, local, .. } => WorkKind::AtPath { location: Location::File { path: path.clone(), local: *local }, makes: true },
            // All of a raw volume on a LUN is zeroed, which can take longer than a step may.
            Spec::CreateDisk { domain, size, format: Format::Raw, .. } if block::layout(self, *domain).is_some() => {
                WorkKind::Job(JobPlan { target: Some(*domain), total_bytes: *size, ..JobPlan::default() })
            }
            Spec::CreateDisk { domain, preallocated: false, .. } => WorkKind::Step { domain: *domain, builds: true },
            Spec::ImportDisk { domain, file_size, allocated_bytes, .. } => WorkKind::Job(JobPlan {
                target: Some(*domain),
                peer: true,
                total_bytes: *file_size,
                reserved_bytes: *allocated_bytes,
                ..JobPlan::default()
            }),
            Spec::ExportDisk { disk } => WorkKind::Job(JobPlan {
                source: self.domain_of_disk(*disk),
                peer: true,
                total_bytes: total(self.chain(*disk).map(|volume| volume.file_size)),
                ..JobPlan::default()
            }),
            Spec::ExportChain { disk, snapshot, format, .. } => WorkKind::Job(JobPlan {
                source: self.domain_of_disk(*disk),
                peer: true,
                total_bytes: self.exported_bytes(*disk, *snapshot, *format),
                ..JobPlan::default()
            }),
            Spec::MoveDisk { disk, to } => {
                // Walk the chain only once, because this runs several times per entry.
                let both = |(all, allocated): (u64, u64), volume: &Volume| {
                    (all.saturating_add(volume.file_size), allocated.saturating_add(volume.allocated_bytes))
                };
                let (total_bytes, reserved_bytes) = self.chain(*disk).fold((0, 0), both);
                WorkKind::Job(JobPlan {
                    source: self.domain_of_disk(*disk),
                    target: Some(*to),
                    pull: true,
                    total_bytes,
                    reserved_bytes,
                    ..JobPlan::default()
                })
            }
            Spec::ResizeDisk { disk, size } => self.work_kind_of_resize(*disk, *size),
            Spec::DeleteSnapshot { disk, volume, .. } if txn.merges_by(MergeMethod::CopyUp) => self.work_kind_of_merge(txn, *disk, *volume),
            Spec::Noop { .. } => WorkKind::Anywhere,
            Spec::Domain(DomainChange::Attach(attach)) => {
                WorkKind::AtPath { location: attach.location(), makes: false }
            }
            // Run by any worker that owns the path: after a partial detach, probes report the domain as released, so no
            // worker reaches it until this detach finishes.
            Spec::Domain(DomainChange::Detach { domain }) => {
                self.domains.get(domain).map_or(WorkKind::Instant, |domain| WorkKind::AtPath {
                    location: domain.location.clone(),
                    makes: false,
                })
            }
            Spec::Domain(DomainChange::CreateBlock(create)) => WorkKind::AtPath { location: create.location(), makes: false },
            Spec::Domain(DomainChange::Accept(accept)) => WorkKind::AtPath { location: accept.location(), makes: false },
            Spec::Domain(DomainChange::Extend { domain, .. } | DomainChange::Repair { domain, .. } | DomainChange::Reduce { domain, .. }) => {
                WorkKind::InPlace { domain: *domain, more_bytes: 0, builds: false }
            }
            Spec::Domain(DomainChange::Discard { domain }) => WorkKind::Step { domain: *domain, builds: true },
            Spec::Domain(DomainChange::EnableSanlock { domain, .. }) => {
                WorkKind::Step { domain: *domain, builds: false }
            }
            Spec::Domain(_)
            | immediate_operations!()
            // Reached only if the volume no longer exists; otherwise the job above applies.
            | Spec::AcceptVolume { .. }
            | Spec::VerifyVolume { .. }
            // Always live once it has started.
            | Spec::Vm(_) => WorkKind::Instant,
            Spec::RelocateDisk { .. } | chain_plan_operations!() => {
                let Some(chain_plan) = self.chain_plan(txn) else { return WorkKind::Instant };
                let has_no_estimate =
                    chain_plan.layers.iter().any(|layer| matches!(layer.from, LayerSource::Changes { bytes: 0, .. }));
                let mut kind = chain_plan.work_kind();
                // The last probe can be older than a prune, so only the worker judges the free space.
                if let WorkKind::Job(plan) = &mut kind
                    && has_no_estimate
                    && self.meta.feature_level >= LEVEL_11
                {
                    plan.reserved_bytes = 0;
                }
                kind
            }
        }
    }

    /// The domains that the work reads and writes, excluding a domain that is being created.
    pub(crate) fn domains_of(&self, owner: Owner) -> (Option<DomainId>, Option<DomainId>) {
        match owner {
            Owner::Step(txn) => match self.txns.get(&txn).map(|txn| self.work_kind(txn)) {
                Some(WorkKind::Step { domain, .. } | WorkKind::InPlace { domain, .. }) => (None, Some(domain)),
                _ => (None, None),
            },
            Owner::Job(id) => self.jobs.get(&id).map_or((None, None), |job| (job.source, job.target)),
            Owner::Describe(id) => (None, Some(id)),
            Owner::Projection(id) => (None, self.domain_of_placement(id)),
            Owner::Deletion(id) => {
                let place = self.garbage.get(&id).map(|garbage| &garbage.place);
                (None, place.filter(|place| !place.whole_domain).map(|place| place.domain))
            }
        }
    }

    pub(crate) fn work_kind_of_resize(&self, disk: DiskId, size: u64) -> WorkKind {
        let row = self.disks.get(&disk);
        let Some(domain) = row.and_then(|row| self.domain_of(row)) else { return WorkKind::Instant };
        let leaf = self.chain(disk).last();
        // Only a preallocated file needs space now; others grow when a guest writes.
        let preallocated = leaf.filter(|leaf| leaf.preallocated && (leaf.format == Format::Raw || !self.is_level_7()));
        let more_bytes = preallocated.map_or(0, |leaf| size.saturating_sub(leaf.virtual_size));
        WorkKind::InPlace { domain: domain.id, more_bytes, builds: false }
    }
}
