//! Describes what an operation would do now. It runs the same planning and checks as a real start and changes nothing.
//!
//! - `cautions`: the warnings that a real request gets too.
//! - `live`: operations on running VMs.
//! - `merge_failures`: the advice after a merge in the background has failed.
//! - `vm_warnings`: the warnings for a change of a VM's definition.

mod cautions;
pub mod fencing;
mod live;
mod merge_failures;
pub(crate) mod vm_warnings;

pub use cautions::cautions;
pub use merge_failures::merge_failure;

use crate::apply::commit_stages;
use crate::chain_plan_operations;
use crate::command::Under;
use crate::immediate_operations;
use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::LayerSource;
use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::plan::disk::commits::commit_of;
use crate::plan::disk::snapshot_ids::with_snapshot_volume;
use crate::plan::disk::snapshots::defers_merge;
use crate::plan::domain::changes::users_warning;
use crate::plan::domain::handback::ovirt_warnings;
use crate::plan::estimate;
use crate::plan::estimate::ClusterCounts;
use crate::plan::estimate::Estimate;
use crate::plan::job_slots::may_wait;
use crate::plan::replicas;
use crate::plan::vm::definitions;
use crate::plan::vm::live_merge::Merge;
use crate::plan::work_kind::WorkKind;
use crate::remedies::set_legal_warning;
use crate::special_operations;
use crate::state::State;
use crate::tables::definitions::DefinitionChange;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::gc_spec::GarbageOrder;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Rate;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The result of a dry run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlanShown {
    pub summary: String,
    /// The affected objects, for display.
    pub objects: Vec<String>,
    /// The complete lock set.
    pub locks: BTreeMap<Resource, Mode>,
    /// Descriptions of the storage operations, in order.
    pub steps: Vec<String>,
    /// Directories that would be created.
    pub placements: Vec<PlacementShown>,
    /// Log entries needed if nothing fails, excluding checkpoints.
    pub log_entries: u32,
    /// Lock sets that it would wait for now.
    pub waits_for: Vec<u64>,
    /// What the operation does that the operator may not expect.
    pub warnings: Vec<String>,
    /// The warnings that the real request gets too, because a condition holds.
    pub cautions: Vec<String>,
}

/// What a request has besides its operation.
#[derive(Clone, Debug, Default)]
pub struct Terms {
    pub under: Option<Under>,
    pub limit: Option<Rate>,
    pub intent: Intent,
    pub counts: Arc<ClusterCounts>,
}

/// A placement that would be created.
#[derive(Clone, Debug, PartialEq)]
pub struct PlacementShown {
    pub domain: DomainId,
    /// Descriptions of the volumes, root first.
    pub layers: Vec<String>,
    /// Bytes that would be reserved for it.
    pub reserved_bytes: u64,
}

impl State {
    /// Describes what the operation would do if it began now, optionally under the client's lock `under`.
    ///
    /// # Errors
    /// Returns the refusal that `Begin` would get, except that lock conflicts are reported in the result.
    pub fn dry_run(&self, spec: &Spec, under: Option<Under>) -> Result<PlanShown, Refusal> {
        self.dry_run_with(spec, &Terms { under, ..Terms::default() })
    }

    /// Like [`Self::dry_run`], with all options of a request.
    pub fn dry_run_with(&self, spec: &Spec, terms: &Terms) -> Result<PlanShown, Refusal> {
        let counted = spec.describe().disk.and_then(|disk| estimate::with_counts(self, disk, &terms.counts));
        counted.as_ref().unwrap_or(self).show(spec, terms)
    }

    /// The transaction at each of its stages. The spec names volumes, not snapshots.
    pub(crate) fn drafts(&self, spec: &Spec, terms: &Terms) -> Vec<Txn> {
        if let Spec::DeleteSnapshot { disk, volume, in_place } = *spec
            && defers_merge(self, disk, volume, in_place)
        {
            return Vec::new();
        }
        let (limit, discards_saves) = (terms.limit, terms.intent.discards_saves);
        let drafts: Vec<Txn> =
            (0..self.stages(spec)).map(|stage| Txn { limit, discards_saves, ..self.draft(spec, stage) }).collect();
        match drafts.first().and_then(|draft| commit_stages(self, draft)) {
            Some(stages) => stages.into(),
            None => drafts,
        }
    }

