//! Removes a domain from the catalog. One entry hides it from users, and its rows are then removed in batches. Its
//! tokens and ids are never reused, and its attempts end.

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::block::lifecycle::remove_maps;
use crate::apply::gc::proofs;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::apply::vm;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::DomainState;
use crate::tables::catalog::Leaving;
use crate::tables::events::Kind;
use crate::tables::forgotten_domains::Forgotten;
use crate::tables::gc::proof::Proof;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

/// Maximum number of names in a dry run.
const NAMES_SHOWN: usize = 20;

impl State {
    /// Whether the transaction only waits for its domain's rows to be removed, which cannot be rolled back.
    #[must_use]
    pub fn is_leaving_for(&self, txn: &Txn) -> bool {
        let Spec::Domain(change) = &txn.spec else { return false };
        let state = self.domains.get(&change.domain()).map(|domain| &domain.state);
        matches!(state, Some(DomainState::Leaving(leaving)) if leaving.txn == txn.id)
    }

    /// Whether the disk is hidden because its domain is being removed or is only partly attached.
    #[must_use]
    pub fn is_hidden(&self, disk: &Disk) -> bool {
        self.domain_of(disk).is_some_and(|domain| domain.state.is_hidden())
    }

    /// Forgets a domain whose storage is permanently lost.
    pub(in crate::apply) fn forget_domain(&mut self, context: &mut ApplyContext, mut txn: Txn, id: DomainId) {
        let Some(domain) = self.domains.get(&id).cloned() else {
            // Only the directory of a deleted or never created domain remains.
            let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX);
            let given_up = self.abandon_garbage(id, txn.id, most);
            self.note(&mut txn, format!("garbage items abandoned: {given_up}"));
            return self.end(context, txn, Phase::Committed(Outcome { domain: Some(id), ..Outcome::default() }));
        };
        if !is_only_in_backup(self, &domain) {
            self.put_forgotten(Forgotten {
                domain: id,
                name: domain.name.clone(),
                path: domain.location.to_string(),
                at_ms: self.meta.clock_ms,
                by: txn.initiator.clone(),
                reason: txn.reason.clone(),
                txn: txn.id,
            });
        }
        proofs::void_moves_into(self, context, id);
        self.begin_leaving(context, txn, domain);
    }

    /// Hides the domain and starts removing its rows.
    pub(in crate::apply) fn begin_leaving(&mut self, context: &mut ApplyContext, mut txn: Txn, domain: Domain) {
        let id = domain.id;
        let since_ms = self.meta.clock_ms;
        let state = DomainState::Leaving(Leaving { since_ms, txn: txn.id, disks: 0, garbage: 0 });
        self.put_domain(Domain { state, describing: None, sanlock: None, ..domain });
        txn.step = None;
        self.note(&mut txn, "removing the domain from the catalog");
        self.put_txn(txn);
        self.leave(context, id);
    }

    /// Removes one batch of rows, and the domain with the last batch.
    pub(in crate::apply) fn leave(&mut self, context: &mut ApplyContext, id: DomainId) {
        let Some(mut domain) = self.domains.get(&id).cloned() else { return };
        let DomainState::Leaving(leaving) = &mut domain.state else { return };
        let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX).max(1);
        let garbage = self.abandon_garbage(id, leaving.txn, most);
        let disks = self.remove_domain_disks(id, most.saturating_sub(garbage));
        leaving.disks = leaving.disks.saturating_add(disks);
        leaving.garbage = leaving.garbage.saturating_add(garbage as u64);
        let leaving = leaving.clone();
        let name = domain.name.clone();
        self.put_domain(domain);
        let rests = self.disks_in(id) > 0 || self.garbage_in(id).next().is_some();
        if rests || remove_maps(self, id, most) {
            return;
        }
        self.remove_domain(id);
        grants::domain_removed(self, context, id);
        self.remove_domain_reports(id);
        let text = format!("removed from the catalog; disks removed: {}", leaving.disks);
        self.emit_event(Kind::DomainGone, format!("domain/{name}"), Some(leaving.txn), text);
        let Some(mut txn) = self.txns.get(&leaving.txn).filter(|txn| !txn.phase.is_final()).cloned() else { return };
        let garbage = match leaving.garbage {
            0 => String::new(),
            count => format!(", garbage items abandoned: {count}"),
        };
        // An aborted attach removes its imported rows the same way.
        if let Some(refusal) = txn.pending_abort.take() {
            self.note(&mut txn, format!("aborted: {refusal}"));
            return self.end(context, txn, Phase::Aborted(refusal));
        }
        self.note(
            &mut txn,
            format!("committed: the domain was removed from the catalog; disks removed: {}{garbage}", leaving.disks),
        );
        self.end(context, txn, Phase::Committed(Outcome { domain: Some(id), ..Outcome::default() }));
    }

    /// Drops garbage rows without deleting their files, with one event each. Returns the count.
    fn abandon_garbage(&mut self, domain: DomainId, txn: TxnId, most: usize) -> usize {
        let rows: Vec<Token> = self.garbage_in(domain).map(|row| row.id).take(most).collect();
        for id in &rows {
            let text = "abandoned with its domain; the files will not be deleted";
            self.emit_event(Kind::GarbageChanged, format!("garbage/{id}"), Some(txn), text);
            self.remove_garbage(*id);
        }
        rows.len()
    }

    /// Removes disks and their dependent rows. Returns the count.
    fn remove_domain_disks(&mut self, domain: DomainId, most: usize) -> u64 {
        // Each row counts: a disk with a long chain is as much work as many others.
        let rows = usize::try_from(self.meta.settings.domain_rows_max).unwrap_or(usize::MAX);
        let mut taken = 0_usize;
        let mut disks = 0_usize;
        while taken < rows && disks < most {
            let Some(disk) = self.disks_in_from(domain, DiskId::default()).next().cloned() else { break };
            taken = taken.saturating_add(disk.volumes.len()).saturating_add(2);
            disks += 1;
            remove_lost_disk(self, &disk, "");
        }
        disks as u64
    }

    /// Describes the effects of forgetting a domain, for a dry run.
    pub(crate) fn describe_forget(&self, domain: DomainId) -> Vec<String> {
        let mut words = Vec::new();
        let count = self.disks_in(domain);
        if count > 0 {
            let shown = self.disks_in_from(domain, DiskId::default()).take(NAMES_SHOWN);
            let names: Vec<&str> = shown.map(|disk| disk.name.as_str()).collect();
            let more = if count > names.len() as u64 { ", ..." } else { "" };
            words.push(format!("remove disks from the catalog ({count}): {}{more}", names.join(", ")));
        }
        let disks = self.disks_in_from(domain, DiskId::default());
        let replicas: BTreeSet<_> = disks.filter_map(|disk| Some(&holding_replica(self, disk.id)?.name)).collect();
        for name in replicas.into_iter().take(NAMES_SHOWN) {
            words.push(format!("the restore points of replica {name} lose their disks in this domain"));
        }
        for (_, txn) in self.ending_with_domain(domain).into_iter().take(NAMES_SHOWN) {
            let summary = self.txns.get(&txn).map(|txn| txn.summary.to_string()).unwrap_or_default();
            words.push(format!("abort transaction {txn}, which cannot finish without the domain's storage: {summary}"));
        }
        let garbage = self.garbage_in(domain).count();
        if garbage > 0 {
            let trash = self.garbage_in(domain).filter_map(|row| Some(row.trash.as_ref()?.disk.name.as_str()));
            let trash: Vec<&str> = trash.take(NAMES_SHOWN).collect();
            let trash = if trash.is_empty() {
                String::new()
            } else {
                format!(", including the trashed disks {}", trash.join(", "))
            };
            words.push(format!("abandon garbage items ({garbage}) without deleting their files{trash}"));
        }
        for attachment in self.attachments_in(domain).take(NAMES_SHOWN) {
            let disk = self.disks.get(&attachment.disk).map_or("?", |disk| disk.name.as_str());
            words.push(format!("remove the attachment of {disk}: {}", self.describe_attachment(attachment)));
        }
        words.push("storage is not modified".to_owned());
        words
    }
}

/// Removes a disk and its dependent rows from the catalog, without a change of the storage.
pub(in crate::apply) fn remove_lost_disk(state: &mut State, disk: &Disk, reason: &str) {
    let attached: Vec<_> = state.attachments_of(disk.id).map(|row| (row.token, row.vm())).collect();
    for (token, vm) in attached {
        match vm {
            Some(vm) => vm::runs::remove_disk(state, vm, disk.id),
            None => state.remove_attachment(token),
        }
    }
    state.remove_disk(disk.id, reason, Proof::Gone);
    retire(state, Retired::Row(disk.placement), Proof::Gone);
    // Volumes that other disks use remain.
    state.forget_unused(&disk.volumes);
}

/// Whether a restored cluster has never taken the domain over. Its storage then names another owner or none, so no attach
/// can mistake an old list of disks for the current one.
fn is_only_in_backup(state: &State, domain: &Domain) -> bool {
    let Some(restored) = &state.meta.restored else { return false };
    state.meta.feature_level >= LEVEL_11 && domain.adopted_epoch.is_none() && domain.created_ms <= restored.clock_ms
}
