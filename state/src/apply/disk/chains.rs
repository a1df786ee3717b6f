//! Commits placements that were built layer by layer. The new placement replaces the old one, which becomes garbage.
//! The output of earlier stages is committed together with the last stage.

use crate::apply::ApplyContext;
use crate::apply::cluster::level7::NEXT_STAGE;
use crate::apply::damage;
use crate::apply::replicas;
use crate::apply::retirement::OldPlacement;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::apply::stamps;
use crate::apply::vm::foreign_chain;
use crate::index::volume_users::VolumeUser;
use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::LayerSource;
use crate::plan::chain_plan::unwritten_base;
use crate::plan::increments::current_copy;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Proof;
use crate::tables::txn::Built;
use crate::tables::txn::Inheritance;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::VolumeResult;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

impl State {
    /// Records the output of an intermediate stage and starts the next stage.
    pub(in crate::apply) fn next_stage(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        attempt: &Attempt,
        volumes: &[VolumeResult],
    ) {
        let (Some(chain_plan), Some(marker)) = (self.chain_plan(&txn), txn.marker.take()) else { return };
        let placement = attempt.token.placement(self.cluster_id());
        let mut volumes = volumes.to_vec();
        if self.is_level_7() {
            // An older member would drop the field.
            for volume in &mut volumes {
                volume.digest = None;
            }
        }
        let built = Built { domain: chain_plan.target, placement, token: attempt.token, marker, volumes };
        txn.built.push(built);
        txn.progress = Progress::Stage(txn.stage() + 1);
        txn.earlier_placement = (!self.is_level_7()).then_some(placement);
        self.note(&mut txn, format!("attempt {} ({}) built {placement}{NEXT_STAGE}", attempt.number, attempt.token));
        if let Some(job) = txn.job.take() {
            self.remove_job(job);
        }
        txn.step = None;
        txn.marker = self.marker(txn.id, &txn.spec, txn.stage());
        // Each disk of a point has its own source domain and size.
        let id = txn.id;
        let checked = current_copy(&txn).map(|_| self.check_start(&txn));
        self.start_stage(context, txn);
        if let Some(Err(refusal)) = checked {
            self.abort(context, id, refusal, true);
        }
    }

    /// Repeats a snapshot's deletion with a qcow2 result if the worker refused the raw one. Only a worker can see that
    /// a layer has dirty bitmaps. Returns whether it did.
    pub(in crate::apply) fn retry_as_qcow2(
        &mut self,
        context: &mut ApplyContext,
        id: TxnId,
        refusal: &Refusal,
    ) -> bool {
        let is_unsupported = refusal.reason == Reason::Qcow2Unsupported;
        if !is_unsupported {
            return false;
        }
        let Some(txn) = self.txns.get(&id) else { return false };
        let (Some(MergeMethod::Copy), Some(job)) = (txn.merge_method(), txn.job) else { return false };
        let layers = self.chain_plan(txn).map(|chain_plan| chain_plan.layers).unwrap_or_default();
        if !layers.iter().any(|layer| layer.volume.format == Format::Raw && layer.from != LayerSource::Link) {
            return false;
        }
        self.close_attempt(context, Owner::Job(job), &refusal.message.to_string(), true);
        let Some(mut txn) = self.txns.get(&id).cloned() else { return false };
        self.remove_job(job);
        txn.job = None;
        txn.inheritance = Some(Inheritance::Qcow2Only);
        self.note(&mut txn, format!("the merged volume will be qcow2 instead of raw: {}", refusal.message));
        self.start_stage(context, txn);
        true
    }

    /// Makes a clone freeze its unwritten source if a worker is too old to check that the leaf is empty.
    pub(in crate::apply) fn freeze_for_old_workers(&mut self, spec: &Spec) {
        let Some(disk) = unwritten_base(self, spec).and(spec.describe().disk) else { return };
        let Some(domain) = self.domain_of_disk(disk) else { return };
        if !self.workers_reaching(domain).all(|worker| worker.supports(LEVEL_10)) {
            self.mark_leaf_written(disk);
        }
    }

