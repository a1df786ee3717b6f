//! Replays one recorded log per feature level, as written by the first build of that level. The bytes must always
//! decode and replay to the recorded state hash, or members running different builds would diverge.
//!
//! `SDM_BLESS=1 cargo test --workspace --test state golden` rewrites the recording of the highest level, while that
//! level is unreleased. Recordings of released levels are never rewritten; their hashes are in this file.

use crate::golden::scenario::scenario;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::human::hex;
use sdm_proto::text::without_text;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::encoding::envelope::decode_entry;
use sdm_state::encoding::envelope::encode_entry;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use std::path::PathBuf;

/// Frozen recordings: level, BLAKE3 of the log's text, and hash of the replayed state.
const SETTLED: [(u32, &str, &str); 6] = [
    (
        7,
        "2fc8535c2f11a710d658277c400dfae5382dc1bf221708575d401a71318a7001",
        "b042017d8d1febb51631984b91083fb0644de95320293cad9081468e2e555d46",
    ),
    (
        8,
        "f9a18d47b74d1665de5aeaf37efcb4e6d29ded54ba9fcee0b06a5f12e131066b",
        "ff68e83b6ba21515f958e2f1188c45ae4aa4b25bd702e3d49b6f03ccea9578a3",
    ),
    (
        9,
        "18eadd3a995ce3e09878e65325d39c0b798576b2805f4578afb3d594f36d48bc",
        "0863cc45c1f14411dd1d66a98c94ade15764ed897d9c79f798836dfa06844201",
    ),
    (
        10,
        "15e8d30823b66f6ea3f763b60fef1bae3f406ded54f4bac8dd7a34dfa803a387",
        "a3765a399c142bc79775e4df3126b4168902f3fc946e39565be4bdd3ab7100f3",
    ),
    (
        11,
        "c0e8ce24f34b8d5cba895956d650f6ea7cfc90a21963d0af83119061c5201d20",
        "daae8f5391580ed37365be8a6a3c5068b490fc8880891c79d82cc7e12b7ed268",
    ),
    (
        12,
        "125c50b6a7c08aba8df85c61cb71b269383d3da3a019a4ba3926e80e023d9097",
        "52117982fdf66ad3c56f2123d870c61bb369fff24e7beeab2a3fea7ffdac6ef5",
    ),
];

pub fn released_levels() -> impl Iterator<Item = u32> {
    SETTLED.into_iter().map(|(level, ..)| level)
}

pub fn file(level: u32, name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("golden/level-{level}")).join(name)
}

fn read(level: u32, name: &str) -> String {
    std::fs::read_to_string(file(level, name)).unwrap_or_else(|error| panic!("level {level}, {name}: {error}"))
}

pub fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter_map(|c| char::from(c).to_digit(16)).map(|d| d as u8).collect();
    digits.as_chunks().0.iter().map(|[high, low]| high * 16 + low).collect()
}

/// Writes the recording of the highest level, when asked to, once in the life of this process.
fn bless() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    if std::env::var_os("SDM_BLESS").is_none() || released_levels().any(|level| level == FEATURE_LEVEL_MAX) {
        return;
    }
    ONCE.call_once(|| {
        let world = scenario();
        let log: Vec<String> = world.entries.iter().map(|entry| hex(&encode_entry(entry))).collect();
        let rows: Vec<String> = world.state.to_rows().map(|row| hex(&row)).collect();
        std::fs::create_dir_all(file(FEATURE_LEVEL_MAX, "")).unwrap();
        std::fs::write(file(FEATURE_LEVEL_MAX, "log.hex"), log.join("\n") + "\n").unwrap();
        std::fs::write(file(FEATURE_LEVEL_MAX, "rows.hex"), rows.join("\n") + "\n").unwrap();
        std::fs::write(file(FEATURE_LEVEL_MAX, "log.hash"), hex(&world.state.hash()) + "\n").unwrap();
    });
}

fn replay(level: u32) -> State {
    let mut state = State::default();
    for (at, line) in read(level, "log.hex").lines().enumerate() {
        let recorded = unhex(line);
        let entry = decode_entry(&recorded).expect("a recorded entry decodes");
        let written = encode_entry(&entry);
        // Skip the first three bytes: they say which builds can read the entry, and a later build may change them.
        assert_eq!(hex(&written[3..]), hex(&recorded[3..]), "entry {} is written differently now", at + 1);
        state.apply(at as u64 + 1, &entry);
    }
    state
}

/// The entries of the highest level's log, which has every command, operation and report.
pub fn recorded_entries() -> Vec<sdm_state::Entry> {
    bless();
    entries_of(FEATURE_LEVEL_MAX)
}

pub fn entries_of(level: u32) -> Vec<sdm_state::Entry> {
    let log = read(level, "log.hex");
    log.lines().map(|line| decode_entry(&unhex(line)).expect("a recorded entry decodes")).collect()
}

