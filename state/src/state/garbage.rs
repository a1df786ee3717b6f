//! Finds garbage by its domain or by the attempt that made it, and says how long the trash is kept.

use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;

impl State {
    /// Garbage in a domain, and of a domain's own directory, by rising id.
    pub fn garbage_in(&self, domain: DomainId) -> impl Iterator<Item = &Garbage> + '_ {
        let from = (domain, Token::default());
        let own = self.index.garbage_in.range(from..).take_while(move |(of, _)| *of == domain);
        own.filter_map(|(_, id)| self.garbage.get(id))
    }

    /// The garbage that is held because the cluster or its storage was restored, by rising id.
    pub fn garbage_in_doubt(&self) -> impl Iterator<Item = &Garbage> + '_ {
        self.index.garbage_in_doubt.iter().filter_map(|id| self.garbage.get(id))
    }

    /// Changes a row, if it exists.
    pub(crate) fn change_garbage(&mut self, id: Token, change: impl FnOnce(&mut Garbage)) {
        if let Some(mut row) = self.garbage.get(&id).cloned() {
            change(&mut row);
            self.put_garbage(row);
        }
    }

    /// What the closed attempts of a transaction left behind, oldest first.
    pub(crate) fn attempt_garbage(&self, txn: TxnId) -> impl Iterator<Item = &Garbage> + '_ {
        let own = self.index.attempt_garbage.range((txn, Token::default())..).take_while(move |(of, _)| *of == txn);
        own.filter_map(|(_, id)| self.garbage.get(id))
    }

    /// Whether a garbage row exists for this attempt's files.
    pub(crate) fn has_garbage_of(&self, creator: Token) -> bool {
        let mut own = self.index.garbage_by_creator.range((creator, Token::default())..);
        own.next().is_some_and(|(of, _)| *of == creator)
    }

    /// How long disks that are deleted from this domain can be restored, in milliseconds.
    #[must_use]
    pub fn retention_ms(&self, domain: DomainId) -> u64 {
        let own = self.domains.get(&domain).and_then(|domain| domain.retention_ms);
        own.unwrap_or(self.meta.settings.retention_ms)
    }
}