    /// Repeats a clone with a freeze of its source if the worker found that another program has written the leaf. Returns
    /// whether it did.
    pub(in crate::apply) fn retry_with_freeze(
        &mut self,
        context: &mut ApplyContext,
        id: TxnId,
        refusal: &Refusal,
    ) -> bool {
        if !refusal.is_any(&[Reason::WrittenSinceBase, Reason::Qcow2Dirty]) {
            return false;
        }
        let txn = self.txns.get(&id).filter(|txn| unwritten_base(self, &txn.spec).is_some());
        let Some(disk) = txn.and_then(|txn| txn.spec.describe().disk) else { return false };
        let why = "the source was written without an attachment, so it gets a new layer";
        self.close_attempt(context, Owner::Step(id), why, true);
        self.mark_leaf_written(disk);
        let Some(mut txn) = self.txns.get(&id).cloned() else { return false };
        txn.marker = self.marker(id, &txn.spec, 0);
        self.note(&mut txn, why);
        self.start_stage(context, txn);
        true
    }

    fn mark_leaf_written(&mut self, disk: DiskId) {
        if let Some(leaf) = self.chain(disk).last().cloned() {
            self.put_volume(Volume { unwritten: false, ..leaf });
        }
    }

    /// Turns the output of an aborted transaction's earlier stages into garbage.
    pub(in crate::apply) fn discard_built(&mut self, context: &mut ApplyContext, txn: &mut Txn, evidence: &str) {
        for built in std::mem::take(&mut txn.built) {
            let Some(domain) = self.domains.get(&built.domain) else { continue };
            let files = Files {
                id: context.next_token(self),
                kind: Kind::ClosedAttempt,
                place: Place::within(domain),
                placement: Some(built.placement),
                creator: built.token,
                cluster: None,
                txn: txn.id,
                evidence: evidence.into(),
                bytes: block::own_bytes(self, built.placement).unwrap_or(0),
            };
            retire(self, Retired::Files(files), Proof::NeverCommitted);
        }
    }

    /// Verifies the reported hashes and sizes against the chain plan.
    pub(in crate::apply) fn check_layers(
        &self,
        chain_plan: &ChainPlan,
        volumes: &[VolumeResult],
    ) -> Result<(), Refusal> {
        for (layer, result) in chain_plan.layers.iter().zip(volumes) {
            let source = match layer.from {
                LayerSource::Link | LayerSource::LinkCopy(_) => Some(result.volume),
                LayerSource::Bytes(volume) => Some(volume),
                LayerSource::Fresh
                | LayerSource::Flatten(_)
                | LayerSource::Changes { .. }
                | LayerSource::Received { .. } => None,
            };
            if let Some(id) = source.filter(|id| self.volumes.get(id).is_some_and(|row| row.differs_from(result))) {
                let message = format!("volume {id} does not match its recorded hash");
                return Err(Refusal::new(Class::Internal, Reason::HashMismatch, message)
                    .hint("the volume's data changed on storage; the source was not modified"));
            }
            let flattened = if let LayerSource::Flatten(volumes) = &layer.from { volumes.as_slice() } else { &[] };
            source
                .iter()
                .chain(flattened)
                .filter_map(|id| self.volumes.get(id))
                .try_for_each(|row| row.require_verified(result))?;
            // A child must not end before its parent, and a guest must not lose the end of its disk.
            if result.virtual_size < layer.volume.virtual_size {
                let message = format!(
                    "volume {} was created with {} bytes, expected {}",
                    result.volume, result.virtual_size, layer.volume.virtual_size
                );
                return Err(Refusal::new(Class::Internal, Reason::WrongSize, message));
            }
            // A worker of the first release writes an ordinary qcow2 image and says nothing.
            let is_reserved = layer.volume.preallocated && layer.volume.format == Format::Qcow2 && source.is_none();
            if is_reserved && result.file_size < result.virtual_size && !self.is_level_7() {
                let message = format!("the worker did not preallocate the qcow2 volume {}", result.volume);
                return Err(Refusal::new(Class::Unsupported, Reason::BadPreallocation, message)
                    .hint("upgrade the workers (sdm worker list), then retry with a new request id"));
            }
        }
        Ok(())
    }

