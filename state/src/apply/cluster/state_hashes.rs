//! Records state hashes. Each member compares them outside `apply` (see `crate::tables::cluster::state_hashes`), because a
//! corrupt state cannot be trusted to check itself.

use crate::state::State;
use crate::tables::cluster::state_hashes::HASHES_KEPT;
use crate::tables::cluster::state_hashes::Hash;
use crate::tables::cluster::state_hashes::HashPoint;
use crate::tables::reply::Reply;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    /// Records the state's hash at the first entry past each multiple of the interval. The choice depends only on the
    /// index, so diverged states still hash at the same entries.
    pub(in crate::apply) fn record_state_hash(&mut self, previous_index: u64) {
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
            return Err(Refusal::new(
                Class::NotFound,
                Reason::MemberNotFound,
                format!("member {member} does not exist"),
            ));
        }
        // The entry is too old or was not hashed, so there is nothing to compare.
        let Some(mut point) = self.hashes.get(&index).cloned() else { return Ok(Reply::Done) };
        if point.reports.insert(member, hash) != Some(hash) {
            self.put_hash_point(point);
        }
        Ok(Reply::Done)
    }
}
