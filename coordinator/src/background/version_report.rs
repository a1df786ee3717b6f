//! Reports this member's version and highest feature level after each start. On the leader, also raises the cluster's
//! feature level as soon as every member, including learners, supports a higher one.

use crate::config::VERSION;
use crate::consensus::core::Core;
use sdm_proto::limits;
use sdm_state::Command;
use sdm_state::State;
use std::time::Duration;
use tokio::time::Instant;

const RETRY: Duration = Duration::from_secs(5);

/// Runs until there is nothing left to report and to raise, or the member closes.
pub(crate) async fn run(core: Core) {
    let reporting = async {
        while !report(&core).await {
            tokio::time::sleep(RETRY).await;
        }
        raise(&core).await;
    };
    tokio::select! {
        () = reporting => {}
        () = core.closing().cancelled() => {}
    }
}

async fn report(core: &Core) -> bool {
    let deadline = Instant::now() + limits::LEADER_WAIT;
    let Ok(view) = core.read(deadline).await else { return false };
    let known = view.state.members.get(&core.node_id());
    let feature_level_max = core.inner.feature_level_max;
    if known.is_none_or(|known| known.version == VERSION && known.feature_level_max == feature_level_max) {
        return true;
    }
    let command = Command::ReportMember { id: core.node_id(), version: VERSION.to_owned(), feature_level_max };
    core.propose(command, deadline).await.is_ok()
}

/// The level that every member supports, if it is above the cluster's level and this build supports it.
fn next_level(state: &State, own_max: u32) -> Option<u32> {
    let supported = state.members.values().map(|member| member.feature_level_max).min()?;
    Some(supported.min(own_max)).filter(|level| *level > state.meta.feature_level)
}

/// Raises the level whenever this member is the leader and can. Ends at this build's highest level, because the level
/// never decreases.
async fn raise(core: &Core) {
    let own_max = core.inner.feature_level_max;
    let mut applied = core.watch();
    let mut leadership = core.leadership().clone();
    loop {
        applied.borrow_and_update();
        let leads = leadership.borrow_and_update().own.is_some();
        let view = core.view();
        if view.state.meta.feature_level >= own_max {
            return;
        }
        if leads && let Some(level) = next_level(&view.state, own_max) {
            let from = view.state.meta.feature_level;
            drop(view);
            let raised = core.propose(Command::RaiseFeatureLevel { level }, Instant::now() + limits::LEADER_WAIT).await;
            let answer = raised.map(|done| done.reply);
            tracing::info!(event = "feature_level_raising", from, to = level, ?answer, "raising the feature level");
            tokio::time::sleep(RETRY).await;
            continue;
        }
        drop(view);
        let changed = tokio::select! {
            changed = applied.changed() => changed.is_ok(),
            changed = leadership.changed() => changed.is_ok(),
        };
        if !changed {
            return;
        }
    }
}

/// Returns the highest level that any member supports, and the members that keep the cluster below it.
pub(crate) fn held_back(state: &State) -> Option<(u32, Vec<String>)> {
    let highest = state.members.values().map(|member| member.feature_level_max).max()?;
    let low = state.members.values().filter(|member| member.feature_level_max < highest);
    let names: Vec<String> = low.map(|member| format!("{} (runs {})", member.name, member.version)).collect();
    (!names.is_empty() && highest > state.meta.feature_level).then_some((highest, names))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::command::AddMember;

    fn sample(levels: &[u32]) -> Sample {
        let mut sample = Sample::at_level(7);
        sample.apply(Command::ReportMember { id: 1, version: "one".to_owned(), feature_level_max: levels[0] });
        for level in &levels[1..] {
            sample.apply(Command::AddMember(AddMember {
                name: format!("m{level}").parse().unwrap(),
                address: "m:1".to_owned(),
                incarnation: format!("incarnation {level}"),
                version: format!("v{level}"),
                feature_level_max: *level,
            }));
        }
        sample
    }

    #[test]
    fn the_level_rises_to_what_all_members_support_and_outdated_members_are_named() {
        assert_eq!(next_level(&sample(&[8, 9]).state, 9), Some(8));
        let held = sample(&[7, 8]).state;
        assert_eq!(next_level(&held, 8), None);
        assert_eq!(held_back(&held), Some((8, vec!["m1 (runs one)".to_owned()])));
        let mut alone = sample(&[7]);
        assert_eq!(held_back(&alone.state), None, "no member supports a higher level");
        alone.raise_feature_level(8);
        assert_eq!(next_level(&alone.state, 8), None);
    }
}