    fn show(&self, spec: &Spec, terms: &Terms) -> Result<PlanShown, Refusal> {
        let Terms { under, limit, intent, .. } = *terms;
        self.refuse_suspended()?;
        // The lock that the operation would run under does not block it.
        let own_lock = under.and_then(|under| self.lock_of_token(&under).ok()).map(|lock| lock.id);
        let mut plan = self.plan_admitted(spec, own_lock)?;
        let resolved = with_snapshot_volume(self, spec)?;
        let spec = resolved.as_ref().unwrap_or(spec);
        conditions::check(self, spec, intent)?;
        let drafts = self.drafts(spec, terms);
        for draft in &drafts {
            self.check_start(draft)?;
        }
        estimate::check_stages(self, &drafts)?;
        // An operation under a client's lock never waits; it is refused if that lock does not cover it.
        let covered = under.map(|under| self.lock_for(&under, spec, &mut plan.locks)).transpose()?.flatten().is_some();
        let requested = LockSet {
            // Queue behind every existing waiter.
            id: u64::MAX,
            owner: Owner::Txn(TxnId::default()),
            resources: plan.locks.clone(),
            why: plan.summary.clone().into(),
            requested_ms: self.meta.clock_ms,
            deadline_ms: self.meta.clock_ms,
            granted: None,
            txn: None,
        };
        let mut waits_for = if covered { Vec::new() } else { self.lock_blockers(&requested) };
        if let Spec::Domain(DomainChange::Forget { domain }) = spec {
            waits_for = self.lock_blockers_except(&requested, &self.ending_with_domain(*domain));
        }
        // A merge in the background gives way.
        let merges = self.index.pending_merges.running.values().filter_map(|id| self.txns.get(id)?.lock);
        let merge_locks: Vec<u64> = merges.collect();
        waits_for.retain(|lock| !merge_locks.contains(lock));
        let (mut steps, mut placements, log_entries) = self.shown_work(spec, &drafts);
        steps.extend(limit.map(|rate| format!("limit the job to {rate}")));
        let mut warnings = self.shown_warnings(spec);
        warnings.extend(drafts.first().and_then(|draft| Merge::of(self, draft)?.warning()).map(str::to_owned));
        if drafts.iter().any(|draft| matches!(self.work_kind(draft), WorkKind::Job(job) if may_wait(self, &job))) {
            warnings.push("all job slots are in use, so the job may be queued; see `sdm job list`".to_owned());
        }
        let built = drafts.iter().filter_map(|draft| Estimate::on_luns(self, draft)).filter(|own| own.room.marks > 0);
        for (placement, estimate) in placements.iter_mut().zip(built) {
            placement.reserved_bytes = estimate.bytes;
        }
        let summary = plan.summary;
        let objects = plan.objects;
        let locks = plan.locks;
        let cautions = cautions(self, spec, intent);
        Ok(PlanShown { summary, objects, locks, steps, placements, log_entries, waits_for, warnings, cautions })
    }