    /// Commits the output of all stages atomically.
    pub(in crate::apply) fn commit_built(
        &mut self,
        context: &mut ApplyContext,
        txn: &mut Txn,
        attempt: &Attempt,
        volumes: &[VolumeResult],
    ) -> Outcome {
        let mut all: Vec<(ChainPlan, Token, Vec<VolumeResult>)> = Vec::new();
        for (stage, built) in (0..).zip(std::mem::take(&mut txn.built)) {
            let earlier = Txn { progress: Progress::Stage(stage), marker: Some(built.marker), ..txn.clone() };
            all.extend(self.chain_plan(&earlier).map(|chain_plan| (chain_plan, built.token, built.volumes)));
        }
        all.extend(self.chain_plan(txn).map(|chain_plan| (chain_plan, attempt.token, volumes.to_vec())));
        let mut outcome = Outcome::default();
        for (chain_plan, token, results) in all {
            outcome = self.put_built(context, txn, &chain_plan, token, &results);
        }
        outcome
    }

    pub(in crate::apply) fn put_built(
        &mut self,
        context: &mut ApplyContext,
        txn: &Txn,
        chain_plan: &ChainPlan,
        token: Token,
        results: &[VolumeResult],
    ) -> Outcome {
        let placement = token.placement(self.cluster_id());
        let known = self.disks.get(&chain_plan.disk).cloned();
        let old = known.as_ref().and_then(|disk| self.placements.get(&disk.placement)).cloned();
        let linked = |id: &VolumeId| {
            chain_plan.layers.iter().any(|layer| layer.volume.id == *id && matches!(layer.from, LayerSource::Link))
        };
        let freed = old.as_ref().map_or(0, |old| self.own_bytes(old, linked));
        let leaf = chain_plan.layers.last().map(|layer| layer.volume.id);
        let mut merged_damage = damage::of_merged_volume(self, txn, chain_plan);
        for (at, (layer, result)) in chain_plan.layers.iter().zip(results).enumerate() {
            let mut row = layer.volume.clone();
            row.file_size = result.file_size;
            row.allocated_bytes = result.allocated_bytes;
            if !matches!(layer.from, LayerSource::Link) {
                row.virtual_size = result.virtual_size;
            }
            row.record_checksums(result);
            let merged = merged_damage.take_if(|(target, _)| *target == at).map(|(_, damage)| damage);
            if let Some(damage) = merged.or_else(|| damage::inherited(self, txn, &layer.from)) {
                row.check = Some(damage);
            }
            if old.is_none() {
                damage::link(&mut row, chain_plan.disk);
            }
            row.unwritten = match layer.from {
                // The guest of a live transaction has written the new leaf before this commit.
                LayerSource::Fresh => row.parent.is_some() && txn.live().is_none(),
                LayerSource::Link => row.unwritten && Some(row.id) == leaf,
                LayerSource::Bytes(_)
                | LayerSource::LinkCopy(_)
                | LayerSource::Flatten(_)
                | LayerSource::Changes { .. }
                | LayerSource::Received { .. } => false,
            };
            self.put_volume(row);
        }
        let volumes: Vec<VolumeId> = chain_plan.layers.iter().map(|layer| layer.volume.id).collect();
        let before = known.as_ref().map(|disk| disk.volumes.clone()).unwrap_or_default();
        let old_files = self.garbage_volumes(known.as_ref());
        let domain = chain_plan.target;
        let disk = chain_plan.disk;
        stamps::commit_placement(self, Placement::new(placement, domain, disk, token, txn.id));
        let row = match known {
            Some(known) => Disk { placement, volumes: volumes.clone(), ..known },
            None => Disk {
                created_unix_ms: txn.began_unix_ms,
                description: chain_plan.description.clone(),
                template: chain_plan.template,
                labels: txn.labels.clone(),
                ..Disk::new(disk, chain_plan.name.clone(), placement, volumes.clone(), txn.id, self.meta.clock_ms)
            },
        };
        let is_new = !self.disks.contains(&disk);
        self.put_disk(row);
        if matches!(txn.spec, Spec::RevertSnapshot { .. } | Spec::RevertVm { .. }) {
            foreign_chain::resolve(self, context, disk);
        }
        if is_new {
            // The linked volumes are now shared, so the other placement's metadata needs an update.
            for placement in self.only_sharers(domain, disk, &volumes) {
                self.project(context, placement);
            }
        }
        if let Some(old) = old {
            // In a block domain a linked volume keeps its `.meta`, so a pending rewrite is still needed.
            if self.projections.contains(&old.id) && block::layout(self, domain).is_some() {
                self.project(context, placement);
            }
            let cause = if txn.adds_leaf() { Some("an empty leaf was added") } else { txn.spec.describe().supersedes };
            let why = cause.unwrap_or("a newer placement replaced it");
            let retired =
                OldPlacement { row: &old, txn: txn.id, why, bytes: freed, volumes: old_files, retention_ms: 0 };
            if let Some(garbage) = retire(self, Retired::Placement(context, retired), Proof::Replaced { disk }) {
                replicas::placement_replaced(self, txn, disk, garbage);
            }
        }
        let dropped: Vec<VolumeId> = before.into_iter().filter(|id| !volumes.contains(id)).collect();
        for placement in self.only_sharers(domain, disk, &dropped) {
            self.project(context, placement);
        }
        self.drop_volumes(disk, &dropped);
        Outcome { domain: Some(domain), disk: Some(disk), placement: Some(placement), volumes, ..Outcome::default() }
    }

