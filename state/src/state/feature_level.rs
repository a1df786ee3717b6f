//! Queries about the cluster's feature level, and the refusal of commands that need a higher one.

use crate::command::Command;
use crate::state::State;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    /// Refuses a command that needs a higher feature level, and lists the members that lack it. The level never
    /// decreases, so a command that passes here passes in every later state.
    pub fn check_feature_level(&self, command: &Command) -> Result<(), Refusal> {
        let needed = command.feature_level();
        let level = self.meta.feature_level.max(FEATURE_LEVEL_MIN);
        if needed <= level {
            return Ok(());
        }
        let what = command.kind();
        let message = format!("{what} needs feature level {needed}, but the cluster is at {level}");
        Err(self.add_level_blockers(needed, Refusal::new(Class::Precondition, Reason::FeatureLevel, message)))
    }

    /// Adds each member that does not support `level` as a blocker, and a matching hint.
    pub(crate) fn add_level_blockers(&self, level: u32, mut refusal: Refusal) -> Refusal {
        for member in self.members.values().filter(|member| member.feature_level_max < level) {
            let supports = format!("runs {}, supports level {}", member.version, member.feature_level_max);
            refusal = refusal.blocker("member", member.name.as_str(), supports);
        }
        let hint = if refusal.blockers.is_empty() {
            "every member supports this level; retry after the leader raises the level, within a minute"
        } else {
            "upgrade the listed members first"
        };
        refusal.hint(hint)
    }

    /// Whether the cluster may have members of the first release.
    pub(crate) fn is_level_7(&self) -> bool {
        self.meta.feature_level <= 7
    }
}