    /// Steps, placements and log entries of an operation that is allowed.
    fn shown_work(&self, spec: &Spec, drafts: &[Txn]) -> (Vec<String>, Vec<PlacementShown>, u32) {
        let step = |text: &str| vec![text.to_owned()];
        let placement = |domain: &DomainId, layer: String, reserved_bytes| {
            vec![PlacementShown { domain: *domain, layers: vec![layer], reserved_bytes }]
        };
        if let Some((draft, live)) = drafts.first().and_then(|draft| Some((draft, draft.live()?))) {
            return live::shown_work(self, draft, live);
        }
        if let Some(merge) = drafts.first().and_then(|draft| commit_of(self, draft)) {
            let built: Vec<ChainPlan> = drafts.iter().filter_map(|draft| self.chain_plan(draft)).collect();
            return (commit_steps(&merge), built.iter().map(placement_shown).collect(), 4);
        }
        match spec {
            Spec::CreateDomain { path, .. } => {
                (vec![format!("create the domain's directory in {path}")], Vec::new(), 2)
            }
            Spec::CreateDisk { domain, size, format, preallocated: false, .. } => {
                let layer = format!("new {} volume of {size} bytes", format.as_str());
                (step("create an empty volume"), placement(domain, layer, 0), 2)
            }
            Spec::ImportDisk { domain, format, file_size, allocated_bytes, .. } => {
                let layer = match file_size {
                    0 => format!("{} volume of unknown length", format.as_str()),
                    _ => format!("{} volume, {file_size} bytes long", format.as_str()),
                };
                (step("receive, verify and hash the file"), placement(domain, layer, *allocated_bytes), 2)
            }
            Spec::ExportDisk { disk } => {
                let bytes: u64 = self.chain(*disk).map(|volume| volume.file_size).sum();
                (vec![format!("read and hash {bytes} bytes, and send them to the client")], Vec::new(), 2)
            }
            Spec::ExportChain { form: Some(_), .. } => {
                (step("read parts of the chain, and send them to the client"), Vec::new(), 2)
            }
            Spec::ExportChain { disk, snapshot, format, .. } => {
                let layers = self.seen_chain(*disk, *snapshot).len();
                let bytes = self.exported_bytes(*disk, *snapshot, *format);
                let source = if layers == 1 { "the volume".to_owned() } else { format!("{layers} layers") };
                let step = match self.export_conversion(*disk, *snapshot, *format).map(|format| format.as_str()) {
                    Some(format) => format!(
                        "read {source} as one {format} image ({bytes} bytes), hash it, and send it to the client"
                    ),
                    None => format!("read and hash {bytes} bytes, and send them to the client"),
                };
                (vec![step], Vec::new(), 2)
            }
            Spec::MoveDisk { disk, to } => {
                let layers =
                    self.chain(*disk).map(|v| format!("copy of {} volume {}", v.format.as_str(), v.id)).collect();
                let reserved_bytes = self.chain(*disk).map(|volume| volume.allocated_bytes).sum();
                let placements = vec![PlacementShown { domain: *to, layers, reserved_bytes }];
                (step("copy and verify the chain; the old placement becomes garbage"), placements, 2)
            }
            Spec::DeleteDisk { .. } => (step("no storage change: the disk's placement becomes garbage"), Vec::new(), 1),
            Spec::AcceptVolume { .. } => {
                (step("check and hash the volume, then record its hash and size"), Vec::new(), 2)
            }
            Spec::VerifyVolume { .. } => (step("check and hash the volume, and record the result"), Vec::new(), 2),
            Spec::Noop { .. } => (step("a worker receives the step and reports completion"), Vec::new(), 2),
            Spec::Definition { change: DefinitionChange::Delete(_), .. } => {
                (step("no storage change: the placements of the disks become garbage"), Vec::new(), 1)
            }
            Spec::Definition { .. } => (step("commit immediately; the storage is not changed"), Vec::new(), 1),
            Spec::Backups(_) => (step("commit immediately; the storage is not changed"), Vec::new(), 1),
            Spec::Replica { change, .. } => (step(replicas::next_steps(change)), Vec::new(), 1),
            Spec::LabelDisk { .. } => (step("commit immediately; the storage is not changed"), Vec::new(), 1),
            Spec::RenameDisk { .. }
            | Spec::DescribeDisk { .. }
            | Spec::SetVolumeLegality { .. }
            | Spec::ResolveDisk { .. }
            | Spec::RepairProjection { .. } => {
                (step("commit immediately; a worker updates .meta afterwards"), Vec::new(), 1)
            }
            Spec::FlattenDisk { .. } if drafts.iter().all(|draft| self.flattens_nothing(draft)) => (
                step("nothing to do: the disk shares no volume and has no layers other than its own snapshots"),
                Vec::new(),
                1,
            ),
            Spec::ResizeDisk { size, .. } => {
                let grows = format!(
                    "grow the leaf in place to {size} bytes; once assigned, the step ends only when its \
                         worker reports or is fenced"
                );
                (vec![grows], Vec::new(), 2)
            }
            Spec::DeleteSnapshot { .. } if drafts.is_empty() => {
                (step("remove the snapshot's name; no space is freed until its volume is merged"), Vec::new(), 1)
            }
            Spec::DeleteSnapshot { disk, volume, in_place: true } => {
                let built: Vec<ChainPlan> = drafts.iter().filter_map(|draft| self.chain_plan(draft)).collect();
                (self.merge_steps(*disk, *volume), built.iter().map(placement_shown).collect(), 3)
            }
            Spec::Garbage(_) | Spec::Attachment(_) | Spec::Worker(_) | Spec::Throttle(_) | Spec::Task(_) => {
                (Vec::new(), Vec::new(), 1)
            }
            Spec::ChangeSetting { .. } => (step("commit immediately; all members use the new value"), Vec::new(), 1),
            Spec::Domain(DomainChange::Forget { domain }) => (self.describe_forget(*domain), Vec::new(), 1),
            Spec::Domain(change) if spec.describe().adoption.is_some() => (domain_steps(change), Vec::new(), 3),
            Spec::Domain(change) => (domain_steps(change), Vec::new(), if change.has_step() { 2 } else { 1 }),
            Spec::Vm(_) | Spec::RelocateDisk { .. } | chain_plan_operations!() => {
                let built: Vec<ChainPlan> = drafts.iter().filter_map(|draft| self.chain_plan(draft)).collect();
                let entries = u32::try_from(built.len()).unwrap_or(u32::MAX).saturating_add(1);
                (built.iter().map(build_words).collect(), built.iter().map(placement_shown).collect(), entries)
            }
        }
    }

