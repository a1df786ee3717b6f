//! Turns orphans that an audit found into garbage, after checking them against the state again. Tokens are never reused
//! and closed attempts never resume, so an orphan stays an orphan however old the audit is.

use crate::apply::ApplyContext;
use crate::apply::cluster::level7;
use crate::apply::cluster::level7::ADOPTED;
use crate::state::State;
use crate::tables::garbage::Garbage;
use crate::tables::garbage::Kind;
use crate::tables::garbage::Place;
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

    /// Checks that an attempt of a finished transaction is known not to have committed.
    fn check_not_committed(&self, id: TxnId, txn: &Txn, token: Token) -> Result<(), String> {
        let Phase::Committed(outcome) = &txn.phase else { return Ok(()) };
        let placement = token.placement(self.cluster_id());
        let by_stage = self.made_by_stage(txn, placement);
        if outcome.placement == Some(placement) || by_stage == Some(true) {
            return Err(format!(
                "transaction {id} created and committed this placement, but it is no longer in the catalog"
            ));
        }
        // The outcome names only the last stage's placement.
        let description = txn.spec.describe();
        let has_others = description.stages == Stages::FreezeThenClone && by_stage.is_none();
        if has_others || matches!(description.live, Some(LiveForm::Snapshot { vm: Some(_), .. })) {
            return Err(format!(
                "transaction {id} was committed, and an earlier stage may have created this placement"
            ));
        }
        Ok(())
    }

    /// Whether a stage before the last one built this placement, or `None` if that is not recorded.
    fn made_by_stage(&self, txn: &Txn, placement: PlacementId) -> Option<bool> {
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
        let (mut adopted, mut left, mut bytes) = (0, 0, 0u64);
        // This transaction is open too, but it is newer than every token that it names.
        for orphan in orphans {
            if let Err(why) = self.is_orphan(orphan.token, orphan.txn) {
                left += 1;
                if left <= SKIP_NOTES_MAX {
                    self.note(txn, format!("skipped {}: {why}", orphan.token));
                }
                continue;
            }
            adopted += 1;
            bytes = bytes.saturating_add(orphan.bytes);
            let place = Place::within(&domain);
            self.put_garbage(Garbage {
                // A temporary (dot) name does not imply a published directory.
                placement: orphan.txn.map(|_| orphan.token.placement(self.cluster_id())),
                bytes: orphan.bytes,
                ..Garbage::new(
                    context.next_token(self),
                    Kind::Orphan,
                    place,
                    orphan.token,
                    orphan.txn.unwrap_or(txn.id),
                    format!("{} (audit, transaction {})", orphan.evidence, txn.id).into(),
                    self.meta.clock_ms,
                )
            });
        }
        txn.adopted_orphans = (!self.is_level_7()).then_some(adopted);
        self.note(txn, format!("{adopted}{ADOPTED}, {left} are left alone"));
        Outcome { domain: Some(id), bytes, ..Outcome::default() }
    }
}
