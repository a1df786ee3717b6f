//! Turns orphans that an audit found into garbage, after checking them against the state again. Tokens are never reused
//! and closed attempts never resume, so an orphan stays an orphan however old the audit is.
//!
//! In a block domain, a record on free space fails the next attempt that gets that space. So every such record becomes
//! garbage, which is held unless it meets the rules for orphans.

use crate::apply::ApplyContext;
use crate::apply::block::restore::creator;
use crate::apply::block::restore::map_orphan;
use crate::apply::cluster::level7;
use crate::apply::cluster::level7::ADOPTED;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::shared_storage::block;
use crate::shared_storage::records;
use crate::state::State;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::description::Stages;
use crate::tables::txn::gc_spec::Orphan;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;

/// Maximum number of skipped orphans that the history explains.
const SKIP_NOTES_MAX: usize = 4;

impl Txn {
    /// How many orphans the transaction turned into garbage.
    #[must_use]
    pub fn orphans_adopted(&self) -> u64 {
        self.adopted_orphans.or_else(|| level7::adopted_orphans(self)).unwrap_or(0)
    }
}

impl State {
    /// Checks that the token's output was never committed, is not yet garbage, and has no open transaction. The error
    /// says why it is not an orphan.
    pub fn is_orphan(&self, token: Token, txn: Option<TxnId>) -> Result<(), String> {
        if token.epoch != self.meta.epoch {
            return Err(format!("token {token} is not from the current epoch {}", self.meta.epoch));
        }
        if token.index >= self.meta.applied_index {
            return Err(format!("token {token} has not been issued yet"));
        }
        if self.placements.contains(&token.placement(self.cluster_id())) {
            return Err("the placement is in the catalog".to_owned());
        }
        if self.garbage.contains(&token) || self.has_garbage_of(token) {
            return Err("it is already recorded as garbage".to_owned());
        }
        if self.index.attempts.contains_key(&token) {
            return Err("a running attempt is creating it".to_owned());
        }
        match txn.map(|id| (id, self.txns.get(&id))) {
            Some((id, Some(row))) if !row.phase.is_final() => Err(format!("transaction {id} is open")),
            Some((id, Some(row))) => self.check_not_committed(id, row, token),
            // A published directory whose transaction has expired may have been committed.
            Some((id, None)) => Err(format!(
                "the record of transaction {id} has expired, so it is unknown whether this placement was \
                     committed"
            )),
            // The owner is unknown, so every transaction that was open when the token was issued must have ended.
            None if self.index.open_by_age.get_min().is_none_or(|(began, _)| token.index < *began) => Ok(()),
            None => Err("a transaction older than its token is still open".to_owned()),
        }
    }

    /// Why the garbage that an orphan with records becomes is held, if it is.
    #[must_use]
    pub fn why_orphan_is_held(&self, orphan: &Orphan) -> Option<String> {
        let found = orphan.records.as_deref()?;
        if records::is_unexplained(found) {
            Some("the extents may hold data of a disk".to_owned())
        } else if creator(self, found).is_some() {
            Some("a host of that cluster may still write to it".to_owned())
        } else if found.is_published && orphan.txn.is_none() {
            Some("it is unknown whether this placement was committed".to_owned())
        } else {
            self.is_orphan(found.token, orphan.txn).err()
        }
    }

    /// Checks that an attempt of a finished transaction is known not to have committed.
    fn check_not_committed(&self, id: TxnId, txn: &Txn, token: Token) -> Result<(), String> {
        if txn.live().is_some_and(|live| live.frozen_leaf.is_some()) {
            return Err(format!("transaction {id} has added a leaf, and may have committed this placement for it"));
        }
        let Phase::Committed(outcome) = &txn.phase else { return Ok(()) };
        let placement = token.placement(self.cluster_id());
        let by_stage = self.created_by_stage(txn, placement);
        if outcome.placement == Some(placement) || by_stage == Some(true) {
            return Err(format!(
                "transaction {id} created and committed this placement, but it is no longer in the catalog"
            ));
        }
        // The outcome names only the last stage's placement.
        let description = txn.spec.describe();
        let has_others = (description.stages == Stages::FreezeThenClone && by_stage.is_none())
            || matches!(description.stages, Stages::PerDisk(2..));
        if has_others || matches!(description.live, Some(LiveForm::Snapshot { vm: Some(_), .. })) {
            return Err(format!(
                "transaction {id} was committed, and an earlier stage may have created this placement"
            ));
        }
        Ok(())
    }

    /// Whether a stage before the last one built this placement, or `None` if that is not recorded.
    fn created_by_stage(&self, txn: &Txn, placement: PlacementId) -> Option<bool> {
        if txn.stage() == 0 {
            return Some(false);
        }
        let earlier = if self.is_level_7() { level7::earlier_placement(txn) } else { txn.earlier_placement };
        Some(earlier? == placement)
    }

    pub(in crate::apply) fn adopt_orphans(
        &mut self,
        context: &mut ApplyContext,
        txn: &mut Txn,
        id: DomainId,
        orphans: &[Orphan],
    ) -> Outcome {
        let Some(domain) = self.domains.get(&id).cloned() else { return Outcome::default() };
        let mut adopted = 0;
        let mut left = 0;
        let mut bytes = 0u64;
        // This transaction is open too, but it is newer than every token that it names.
        for orphan in orphans {
            let found = orphan.records.as_deref();
            let proof = match self.why_orphan_is_held(orphan) {
                Some(reason) => Proof::Missing(Doubt::Audit { txn: txn.id, reason }),
                None => Proof::NeverCommitted,
            };
            let checked = match found {
                Some(found) => map_orphan(self, id, found),
                None => self.is_orphan(orphan.token, orphan.txn),
            };
            if let Err(why) = checked {
                left += 1;
                if left <= SKIP_NOTES_MAX {
                    self.note(txn, format!("skipped {}: {why}", orphan.token));
                }
                continue;
            }
            adopted += 1;
            // A temporary (dot) name does not imply a published directory. A map is always named by its placement.
            let is_named = orphan.txn.is_some() || domain.block.is_some();
            let placement = match found {
                Some(found) => Some(PlacementId::from_uuid(found.map.placement)),
                None => is_named.then(|| orphan.token.placement(self.cluster_id())),
            };
            let own_bytes = placement.and_then(|id| block::own_bytes(self, id)).unwrap_or(orphan.bytes);
            bytes = bytes.saturating_add(own_bytes);
            let files = Files {
                id: context.next_token(self),
                kind: Kind::Orphan,
                place: Place::within(&domain),
                placement,
                creator: found.map_or(orphan.token, |found| found.token),
                cluster: found.and_then(|found| creator(self, found)),
                txn: orphan.txn.unwrap_or(txn.id),
                evidence: format!("{} (audit, transaction {})", orphan.evidence, txn.id).into(),
                bytes: own_bytes,
            };
            retire(self, Retired::Files(files), proof);
        }
        txn.adopted_orphans = (!self.is_level_7()).then_some(adopted);
        self.note(txn, format!("{adopted}{ADOPTED}, {left} are left alone"));
        Outcome { domain: Some(id), bytes, ..Outcome::default() }
    }
}