    fn shown_warnings(&self, spec: &Spec) -> Vec<String> {
        match spec {
            Spec::DeleteDisk { disk } => {
                [self.deletion_warnings(*disk), replicas::source_warnings(self, *disk)].concat()
            }
            Spec::Domain(DomainChange::Forget { .. }) => vec![
                "this cannot be undone: if the storage returns, this cluster will not use its contents again"
                    .to_owned(),
            ],
            Spec::Domain(DomainChange::Detach { domain }) => {
                users_warning(self, *domain).into_iter().chain(ovirt_warnings(self, *domain)).collect()
            }
            Spec::ResizeDisk { .. } => vec!["the disk cannot be shrunk afterwards".to_owned()],
            Spec::RevertSnapshot { disk, volume, .. } => self.revert_warnings(*disk, *volume),
            Spec::Garbage(GarbageOrder::PurgeTrash { garbage }) => self.purge_warnings(garbage),
            Spec::FlattenDisk { disk } => self.flatten_warnings(*disk),
            Spec::DeleteSnapshot { disk, volume, .. } => replicas::anchor_warnings(self, *disk, *volume),
            Spec::Definition { vm, change } => vm_warnings::of_change(self, *vm, change),
            Spec::RevertVm { disks, snapshots, .. } => (0..)
                .map_while(|stage| definitions::revert_target(self, disks, snapshots, stage))
                .flat_map(|(disk, volume)| self.revert_warnings(disk, volume.id))
                .collect(),
            Spec::Replica { name, change } => replicas::warnings(self, name, change),
            Spec::Backups(change) => replicas::backups::warnings(self, change),
            Spec::SetVolumeLegality { volume, legal: true, .. } => {
                set_legal_warning(self, *volume).into_iter().collect()
            }
            Spec::CloneLinked { disk, snapshot, .. } => self.clone_warnings(*disk, *snapshot, self.stages(spec)),
            Spec::CreateSnapshot { disk, .. } => self.leaf_warnings(*disk),
            #[expect(unreachable_patterns, reason = "the groups include the operations above")]
            chain_plan_operations!() | special_operations!() | immediate_operations!() => Vec::new(),
        }
    }
}

/// The volumes whose clusters a worker should count for [`Terms::counts`], each with its disk.
#[must_use]
pub fn volumes_to_count(state: &State, spec: &Spec) -> Vec<(DiskId, VolumeId)> {
    let description = spec.describe();
    let (Some(disk), true) = (description.disk, description.derives_volumes && description.moves_data) else {
        return Vec::new();
    };
    let Ok(resolved) = with_snapshot_volume(state, spec) else { return Vec::new() };
    let drafts = state.drafts(resolved.as_ref().unwrap_or(spec), &Terms::default());
    drafts.iter().flat_map(|draft| estimate::reclustered_volumes(state, draft)).map(|volume| (disk, volume)).collect()
}

fn build_words(chain_plan: &ChainPlan) -> String {
    if chain_plan.is_job() {
        format!("build a placement of disk {}: copy up to {} bytes", chain_plan.name, chain_plan.total_bytes())
    } else {
        format!("build a placement of disk {} from links and empty files; no data is copied", chain_plan.name)
    }
}

