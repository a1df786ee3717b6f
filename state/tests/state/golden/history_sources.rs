//! Chooses the entries of the random histories that are recorded for a level.

use super::recordings::entries_of;
use crate::block;
use crate::histories::Log;
use crate::histories::Rng;
use crate::live;
use crate::locks;
use crate::models;
use crate::tasks;
use crate::vm;
use crate::work;
use crate::world::MEMBER_LEVEL;
use sdm_proto::feature_level::FEATURE_LEVEL_MAX;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::TxnId;
use sdm_state::Command;
use sdm_state::Entry;

type Subject = fn() -> Vec<Log>;

/// Each subject, after the lowest level that can set it up.
const SUBJECTS: [(u32, Subject); 10] = [
    (FEATURE_LEVEL_MIN, locks::model::logs),
    (FEATURE_LEVEL_MIN, models::random_histories::logs),
    (FEATURE_LEVEL_MIN, models::contents_model::logs),
    (LEVEL_8, work::lease_histories::logs),
    (LEVEL_8, vm::histories::logs),
    (LEVEL_8, live::histories::logs),
    (LEVEL_9, block::histories::logs),
    (LEVEL_9, block::guest_histories::logs),
    (LEVEL_9, block::fencing_histories::logs),
    (LEVEL_11, tasks::histories::logs),
];

/// How many other requests are tried before each entry of the golden log.
const TRIALS_PER_ENTRY: usize = 4;

/// A tried request is at most this many requests away from its own place, so that its objects mostly exist.
const DISTANCE_MAX: usize = 15;

pub struct Step {
    pub entry: Entry,
    /// Whether the next step starts from the state before this one.
    pub is_trial: bool,
}

pub fn histories(level: u32) -> Vec<Vec<Step>> {
    let mut histories = vec![golden_log_with_trials(level)];
    MEMBER_LEVEL.set(level);
    for (lowest_level, logs) in SUBJECTS {
        if level < lowest_level {
            continue;
        }
        for log in logs() {
            histories.push(log.into_iter().map(|entry| Step { entry, is_trial: false }).collect());
        }
    }
    MEMBER_LEVEL.set(FEATURE_LEVEL_MAX);
    histories
}

/// The golden log has every operation of its level, but only where it succeeds. At other places it meets the refusals.
fn golden_log_with_trials(level: u32) -> Vec<Step> {
    let log = entries_of(level);
    let mut requests = Vec::new();
    for entry in &log {
        if let Command::Begin(request) = &entry.command {
            requests.push(request.clone());
        }
    }
    let mut rng = Rng(level.into());
    let mut steps = Vec::new();
    let mut requests_passed: usize = 0;
    for entry in log {
        let nearby = requests_passed.saturating_sub(DISTANCE_MAX)..requests.len().min(requests_passed + DISTANCE_MAX);
        for _ in 0..TRIALS_PER_ENTRY {
            let mut request = rng.one_of(&requests[nearby.clone()]);
            request.id = TxnId::derive("trial", &[]);
            request.looked_up_ms = entry.stamp_ms;
            request.not_after_ms = entry.stamp_ms + 600_000;
            steps.push(Step { entry: Entry { command: Command::Begin(request), ..entry.clone() }, is_trial: true });
        }
        if matches!(entry.command, Command::Begin(_)) {
            requests_passed += 1;
        }
        steps.push(Step { entry, is_trial: false });
    }
    steps
}
