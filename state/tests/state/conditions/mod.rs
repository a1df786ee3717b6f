//! Builds each cell of the table of operations by conditions, and compares the cluster's answer with it.

mod page;
mod requests;
mod scene;

use self::requests::Answer;
use self::requests::ask;
use self::scene::Scene;
use sdm_proto::feature_level::FEATURE_LEVEL_MAX;
use sdm_proto::feature_level::LEVEL_11;
use sdm_state::plan::conditions::Cell;
use sdm_state::plan::conditions::Condition;
use sdm_state::plan::conditions::Use;
use strum::VariantArray;

fn deciding_cell(condition: Condition, kind: Use) -> Cell {
    match condition.cell(kind) {
        Cell::Like(other) => deciding_cell(other, kind),
        cell => cell,
    }
}

fn observe(level: u32, kind: Use, condition: Condition, discards_saves: bool) -> Option<(Answer, String)> {
    let mut scene = Scene::build(level, kind, Some(condition))?;
    Some(ask(&mut scene, kind, Some(condition), discards_saves))
}

#[test]
fn each_use_is_allowed_without_a_condition() {
    for &kind in Use::VARIANTS {
        let mut scene = Scene::build(FEATURE_LEVEL_MAX, kind, None).unwrap_or_else(|| panic!("no scene for {kind:?}"));
        assert_eq!(ask(&mut scene, kind, None, false), (Answer::Allowed, String::new()), "{kind:?}");
    }
}

#[test]
fn each_cell_is_what_the_operation_and_its_dry_run_do() {
    let mut wrong = Vec::new();
    for &condition in Condition::VARIANTS {
        for &kind in Use::VARIANTS {
            let cell = deciding_cell(condition, kind);
            let observed = observe(FEATURE_LEVEL_MAX, kind, condition, false);
            let answer = observed.as_ref().map(|(answer, _)| *answer);
            let is_right = match cell {
                Cell::Allow(_) => answer == Some(Answer::Allowed),
                Cell::Warn(_) | Cell::WarnOrSkip(_) => answer == Some(Answer::Warned),
                // An earlier refusal can keep the condition from arising.
                Cell::Refuse(_) => answer.is_none_or(|answer| answer == Answer::Refused),
                Cell::RefuseUnlessDiscarded => {
                    let discarding = observe(FEATURE_LEVEL_MAX, kind, condition, true).map(|(answer, _)| answer);
                    (answer, discarding) == (Some(Answer::Refused), Some(Answer::Warned))
                }
                Cell::Impossible(_) | Cell::Like(_) => answer.is_none(),
            };
            if !is_right {
                wrong.push(format!("{condition:?} {kind:?}: the table has {cell:?}, the cluster {observed:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The changelog lists each of these under "Corrections".
#[test]
fn only_the_listed_cells_refuse_what_level_11_accepts() {
    let mut corrected = Vec::new();
    for &condition in Condition::VARIANTS {
        let is_corrected = |kind: &&Use| {
            matches!(condition.cell(**kind), Cell::Refuse(_) | Cell::RefuseUnlessDiscarded)
                && observe(LEVEL_11, **kind, condition, false).is_some_and(|(answer, _)| answer != Answer::Refused)
        };
        let uses: Vec<&Use> = Use::VARIANTS.iter().filter(is_corrected).collect();
        if !uses.is_empty() {
            corrected.push(format!("{condition:?}: {uses:?}"));
        }
    }
    let listed = [
        "Read: [DeleteReplica]",
        "Defined: [DeleteReplica]",
        "Saved: [CloneCurrent, Snapshot, DeleteSnapshot, MergeInPlace, Revert, Resize, Convert, Flatten, ApplyIncrement, \
         Move, AttachWrite, PlugWrite, Accept, Delete, AddPoint, DeleteReplica, DetachDomain]",
        "FullChain: [CloneCurrent, Snapshot, ApplyIncrement, Anchor]",
        "Damaged: [Revert, RevertVm]",
        "Maintenance: [DeleteReplica]",
        "Unconfirmed: [Revert, RevertVm]",
        "RestoredLuns: [PlugRead, PlugWrite]",
        "MissingLun: [RevertVm]",
    ];
    assert_eq!(corrected, listed);
}
