//! Repeats the recorded commands, and compares their exit codes and JSON with those of the release.

use super::fixture::Fixture;
use super::fixture::RELEASE_0_1;
use super::fixture::root;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::text_of;
use sdm_test_processes::Stopped;
use serde_json::Value;
use serde_json::json;

/// The address of the member during the recording.
const RECORDED_MEMBER: &str = "127.1.0.1:7400";

/// Keys whose values depend on the machine, the build or the moment once a cluster runs.
const VOLATILE_KEYS: &[&str] = &[
    "address",
    "age_ms",
    "applied_index",
    "backup_age_ms",
    "boot_id",
    "clock_ms",
    "directory",
    "feature_level",
    "feature_level_max",
    "files",
    "free_bytes",
    "hash_index",
    "lag",
    "machine_id",
    "newest_backup",
    "projection_pending",
    "request_id",
    "revision",
    "session_id",
    "since_ms",
    "space_age_ms",
    "state_hash",
    "term",
    "total_bytes",
];

/// The numbers that are the same in each run even for new objects.
const STABLE_NUMBERS: &[&str] =
    &["exit_code", "file_bytes", "illegal_disks", "kept_ms", "known", "missing", "retention_ms", "virtual_size"];

/// Selects the values that must be equal. Keys and types always must, and free text, `version` and `commit` never.
#[derive(Clone, Copy, PartialEq)]
pub enum Comparison {
    /// The commands read the recorded files, so all values are equal.
    Files,
    /// The commands show recorded objects, so all values but those of `VOLATILE_KEYS` are equal.
    RecordedObjects,
    /// The commands create objects, so IDs, times, most numbers and the order of items differ too.
    NewObjects,
}

impl Comparison {
    fn must_be_equal(self, key: &str, recorded: &Value) -> bool {
        let is_free_text = recorded.as_str().is_some_and(|text| text.contains(' '));
        let is_generated = match recorded {
            // IDs, tokens and dates have many digits. Words such as "qcow2" have at most one.
            Value::String(text) => text.matches(|c: char| c.is_ascii_digit()).count() > 1,
            Value::Number(_) => !STABLE_NUMBERS.contains(&key),
            other => other.is_null(),
        };
        let varies = match self {
            Self::Files => false,
            Self::RecordedObjects => VOLATILE_KEYS.contains(&key),
            Self::NewObjects => VOLATILE_KEYS.contains(&key) || is_generated,
        };
        !(varies || is_free_text || key == "version" || key == "commit")
    }

    /// Checks that `current` contains `recorded`. It may have more keys and more items.
    fn check(self, path: &str, recorded: &Value, current: &Value) -> Result<(), String> {
        match (recorded, current) {
            (Value::Object(recorded), Value::Object(current)) => recorded.iter().try_for_each(|(key, value)| {
                let path = format!("{path}.{key}");
                self.check(&path, value, current.get(key).ok_or_else(|| format!("{path} is missing"))?)
            }),
            (Value::Array(recorded), Value::Array(current)) => {
                let mut rest = current.iter();
                recorded.iter().enumerate().try_for_each(|(index, item)| {
                    if self == Self::NewObjects {
                        rest = current.iter();
                    }
                    if rest.any(|candidate| self.check(path, item, candidate).is_ok()) {
                        return Ok(());
                    }
                    let detail = current.get(index).and_then(|candidate| self.check(path, item, candidate).err());
                    Err(detail.unwrap_or_else(|| format!("{path} lacks the item {item}")))
                })
            }
            _ => {
                let key = path.rsplit('.').next().unwrap_or_default();
                let same_type = std::mem::discriminant(recorded) == std::mem::discriminant(current)
                    && recorded.is_f64() == current.is_f64();
                let matches = if self.must_be_equal(key, recorded) {
                    recorded == current
                } else {
                    same_type || recorded.is_null()
                };
                if matches { Ok(()) } else { Err(format!("{path} was {recorded} and is {current}")) }
            }
        }
    }
}

/// A volume's `blake3` is null when it is unknown, and only imports and exports still compute it (docs/use/digest.md).
fn forget_blake3(recorded: &mut Value) {
    for list in ["/output/volumes", "/output/disk/volumes"] {
        let volumes = recorded.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for hash in volumes.filter_map(|volume| volume.get_mut("blake3")) {
            *hash = Value::Null;
        }
    }
    if let Some(hash) = recorded.pointer_mut("/output/transaction/outcome/blake3") {
        *hash = Value::Null;
    }
}