fn recorded(level: u32) -> State {
    State::from_rows(read(level, "rows.hex").lines().map(unhex)).expect("recorded rows decode")
}

fn apply_next(state: &mut State, command: Command) {
    let entry = sdm_state::Entry { stamp_ms: state.meta.clock_ms, unix_ms: 0, entropy: [0; 16], command };
    state.apply(state.applied_index() + 1, &entry);
}

pub fn raise_level(state: &mut State, level: u32) {
    for id in state.members.values().map(|member| member.id).collect::<Vec<_>>() {
        apply_next(state, Command::ReportMember { id, version: "new".into(), feature_level_max: level });
    }
    apply_next(state, Command::RaiseFeatureLevel { level });
    assert_eq!(state.meta.feature_level, level);
}

/// One member has the recorded rows and their wording, and the other has replayed the log with this build. The level is
/// raised first, because at level 7 the hash points and the collection plans contain hashes of text.
#[test]
fn every_recorded_log_replays_to_its_recorded_rows_apart_from_text() {
    bless();
    for level in FEATURE_LEVEL_MIN..=FEATURE_LEVEL_MAX {
        let mut states = [replay(level), recorded(level)];
        for state in &mut states {
            assert_eq!(state.meta.feature_level, level);
            raise_level(state, FEATURE_LEVEL_MAX);
            assert!(state.txns.values().any(|txn| txn.earlier_placement.is_some()), "level {level}");
            assert!(state.txns.values().any(|txn| txn.adopted_orphans.is_some()), "level {level}");
        }
        let [replayed, recorded] = states.each_ref().map(|state| without_text(|| state.to_rows().collect::<Vec<_>>()));
        assert_eq!(replayed.len(), recorded.len(), "level {level}");
        for (now, then) in replayed.iter().zip(&recorded) {
            assert!(now == then, "level {level}:\n{}\n{}", now.escape_ascii(), then.escape_ascii());
        }
        assert_eq!(states[0].hash(), states[1].hash(), "level {level}");
        assert!(level > 7 || !states[0].to_rows().eq(states[1].to_rows()), "the release's wording differs");
    }
}

#[test]
fn every_recorded_snapshot_reads_back_to_the_hash_of_its_log() {
    bless();
    for level in FEATURE_LEVEL_MIN..=FEATURE_LEVEL_MAX {
        let rows = read(level, "rows.hex");
        let state = State::from_rows(rows.lines().map(unhex)).expect("recorded rows decode");
        assert_eq!(hex(&state.stored_hash()), read(level, "log.hash").trim(), "level {level}");
        let written: Vec<String> = state.to_rows().map(|row| hex(&row)).collect();
        assert_eq!(written, rows.lines().collect::<Vec<_>>(), "rows of level {level} are written differently now");
    }
}

#[test]
fn frozen_recordings_match_their_release() {
    for level in FEATURE_LEVEL_MIN..FEATURE_LEVEL_MAX {
        assert!(released_levels().any(|released| released == level), "level {level} is not frozen");
    }
    for (level, log, hash) in SETTLED {
        let text = read(level, "log.hex");
        assert_eq!(blake3::hash(text.as_bytes()).to_hex().as_str(), log, "the log of level {level} was changed");
        assert_eq!(read(level, "log.hash").trim(), hash, "the hash of level {level} was changed");
    }
}

#[test]
fn each_kind_of_progress_keeps_its_stored_field() {
    use sdm_state::tables::txn::Preparation;
    use sdm_state::tables::txn::Progress;
    use sdm_state::tables::txn::Txn;
    bless();
    let state = recorded(FEATURE_LEVEL_MAX);
    let live = state.txns.values().find(|txn| txn.live().is_some()).expect("a live transaction");
    let kinds = [
        ("stage", Progress::Stage(1)),
        ("measures", Progress::Measuring),
        ("handover", Progress::Handover(Default::default())),
        ("preparation", Progress::Preparing(Preparation::VerifyHash)),
        ("discard", Progress::Discard(Default::default())),
        ("live", live.progress.clone()),
    ];
    for (field, progress) in kinds.clone() {
        let txn = Txn { progress, ..live.clone() };
        let bytes = rmp_serde::to_vec_named(&txn).unwrap();
        assert_eq!(rmp_serde::from_slice::<Txn>(&bytes).unwrap(), txn);
        let mut stored = serde_json::to_value(&txn).unwrap();
        assert!(kinds.iter().all(|(name, _)| stored.get(name).is_some() == (*name == field)), "{stored}");
        stored["stage"] = 1.into();
        assert_eq!(serde_json::from_value::<Txn>(stored).is_ok(), field == "stage", "{field} in a later stage");
    }
}