    /// The outcome that names a disk as the catalog has it.
    pub(in crate::apply) fn outcome_of_disk(&self, disk: DiskId) -> Outcome {
        let row = self.disks.get(&disk);
        Outcome {
            domain: self.domain_of_disk(disk),
            disk: Some(disk),
            placement: row.map(|row| row.placement),
            volumes: row.map(|row| row.volumes.clone()).unwrap_or_default(),
            ..Outcome::default()
        }
    }

    /// Commits a transaction that found nothing to do.
    pub(in crate::apply) fn commit_unchanged(&mut self, context: &mut ApplyContext, mut txn: Txn, disk: DiskId) {
        let outcome = self.outcome_of_disk(disk);
        self.note(&mut txn, "committed: no change was needed");
        self.end(context, txn, Phase::Committed(outcome));
    }

    /// Removes unused volumes that left a disk's chain. The others stop being snapshots of that disk.
    pub(in crate::apply) fn drop_volumes(&mut self, disk: DiskId, dropped: &[VolumeId]) {
        self.forget_unused(dropped);
        for id in dropped {
            let row = self.volumes.get(id).filter(|row| row.disk == disk && row.snapshot.is_some());
            if let Some(row) = row.cloned() {
                self.put_volume(Volume { snapshot: None, ..row });
            }
        }
    }

    /// Bytes that only this placement uses. Excludes `linked` volumes and volumes that another disk or the trash uses
    /// in the same domain.
    pub(in crate::apply) fn own_bytes(&self, placement: &Placement, linked: impl Fn(&VolumeId) -> bool) -> u64 {
        let elsewhere = |id: VolumeId| {
            self.volume_users(id).any(|user| match user {
                VolumeUser::Disk(disk) if disk == placement.disk => false,
                VolumeUser::Disk(disk) => {
                    let other = self.disks.get(&disk).and_then(|disk| self.domain_of(disk));
                    other.is_some_and(|domain| domain.id == placement.domain)
                }
                VolumeUser::Trash(garbage) => {
                    self.garbage.get(&garbage).is_some_and(|row| row.place.domain == placement.domain)
                }
            })
        };
        let own = self.chain(placement.disk).filter(|row| !linked(&row.id) && !elsewhere(row.id));
        // After a move, the rows have the sizes in the new domain.
        let extent_bytes = |row: &Volume| {
            let extents = block::allocation_of(self, placement.id, row.id)?.extent_count();
            Some(block::layout(self, placement.domain)?.bytes_of(extents))
        };
        own.map(|row| extent_bytes(row).unwrap_or(row.allocated_bytes)).fold(0, u64::saturating_add)
    }
}
