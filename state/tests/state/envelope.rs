//! Tests that log entries carry a version and a kind, and that decoding distinguishes corrupt, newer and foreign data.

use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::encoding::envelope::EnvelopeError;
use sdm_state::encoding::envelope::VERSION;
use sdm_state::encoding::envelope::check_entry_version;
use sdm_state::encoding::envelope::decode_command;
use sdm_state::encoding::envelope::decode_entry;
use sdm_state::encoding::envelope::encode_entry;

#[test]
fn newer_version_wrong_kind_and_damage_are_distinguished() {
    let entry = Entry { stamp_ms: 5, unix_ms: 0, entropy: [1; 16], command: Command::Tick };
    let good = encode_entry(&entry);
    assert_eq!(decode_entry(&good), Ok(entry));
    let mut newer = good.clone();
    newer[2] = VERSION as u8 + 1;
    assert_eq!(decode_entry(&newer), Err(EnvelopeError::Newer { found: VERSION + 1 }));
    assert!(matches!(decode_command(&good), Err(EnvelopeError::WrongKind { .. })));
    assert!(matches!(decode_entry(&good[..good.len() - 1]), Err(EnvelopeError::Unreadable { .. })));
    assert!(matches!(decode_entry(&good[..2]), Err(EnvelopeError::TooShort { .. })));
    assert_eq!(check_entry_version(&good), Ok(()));
    assert_eq!(check_entry_version(&newer), Err(EnvelopeError::Newer { found: VERSION + 1 }));
}

/// The bytes of a good entry with one name in them exchanged for another one of the same length.
fn patched(entry: &Entry, from: &str, to: &str) -> Vec<u8> {
    assert_eq!(from.len(), to.len());
    let bytes = encode_entry(entry);
    let at = bytes.windows(from.len()).position(|part| part == from.as_bytes()).expect("it is there");
    [&bytes[..at], to.as_bytes(), &bytes[at + from.len()..]].concat()
}

#[test]
fn unknown_command_or_field_is_named() {
    let entry = |command| Entry { stamp_ms: 5, unix_ms: 0, entropy: [1; 16], command };
    let newer = patched(&entry(Command::Tick), "Tick", "Tock");
    let unknown = |what: &str| Err(EnvelopeError::Unknown { what: what.to_owned(), version: 1 });
    assert_eq!(decode_entry(&newer), unknown("Tock"));
    let begin = sdm_state::command::Begin {
        id: sdm_proto::ids::TxnId::default(),
        request_hash: [0; 32],
        not_after_ms: 0,
        looked_up_ms: 0,
        unix_ms: 0,
        initiator: String::new(),
        reason: String::new(),
        lock_wait_ms: 0,
        spec: sdm_state::tables::txn::Spec::DeleteDisk { disk: sdm_proto::ids::DiskId::default() },
        under: None,
        limit: None,
        labels: Default::default(),
        discards_saves: false,
    };
    let newer = patched(&entry(Command::Begin(begin)), "DeleteDisk", "PolishDisk");
    assert_eq!(decode_entry(&newer), unknown("PolishDisk"));
    assert!(decode_entry(&newer).is_err_and(|error| error.is_newer()));
}

#[test]
fn envelope_version_follows_required_feature_level() {
    let version = |command| encode_entry(&Entry { stamp_ms: 0, unix_ms: 0, entropy: [0; 16], command })[2];
    assert_eq!(version(Command::Tick), 1);
    assert_eq!(version(Command::RaiseFeatureLevel { level: 8 }), 8);
    assert_eq!(
        u16::from(version(Command::RaiseFeatureLevel { level: 900 })),
        VERSION,
        "an unsupported level stays readable"
    );
    assert_eq!(version(Command::ReportStateHash { member: 1, index: 1, hash: [0; 32] }), 1);
}

#[test]
fn a_log_founded_by_a_development_build_is_refused() {
    let mut entry = crate::world::World::founded().entries.remove(0);
    let Command::Found(found) = &mut entry.command else { panic!("the first entry founds the cluster") };
    found.member.feature_level_max = 6;
    let error = decode_entry(&encode_entry(&entry)).expect_err("level 6 is not supported");
    assert!(error.to_string().contains("unsupported development build") && !error.is_newer(), "{error}");
}
