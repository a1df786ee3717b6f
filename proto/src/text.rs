//! Display text: sentences that sdm stores and shows, but never uses for a decision, and the quoting of values
//! within them.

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

/// Characters of a bad value that a message repeats: enough to recognize a name, an id or a number.
const QUOTED_CHARS_MAX: usize = 64;

/// Longest message that is shown whole. It has room for the longest path, and fits in a gRPC trailer.
const MESSAGE_BYTES_MAX: usize = 2048;

/// Quotes a value for a message. Escapes it, and cuts it if it is long.
#[must_use]
pub fn quoted(value: &str) -> String {
    let start: String = value.chars().take(QUOTED_CHARS_MAX).collect();
    if start.len() == value.len() { format!("{value:?}") } else { format!("{start:?}... ({} bytes)", value.len()) }
}

/// Leaves out the middle of a message that repeats a huge value. The cause is at its start or at its end.
#[must_use]
pub fn abridged(message: &str) -> String {
    const KEPT_BYTES: usize = 200;
    if message.len() <= MESSAGE_BYTES_MAX {
        return message.to_owned();
    }
    let (start, rest) = message.split_at(message.floor_char_boundary(KEPT_BYTES));
    let (middle, end) = rest.split_at(rest.floor_char_boundary(rest.len() - KEPT_BYTES));
    format!("{start}... ({} bytes omitted) ...{end}", middle.len())
}

/// Quotes an argument of a suggested command for a POSIX shell, if that is needed.
#[must_use]
pub fn shell_word(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "_-./:@+,=%".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_cut_between_characters() {
        let long = "€".repeat(40_000);
        assert_eq!(quoted(&long), format!("\"{}\"... (120000 bytes)", "€".repeat(64)));
        let message = abridged(&format!("disk {long} does not exist"));
        assert!(message.len() < 500 && message.starts_with("disk €") && message.ends_with("€ does not exist"));
    }
}
