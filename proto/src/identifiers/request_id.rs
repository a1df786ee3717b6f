//! Request ids that embed the cluster clock. Any UUID is a valid request id. One that the cluster issues is a version 8
//! UUID whose first 48 bits are milliseconds, so a late retry can be refused after its result was forgotten.

use crate::ids::TxnId;
use uuid::Uuid;

/// Makes an id that carries this clock.
#[must_use]
pub fn issue(clock_ms: u64, entropy: [u8; 16]) -> TxnId {
    let mut bytes = entropy;
    bytes[..6].copy_from_slice(&clock_ms.to_be_bytes()[2..]);
    TxnId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// The clock that an issued id carries, in milliseconds; None for any other UUID.
#[must_use]
pub fn issued_at_ms(id: TxnId) -> Option<u64> {
    let uuid: Uuid = id.uuid();
    if uuid.get_version_num() != 8 {
        return None;
    }
    let mut clock = [0; 8];
    clock[2..].copy_from_slice(&uuid.as_bytes()[..6]);
    Some(u64::from_be_bytes(clock))
}

/// The start of a UUID in lower case, if `text` has at least the eight digits that the status page shows.
#[must_use]
pub fn id_prefix(text: &str) -> Option<String> {
    let prefix = text.strip_suffix('…').unwrap_or(text);
    if prefix.len() < 8 {
        return None;
    }
    let rest = "00000000-0000-0000-0000-000000000000".get(prefix.len()..)?;
    Uuid::try_parse(&format!("{prefix}{rest}")).is_ok().then(|| prefix.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_issued_id_carries_a_clock() {
        assert_eq!(issued_at_ms(issue(1_234_567, [7; 16])), Some(1_234_567));
        assert_ne!(issue(1, [7; 16]), issue(1, [8; 16]));
        assert_eq!(issued_at_ms(TxnId::from_uuid(uuid::Builder::from_random_bytes([9; 16]).into_uuid())), None);
    }
}
