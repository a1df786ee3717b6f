//! Checks that the golden scenario has every command, operation and report, and fills every table.

use crate::golden::scenario::scenario;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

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

/// The state's tables by name, each as text.
fn tables(state: &State) -> BTreeMap<String, String> {
    let names = format!("{:#?}", State::default());
    let tables = names.lines().filter_map(|line| line.strip_prefix("    ")?.strip_suffix(": {},"));
    let tables: Vec<String> = tables.filter(|name| !name.starts_with(' ')).map(str::to_owned).collect();
    assert!(tables.len() >= 12, "{tables:?}");
    let text = format!("{state:#?}");
    let mut found = BTreeMap::new();
    let mut current = String::new();
    for line in text.lines() {
        if let Some((name, _)) =
            line.strip_prefix("    ").filter(|l| !l.starts_with(' ')).and_then(|l| l.split_once(':'))
        {
            name.clone_into(&mut current);
        }
        if tables.contains(&current) {
            let table: &mut String = found.entry(current.clone()).or_default();
            table.push_str(line);
        }
    }
    found
}

#[test]
fn every_kind_of_event_is_listed() {
    let listed: Vec<String> = sdm_state::tables::events::Kind::ALL.iter().map(variant).collect();
    assert_eq!(listed, variants::<sdm_state::tables::events::Kind>());
}

#[test]
fn recording_covers_every_command_spec_and_report() {
    let entries = scenario().entries;
    let (mut covered, mut kinds) = (BTreeSet::new(), BTreeSet::new());
    for entry in &entries {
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
    let entries = scenario().entries;
    let mut state = State::default();
    let mut seen = BTreeSet::new();
    // Check each row only once and alone: its effect on the hash does not depend on other rows.
    let mut counted = BTreeSet::new();
    for (at, entry) in entries.iter().enumerate() {
        state.apply(at as u64 + 1, entry);
        let whole = tables(&state);
        let rows: Vec<Vec<u8>> = state.to_rows().collect();
        let back = State::from_rows(rows.iter().cloned()).expect("rows decode");
        assert_eq!(tables(&back), whole, "after {entry}");
        seen.extend(whole.into_iter().filter(|(_, text)| !text.ends_with("{},")).map(|(name, _)| name));
        let meta = &rows[0];
        let empty = State::from_rows([meta.clone()].into_iter()).expect("rows decode").hash();
        for (at, row) in rows.iter().enumerate().skip(1).filter(|(_, row)| counted.insert((*row).clone())) {
            let alone = State::from_rows([meta.clone(), row.clone()].into_iter()).expect("rows decode");
            let is_event = alone.events.len() == 1;
            assert_eq!(alone.hash() == empty, is_event, "row {at} after {entry}");
        }
    }
    let all: BTreeSet<String> = tables(&State::default()).into_keys().collect();
    assert_eq!(seen, all, "a table stays empty in the scenario: add what fills it");
}
