//! Display text: sentences that sdm stores and shows, but never uses for a decision.

use serde::Deserialize;
use serde::Serialize;
use serde::Serializer;
use std::cell::Cell;
use std::fmt;

/// A sentence for people. Members of different releases may word the same row differently, so the state hash skips
/// text, all texts compare as equal, and the state crate's lints forbid [`Text::as_str`].
#[derive(Clone, Default, Deserialize)]
#[serde(transparent)]
pub struct Text(String);

thread_local! {
    static IS_OMITTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `encode` with every [`Text`] serialized as an empty string. Serde has no way to pass such an option down.
pub fn without_text<T>(encode: impl FnOnce() -> T) -> T {
    let outer = IS_OMITTED.replace(true);
    let encoded = encode();
    IS_OMITTED.set(outer);
    encoded
}

/// Serializes a list that is only displayed: as an empty list within [`without_text`].
pub(crate) fn serialize_list<T: Serialize, S: Serializer>(list: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    if IS_OMITTED.get() { &[] } else { list }.serialize(serializer)
}

impl Text {
    /// The text, for output and tests.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether there is nothing to show.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl PartialEq for Text {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Text {}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(if IS_OMITTED.get() { "" } else { &self.0 })
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<String> for Text {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl From<Text> for String {
    fn from(text: Text) -> Self {
        text.0
    }
}
