//! Replays the random histories that were recorded for each released level. Each entry must have its recorded refusal
//! and lead to its recorded state, so a refactoring cannot change a decision of a released level unnoticed.
//!
//! `SDM_BLESS=1 cargo test --workspace --test state golden` records a released level that has no histories yet. In a
//! file, an empty line ends a history, and each other line is `KIND HASH REFUSAL ENTRY`; `zstdcat` shows them.

use super::history_sources;
use super::history_sources::Step;
use super::recordings::file;
use super::recordings::raise_level;
use super::recordings::released_levels;
use super::recordings::unhex;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::human::hex;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::encoding::envelope::decode_entry;
use sdm_state::encoding::envelope::encode_entry;
use sdm_state::tables::txn::Phase;

const FILE_NAME: &str = "histories.zst";

/// Each released level, with the BLAKE3 of its file.
const RECORDED: [(u32, &str); 6] = [
    (7, "148e5da74bc470fa79c0cc3cf4833bfc0e67fbe47e935d80d4cb9e88e6ea6a32"),
    (8, "80cb7485861127d55ac773da881ae99ca35e2cce69affad8deff849fed57726c"),
    (9, "2d75969ba407a41edd15a5e432e12b12e874e054768c224e06584c2ad1a17886"),
    (10, "3993d33f062f62bbe726cb3c98e40d9ac19904a5ae2bd5543434d8a352271a06"),
    (11, "67443d70f7b5943800f7b9390d324b2434072cf031cff6c305d63d55e303cfc1"),
    (12, "a8cd737ada59f955f2a2555eb9c8189c6bf9c635b88efb17a494db8e96d4770f"),
];

/// Hashes do not compress, and a short prefix misses only one difference in four billion.
const HASH_BYTES: usize = 4;

const KEPT: &str = "kept";
const TRIAL: &str = "trial";

/// Applies a step, and returns `HASH REFUSAL`.
fn take(state: &mut State, step: &Step) -> String {
    let mut after = state.clone();
    let reply = after.apply(after.applied_index() + 1, &step.entry);
    let result = format!("{} {}", hex(&hash_without_text(&after)[..HASH_BYTES]), refusal_code(&after, &reply));
    if !step.is_trial {
        *state = after;
    }
    result
}

/// At level 7, a collection plan contains hashes of text, which any build may reword. Raising the level replaces them.
fn hash_without_text(state: &State) -> [u8; 32] {
    if state.meta.feature_level > FEATURE_LEVEL_MIN || state.gc_plans.is_empty() {
        return state.hash();
    }
    let mut raised = state.clone();
    raise_level(&mut raised, LEVEL_8);
    raised.hash()
}

fn refusal_code(state: &State, reply: &Reply) -> String {
    if let Reply::Refused(refusal) = reply {
        return refusal.reason.to_string();
    }
    if let Reply::Txn(id) = reply
        && let Some(txn) = state.txns.get(id)
        && let Phase::Refused(refusal) = &txn.phase
    {
        return refusal.reason.to_string();
    }
    "-".to_owned()
}

fn record(level: u32) {
    let mut text = String::new();
    for history in history_sources::histories(level) {
        let mut state = State::default();
        for step in history {
            let kind = if step.is_trial { TRIAL } else { KEPT };
            text += &format!("{kind} {} {}\n", take(&mut state, &step), hex(&encode_entry(&step.entry)));
        }
        assert_eq!(state.meta.feature_level, level);
        text += "\n";
    }
    std::fs::write(file(level, FILE_NAME), zstd::encode_all(text.as_bytes(), 19).unwrap()).unwrap();
}

fn replay(level: u32, text: &str) {
    let mut state = State::default();
    for (position, line) in text.lines().enumerate() {
        if line.is_empty() {
            state = State::default();
            continue;
        }
        let (kind, rest) = line.split_once(' ').expect("a line has a kind");
        let (recorded, entry) = rest.rsplit_once(' ').expect("a line has an entry");
        let entry = decode_entry(&unhex(entry)).expect("a recorded entry decodes");
        let step = Step { entry, is_trial: kind == TRIAL };
        let result = take(&mut state, &step);
        assert_eq!(result, recorded, "level {level}, line {}: {:?}", position + 1, step.entry);
    }
}

#[test]
fn each_released_level_repeats_its_recorded_refusals_and_hashes() {
    for level in released_levels() {
        if std::env::var_os("SDM_BLESS").is_some() && !file(level, FILE_NAME).exists() {
            record(level);
        }
    }
    for level in released_levels() {
        let bytes = std::fs::read(file(level, FILE_NAME)).expect("each released level has histories");
        let hash = blake3::hash(&bytes).to_hex();
        assert!(RECORDED.contains(&(level, &hash)), "RECORDED lacks level {level} with the hash {hash}");
        let text = String::from_utf8(zstd::decode_all(bytes.as_slice()).unwrap()).unwrap();
        replay(level, &text);
    }
}
