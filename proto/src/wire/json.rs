//! The parts of a message's JSON form that differ from its fields. `build/json.rs` assigns these functions to fields.
//!
//! This is the JSON of `sdm -o json`, not protobuf's: keys are snake_case, 64-bit values are numbers, bytes are hex, and
//! absent values are null.

use crate::human;
use crate::wire::v1;
use serde::Serialize;
use serde::Serializer;
use serde::ser::SerializeMap;
use std::collections::BTreeMap;
use std::collections::HashMap;

/// The API writes an absent value as an empty string or 0.
pub fn or_null<T: Default + PartialEq + Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    (*value != T::default()).then_some(value).serialize(to)
}

pub fn or_default<T: Default + Serialize, S: Serializer>(message: &Option<T>, to: S) -> Result<S::Ok, S::Error> {
    message.as_ref().unwrap_or(&T::default()).serialize(to)
}

pub fn token_or_empty<S: Serializer>(token: &Option<v1::Token>, to: S) -> Result<S::Ok, S::Error> {
    token.map(|token| token.to_string()).unwrap_or_default().serialize(to)
}

pub fn sorted<S: Serializer>(labels: &HashMap<String, String>, to: S) -> Result<S::Ok, S::Error> {
    BTreeMap::from_iter(labels).serialize(to)
}

pub fn count<T, S: Serializer>(items: &[T], to: S) -> Result<S::Ok, S::Error> {
    items.len().serialize(to)
}

pub fn octal<S: Serializer>(mode: &u32, to: S) -> Result<S::Ok, S::Error> {
    format!("{mode:04o}").serialize(to)
}

pub fn hex<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    human::hex(bytes).serialize(to)
}

pub fn access<S: Serializer>(number: &i32, to: S) -> Result<S::Ok, S::Error> {
    v1::AttachmentAccess::try_from(*number).unwrap_or_default().name().serialize(to)
}

pub fn check_status<S: Serializer>(number: &i32, to: S) -> Result<S::Ok, S::Error> {
    v1::volume_check::Status::try_from(*number).unwrap_or_default().name().serialize(to)
}

pub fn legality_and_volumes<S: Serializer>(volumes: &[v1::Volume], to: S) -> Result<S::Ok, S::Error> {
    entries(("legal", volumes.iter().all(|volume| volume.legal)), ("volumes", volumes), to)
}

pub fn count_and_bytes<S: Serializer>(sum: &Option<v1::GarbageSum>, to: S) -> Result<S::Ok, S::Error> {
    let (count, bytes) = sum.as_ref().map_or((0, 0), |sum| (sum.count, sum.bytes));
    entries(("count", count), ("bytes", bytes), to)
}

pub fn creation_time<S: Serializer>(unix_ms: &u64, to: S) -> Result<S::Ok, S::Error> {
    entries(("created_unix_ms", unix_ms), ("created_at", human::known_utc_text(*unix_ms)), to)
}

pub fn start_time<S: Serializer>(unix_ms: &u64, to: S) -> Result<S::Ok, S::Error> {
    entries(("began_unix_ms", unix_ms), ("began_at", human::known_utc_text(*unix_ms)), to)
}

pub fn event_time<S: Serializer>(unix_ms: &u64, to: S) -> Result<S::Ok, S::Error> {
    entries(("unix_ms", unix_ms), ("at", human::known_utc_text(*unix_ms)), to)
}

fn entries<S: Serializer>(
    first: (&str, impl Serialize),
    second: (&str, impl Serialize),
    to: S,
) -> Result<S::Ok, S::Error> {
    let mut map = to.serialize_map(Some(2))?;
    map.serialize_entry(first.0, &first.1)?;
    map.serialize_entry(second.0, &second.1)?;
    map.end()
}

impl Serialize for v1::Token {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl Serialize for v1::Snapshot {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        // This calls the derived, inherent function.
        Self::serialize(&Self { volume_id: self.volume().to_owned(), ..self.clone() }, to)
    }
}