fn placement_shown(chain_plan: &ChainPlan) -> PlacementShown {
    let layers = chain_plan.layers.iter().map(layer_words).collect();
    PlacementShown { domain: chain_plan.target, layers, reserved_bytes: chain_plan.reserved_bytes() }
}

/// Describes a layer. New volumes have no id until the transaction begins.
fn layer_words(layer: &Layer) -> String {
    let row = &layer.volume;
    let format = row.format.as_str();
    let size = row.virtual_size;
    let kind = if row.preallocated { "preallocated " } else { "" };
    match &layer.from {
        LayerSource::Link => format!("link of {format} volume {}", row.id),
        LayerSource::LinkCopy(_) => format!("link of another disk's copy of {format} volume {}", row.id),
        LayerSource::Bytes(id) if *id == row.id => format!("copy of {format} volume {id}"),
        LayerSource::Fresh => format!("new empty {kind}{format} volume of {size} bytes"),
        LayerSource::Bytes(id) => format!("new {format} volume of {size} bytes: a copy of volume {id}"),
        LayerSource::Changes { .. } => format!("new {format} volume of {size} bytes: the changes since the last point"),
        LayerSource::Received { .. } => format!("new {format} volume of {size} bytes: the increment"),
        LayerSource::Flatten(ids) => {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            format!("new {kind}{format} volume of {size} bytes: the merged contents of {}", ids.join(", "))
        }
    }
}

/// Describes the storage operations of a domain change.
fn domain_steps(change: &DomainChange) -> Vec<String> {
    let step = match change {
        DomainChange::Maintenance { .. } | DomainChange::Activate { .. } => return Vec::new(),
        DomainChange::Rename { .. } => "write the name into the domain's metadata, after the transaction",
        DomainChange::Detach { .. } => "write the disk catalog into the domain, then release the domain",
        DomainChange::Delete { .. } => {
            "delete the domain's directory or volume group as garbage, after the transaction"
        }
        DomainChange::Forget { .. } | DomainChange::SetDisposal { .. } => return Vec::new(),
        DomainChange::Discard { .. } => "discard the free extents in batches, with a further log entry for each",
        DomainChange::CreateBlock(_) => "verify that the LUNs are empty and unused, then write a volume group to them",
        DomainChange::Extend { .. } => {
            "verify that new LUNs are empty and unused, then add the space to the volume group"
        }
        DomainChange::Drain { .. } => return Vec::new(),
        DomainChange::Reduce { .. } => "remove the LUN from the header and the volume group, then erase its labels",
        DomainChange::Accept(_) => "rewrite the labels, the header and the volume group; the disks are read afterwards",
        DomainChange::Repair { .. } => "rewrite the labels, the header and LVM's metadata of the LUNs",
        DomainChange::EnableSanlock { .. } => {
            "initialize the lease files, then wait until a worker joins the lockspace"
        }
        DomainChange::SetFencing { is_on: true, .. } => {
            "each host registers a key, and then one reserves the LUNs, after the transaction"
        }
        DomainChange::SetFencing { is_on: false, .. } => {
            "a worker clears the reservations of the LUNs, after the transaction"
        }
        DomainChange::DisableSanlock { .. } => {
            "workers leave the lockspace, after the transaction; the lease files stay"
        }
        DomainChange::Attach(attach) if attach.contents.sanlock.is_some() => {
            "initialize the lease files, join the lockspace, and take over the domain under the domain lease"
        }
        DomainChange::Attach(_) => "take over the domain: set its pool and ownership mark to this cluster",
    };
    let adopts = matches!(change, DomainChange::Attach(attach) if attach.adoption.is_some());
    let adoption =
        adopts.then_some("adopt oVirt's disks in place, with a further log entry for every 200 volumes or so");
    [step].into_iter().chain(adoption).map(str::to_owned).collect()
}

fn commit_steps(merge: &Merge<'_>) -> Vec<String> {
    let lower = merge.lower.id;
    let upper = merge.upper.id;
    let bytes = merge.reserved_bytes();
    vec![
        "check the volumes; if they do not allow a commit, merge them into a new volume instead".to_owned(),
        format!("commit volume {upper} into volume {lower}, in place: this takes up to {bytes} bytes"),
        format!("build a placement of hard links without volume {upper}: this step is short and cannot be aborted"),
    ]
}
