//! Fencing tokens, and the names on storage that are derived from them. Tokens only increase, so neither a token nor a
//! derived name is reused, unless the log is rolled back. A placement's mark therefore also names its transaction.

use crate::ids::ClusterId;
use crate::ids::DomainId;
use crate::ids::PlacementId;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

/// The number that orders grants and assignments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token {
    /// Rises with every restore from a backup.
    pub epoch: u64,
    /// Log index of the entry that gave it.
    pub index: u64,
    /// Orders the tokens of one entry.
    pub ordinal: u32,
}

impl Token {
    fn bytes(self) -> [u8; 20] {
        let mut bytes = [0; 20];
        bytes[..8].copy_from_slice(&self.epoch.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.index.to_be_bytes());
        bytes[16..].copy_from_slice(&self.ordinal.to_be_bytes());
        bytes
    }

    /// The name of a directory while the attempt with this token builds it. The leading dot hides it from oVirt. Eight
    /// digits of the cluster id keep two clusters restored from one backup from using the same name.
    #[must_use]
    pub fn temporary_name(self, cluster: ClusterId) -> String {
        temporary_name(self, cluster.uuid())
    }

    /// The token from which this cluster has derived a temporary name.
    #[must_use]
    pub fn of_temporary_name(cluster: ClusterId, name: &str) -> Option<Self> {
        let (token, _cluster) = name.strip_prefix(".sdm-")?.rsplit_once('-')?;
        let token: Self = token.parse().ok()?;
        (token.temporary_name(cluster) == name).then_some(token)
    }

    /// The placement that an attempt with this token publishes.
    #[must_use]
    pub fn placement(self, cluster: ClusterId) -> PlacementId {
        PlacementId::derive("placement", &[cluster.uuid().as_bytes(), &self.bytes()])
    }

    /// The token of a directory that oVirt created and an attach adopted. Its name cannot derive from a token, so the
    /// token derives from the name. No cluster issues tokens in epoch 0.
    #[must_use]
    pub fn adopted(placement: PlacementId) -> Self {
        let (index, ordinal) = PlacementId::derive("adopted", &[placement.bytes()]).uuid().as_u64_pair();
        Self { epoch: 0, index, ordinal: ordinal as u32 }
    }

    /// Whether this token belongs to the placement: an attempt of `cluster` created it, or an attach adopted it.
    #[must_use]
    pub fn matches(self, cluster: ClusterId, placement: PlacementId) -> bool {
        self.placement(cluster) == placement || self == Self::adopted(placement)
    }

    /// The domain that an attempt with this token makes.
    #[must_use]
    pub fn domain(self, cluster: ClusterId) -> DomainId {
        DomainId::derive("domain", &[cluster.uuid().as_bytes(), &self.bytes()])
    }

    /// A transfer secret for this token. It cannot be guessed without the log entry's entropy.
    #[must_use]
    pub fn ticket(self, entropy: &[u8; 16], purpose: &str) -> Vec<u8> {
        let mut hasher = blake3::Hasher::new_derive_key("sdm 2026 transfer tickets");
        hasher.update(entropy);
        hasher.update(&self.bytes());
        hasher.update(purpose.as_bytes());
        hasher.finalize().as_bytes()[..16].to_vec()
    }
}

/// [`Token::temporary_name`] of a token in any form.
pub(crate) fn temporary_name(token: impl fmt::Display, cluster: Uuid) -> String {
    format!(".sdm-{token}-{}", &cluster.simple().to_string()[..8])
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.epoch, self.index, self.ordinal)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a token (epoch-index-ordinal)")]
pub struct NotAToken {
    text: String,
}

impl FromStr for Token {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let wrong = || NotAToken { text: text.chars().take(64).collect() };
        let mut parts = text.split('-');
        let mut next = || parts.next().filter(|part| part.bytes().all(|b| b.is_ascii_digit()));
        let token = match (next(), next(), next()) {
            (Some(epoch), Some(index), Some(ordinal)) => Self {
                epoch: epoch.parse().map_err(|_| wrong())?,
                index: index.parse().map_err(|_| wrong())?,
                ordinal: ordinal.parse().map_err(|_| wrong())?,
            },
            _ => return Err(wrong()),
        };
        if parts.next().is_some() {
            return Err(wrong());
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_ordered_by_epoch_then_index_then_ordinal() {
        let token = |epoch, index, ordinal| Token { epoch, index, ordinal };
        assert!(token(1, 9, 9) < token(2, 1, 0));
        assert!(token(1, 2, 0) < token(1, 2, 1));
        assert!(token(1, 2, 7) < token(1, 3, 0));
    }

    #[test]
    fn token_text_round_trips_and_invalid_text_is_rejected() {
        let token = Token { epoch: 1, index: 4711, ordinal: 2 };
        assert_eq!(token.to_string(), "1-4711-2");
        assert_eq!("1-4711-2".parse(), Ok(token));
        for text in ["", "1-2", "1-2-3-4", "1--2", "-1-2-3", "1-2-x", "1-2-+3", "1-99999999999999999999999-3"] {
            assert!(text.parse::<Token>().is_err(), "{text:?}");
        }
    }
}
