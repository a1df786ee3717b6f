//! A state machine entry together with its encoded bytes. The leader encodes an entry once, and the same bytes go to
//! every member's log. Clones are cheap.

use sdm_state::Entry;
use sdm_state::encoding::envelope;
use sdm_state::encoding::envelope::EnvelopeError;
use serde::Deserialize;
use serde::Deserializer;
use serde::Serialize;
use serde::Serializer;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

struct Shared {
    entry: Entry,
    bytes: Vec<u8>,
}

/// An entry of the state machine and its envelope.
#[derive(Clone)]
pub struct EncodedEntry(Arc<Shared>);

impl EncodedEntry {
    /// Encodes an entry.
    #[must_use]
    pub fn new(entry: Entry) -> Self {
        let bytes = envelope::encode_entry(&entry);
        Self(Arc::new(Shared { entry, bytes }))
    }

    /// Decodes an entry and keeps the original bytes, including fields that this build does not know.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let entry = envelope::decode_entry(bytes)?;
        Ok(Self(Arc::new(Shared { entry, bytes: bytes.to_vec() })))
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl From<Entry> for EncodedEntry {
    fn from(entry: Entry) -> Self {
        Self::new(entry)
    }
}

impl Deref for EncodedEntry {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        &self.0.entry
    }
}

impl PartialEq for EncodedEntry {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl fmt::Display for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&**self, f)
    }
}

/// Serializes only the entry, for offline inspection.
impl Serialize for EncodedEntry {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Entry::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for EncodedEntry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Entry::deserialize(from).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_state::Command;

    #[test]
    fn entry_from_another_member_is_forwarded_unchanged() {
        let entry = Entry { stamp_ms: 5, unix_ms: 0, entropy: [1; 16], command: Command::Tick };
        let own = EncodedEntry::new(entry.clone());
        assert_eq!(own.bytes(), envelope::encode_entry(&entry));
        // A field that this build does not know: it is dropped from what is applied, not from what is stored.
        let mut newer = own.bytes().to_vec();
        let fields = newer.get_mut(3).expect("the map's length follows the envelope's front");
        *fields += 1;
        newer.extend_from_slice(&[0xa1, b'z', 7]);
        let read = EncodedEntry::decode(&newer).expect("readable");
        assert_eq!((*read).clone(), entry);
        assert_eq!(read.bytes(), newer);
    }
}