/// A VM's backup without a schedule turns `old` two days after its recording (docs/use/backups.md).
fn undo_aging_of_backups(mut current: Value) -> Value {
    let vms = match current.get_mut("items").and_then(Value::as_array_mut) {
        Some(items) => items.as_mut_slice(),
        None => std::slice::from_mut(&mut current),
    };
    for vm in vms {
        if vm["backup"] == "old" && vm["backup_age_ms"].as_u64().is_some_and(|age_ms| age_ms > 2 * 86_400_000) {
            vm["backup"] = json!("complete");
        }
    }
    current
}

/// Runs the commands of `answers/{name}.jsonl` in order, and reports all differences together.
pub fn replay(release: &str, sdm: &Sdm, name: &str, comparison: Comparison) {
    let lines =
        std::fs::read_to_string(format!("{}/answers/{name}.jsonl", root(release))).expect("the answers are recorded");
    assert!(!lines.is_empty(), "{name} has no answers");
    let mut differences = Vec::new();
    for line in lines.lines() {
        let mut recorded: Value = serde_json::from_str(line).expect("each line is JSON");
        let is_replay = text_of(&recorded, "command").starts_with("offline replay") && recorded["code"] == 0;
        if is_replay && release == RELEASE_0_1 {
            // The release's hash covers its wording. Text with a space is compared by type alone.
            recorded["output"]["state_hash"] = json!("any hash");
        }
        // A member writes another scheduled backup if the recording is older than their interval.
        if let Some(backup) = recorded.pointer_mut("/output/newest_backup") {
            *backup = Value::Null;
        }
        // In every release, the answer can precede the worker's first report of the new domain.
        if text_of(&recorded, "command").starts_with("domain create") {
            for reported in ["ownership", "space_age_ms", "storage/hosts/0/mount"] {
                if let Some(value) = recorded.pointer_mut(&format!("/output/domain/{reported}")) {
                    *value = Value::Null;
                }
            }
        }
        let is_transfer =
            ["disk import", "disk export"].iter().any(|verb| text_of(&recorded, "command").starts_with(verb));
        if comparison == Comparison::NewObjects && !is_transfer {
            forget_blake3(&mut recorded);
        }
        let command = text_of(&recorded, "command").replace(RECORDED_MEMBER, &sdm.endpoints.join(","));
        let finished = sdm.run(&command.split(' ').collect::<Vec<_>>());
        let error = finished.stderr.lines().last().unwrap_or_default();
        let output = if finished.stdout.is_empty() { error } else { &finished.stdout };
        let result = if recorded["code"] == finished.code {
            let current = serde_json::from_str(output).map_err(|error| format!("{error}: {output}"));
            current.and_then(|current| comparison.check("", &recorded["output"], &undo_aging_of_backups(current)))
        } else {
            Err(format!("the exit code was {} and is {}: {error}", recorded["code"], finished.code))
        };
        differences.extend(result.err().map(|difference| format!("sdm {command}: {difference}")));
    }
    assert!(differences.is_empty(), "answers differ from the release:\n{}", differences.join("\n"));
}

fn offline_commands_give_the_recorded_answers_and_state_hashes(release: &str) {
    let _fixture = Fixture::unpack(release);
    replay(release, &Sdm::default(), "offline", Comparison::Files);
}

fn queries_give_the_recorded_answers(release: &str) {
    let fixture = Fixture::start(release);
    replay(release, &fixture.cluster.sdm(), "queries", Comparison::RecordedObjects);
}

fn changes_give_the_recorded_answers(release: &str) {
    let fixture = Fixture::start(release);
    let sdm = fixture.cluster.sdm();
    replay(release, &sdm, "changes", Comparison::NewObjects);
    // A stopped worker keeps the recorded move running.
    let _stopped = Stopped::new(vec![fixture.cluster.pid("host-1")]);
    replay(release, &sdm, "running", Comparison::NewObjects);
}

#[test]
fn the_comparison_accepts_additions_and_rejects_changes() {
    let recorded = json!({"items": [{"format": "qcow2", "revision": 1, "hint": "some words"}]});
    for comparison in [Comparison::RecordedObjects, Comparison::NewObjects] {
        let accepts = |items| comparison.check("", &recorded, &json!({"items": items, "new": 1})).is_ok();
        assert!(accepts(json!([{}, {"format": "qcow2", "revision": 2, "hint": "other words", "new": 1}])));
        assert!(!accepts(json!([])));
        assert!(!accepts(json!([{"format": "qcow2", "revision": 1}])));
        assert!(!accepts(json!([{"format": "qcow2", "revision": "1", "hint": ""}])));
        assert!(!accepts(json!([{"format": "cow", "revision": 1, "hint": ""}])));
    }
}

for_each_release!(
    offline_commands_give_the_recorded_answers_and_state_hashes,
    queries_give_the_recorded_answers,
    changes_give_the_recorded_answers
);
