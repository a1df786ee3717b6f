//! Checks that the golden scenario has every command, operation and report, and fills every table.

use crate::golden::scenario::scenario;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::State;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// Returns the serde names of an enum's variants, which may appear in an entry.
fn variants<'de, T: serde::Deserialize<'de>>() -> &'static [&'static str] {
    #[derive(Default)]
    struct Listing<'a>(Option<&'a mut &'static [&'static str]>);
    impl<'de> serde::Deserializer<'de> for Listing<'_> {
        type Error = serde::de::value::Error;
        fn deserialize_enum<V: serde::de::Visitor<'de>>(
            self,
            _name: &'static str,
            variants: &'static [&'static str],
            _visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0.expect("a place for them") = variants;
            Err(serde::de::Error::custom("listed"))
        }
        fn deserialize_any<V: serde::de::Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Self::Error> {
            Err(serde::de::Error::custom("no enum"))
        }
        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map struct identifier ignored_any
        }
    }
    let mut found: &'static [&'static str] = &[];
    assert!(T::deserialize(Listing(Some(&mut found))).is_err());
    found
}

/// The name of a value's variant.
fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(|c| c.is_alphanumeric()).collect()
}

/// The scenario checks the invariants after each entry, so the tests share one run.
static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| scenario().entries);

/// The names of the state's tables that have no row.
fn empty_tables(state: &State) -> BTreeSet<String> {
    let text = format!("{state:#?}");
    let names = text.lines().filter_map(|line| line.strip_prefix("    ")?.strip_suffix(": {},"));
    names.filter(|name| !name.starts_with(' ')).map(str::to_owned).collect()
}

/// The state as text, without its derived indexes.
fn text_of_rows(state: &State) -> String {
    let text = format!("{state:?}");
    let (rows, _) = text.rsplit_once(", index: Index").expect("the indexes are the last field");
    rows.to_owned()
}

#[test]
fn every_kind_of_event_is_listed() {
    let listed: Vec<String> = sdm_state::tables::events::Kind::ALL.iter().map(variant).collect();
    assert_eq!(listed, variants::<sdm_state::tables::events::Kind>());
}

#[test]
fn recording_covers_every_command_spec_and_report() {
    let (mut covered, mut kinds) = (BTreeSet::new(), BTreeSet::new());
    for entry in ENTRIES.iter() {
        covered.insert(variant(&entry.command));
        match &entry.command {
            Command::Begin(begin) => {
                kinds.insert(begin.spec.kind());
                covered.insert(variant(&begin.spec))
            }
            Command::ReportAttempt { report, .. } => covered.insert(variant(report)),
            _ => false,
        };
    }
    for name in [variants::<Command>(), variants::<Spec>(), variants::<Report>()].concat() {
        assert!(covered.contains(name), "{name} is in no entry of the scenario: add one at its end");
    }
    assert_eq!(kinds, Spec::KINDS.into(), "kinds that users may ask for");
}

#[test]
fn state_round_trips_through_rows_and_each_row_affects_hash() {
    let mut state = State::default();
    let mut never_filled = empty_tables(&state);
    assert!(never_filled.len() >= 12, "{never_filled:?}");
    // Check each row only once and alone: its effect on the hash does not depend on other rows.
    let mut counted = BTreeSet::new();
    for (at, entry) in ENTRIES.iter().enumerate() {
        state.apply(at as u64 + 1, entry);
        let rows: Vec<Vec<u8>> = state.to_rows().collect();
        let back = State::from_rows(rows.iter().cloned()).expect("rows decode");
        assert_eq!(text_of_rows(&back), text_of_rows(&state), "after {entry}");
        let meta = &rows[0];
        let empty = State::from_rows([meta.clone()].into_iter()).expect("rows decode").hash();
        for (at, row) in rows.iter().enumerate().skip(1).filter(|(_, row)| counted.insert((*row).clone())) {
            let alone = State::from_rows([meta.clone(), row.clone()].into_iter()).expect("rows decode");
            let is_event = alone.events.len() == 1;
            assert_eq!(alone.hash() == empty, is_event, "row {at} after {entry}");
            never_filled = &never_filled & &empty_tables(&alone);
        }
    }
    assert!(never_filled.is_empty(), "{never_filled:?} stay empty in the scenario: add what fills them");
}
