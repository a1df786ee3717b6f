//! Hashes of the state, taken and collected. What follows from them is derived by each member (see
//! `crate::tables::state_hashes`): a state that is wrong cannot be trusted to judge itself in `apply`.

use crate::reply::Reply;
use crate::state::State;
use crate::tables::state_hashes::HASHES_KEPT;
use crate::tables::state_hashes::Hash;
use crate::tables::state_hashes::HashPoint;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    /// Keeps the state's hash when this entry is the first one past a multiple of the interval. By
    /// index alone, which nothing in the rows can falsify: also states that have parted take theirs
    /// at the same entries.
    pub(in crate::apply) fn take_hash(&mut self, previous_index: u64) {
        if self.meta.cluster_id.is_some() && self.is_level_7() {
            return self.pause_hashing();
        }
        let every = self.meta.settings.state_hash_every;
        let index = self.meta.applied_index;
        let due = every > 0 && previous_index / every < index / every;
        if !due {
            return;
        }
        let own = self.hash();
        self.put_hash_point(HashPoint { index, own, reports: Default::default() });
        while self.hashes.len() > HASHES_KEPT {
            let Some(oldest) = self.hashes.iter().next().map(|(index, _)| *index) else { return };
            self.remove_hash_point(oldest);
        }
    }

    pub(in crate::apply) fn report_state_hash(
        &mut self,
        member: u64,
        index: u64,
        hash: Hash,
    ) -> Result<Reply, Refusal> {
        if !self.members.contains(&member) {
            return Err(Refusal::new(Class::NotFound, Reason::MemberNotFound, format!("there is no member {member}")));
        }
        // Of an entry that is too long ago, or was none to take a hash at: nothing to compare with.
        let Some(mut point) = self.hashes.get(&index).cloned() else { return Ok(Reply::Done) };
        if point.reports.insert(member, hash) != Some(hash) {
            self.put_hash_point(point);
        }
        Ok(Reply::Done)
    }
}
