//! Encodes and decodes `dom_md/metadata`, vdsm's domain file: sorted `KEY=VALUE` lines and a checksum.

use std::collections::BTreeMap;

use sha1::Digest;
use sha1::Sha1;
use uuid::Uuid;

use super::location::LOCAL;
use super::location::Location;

/// vdsm's limit for a domain's description.
const DESCRIPTION_BYTES_MAX: usize = 50;

/// The version of the domains that sdm creates.
pub(crate) const VERSION: u32 = 5;

/// The block size and alignment of domains before version 5, which do not state them.
pub(crate) const DEFAULT_BLOCK_BYTES: u32 = 512;
pub(crate) const DEFAULT_ALIGNMENT_BYTES: u64 = 1 << 20;

const CHECKSUM: &str = "_SHA_CKSUM";

/// How text beyond ASCII enters the checksum. sdm reads both forms, and they are equal for ASCII.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checksum {
    /// As decimal XML references, such as `&#252;`.
    Ovirt,
    /// As UTF-8. Workers of the first release read only this form.
    FirstRelease,
}

impl Checksum {
    pub(crate) fn of(ovirt_checksum: bool) -> Self {
        if ovirt_checksum { Self::Ovirt } else { Self::FirstRelease }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainMetadata {
    /// SDUUID.
    pub domain: Uuid,
    /// POOL_UUID; oVirt leaves it empty for a domain without a pool.
    pub pool: Option<Uuid>,
    pub description: String,
    pub location: Location,
    /// VERSION.
    pub version: u32,
    /// BLOCK_SIZE: vdsm refuses a domain on which it finds another one.
    pub block_bytes: u32,
    /// ALIGNMENT: the size of a lease area.
    pub alignment_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidMetadata(String);

impl DomainMetadata {
    pub fn encode(&self, form: Checksum) -> String {
        let pool = self.pool.map(|pool| pool.to_string()).unwrap_or_default();
        let description = one_line(&self.description, DESCRIPTION_BYTES_MAX);
        // Lease times are oVirt's defaults. vdsm requires the keys even for a domain without leases.
        let keys = BTreeMap::from([
            ("ALIGNMENT", self.alignment_bytes.to_string()),
            ("BLOCK_SIZE", self.block_bytes.to_string()),
            ("CLASS", "Data".to_owned()),
            ("DESCRIPTION", description),
            ("IOOPTIMEOUTSEC", "10".to_owned()),
            ("LEASERETRIES", "3".to_owned()),
            ("LEASETIMESEC", "60".to_owned()),
            ("LOCKPOLICY", String::new()),
            ("LOCKRENEWALINTERVALSEC", "5".to_owned()),
            ("POOL_UUID", pool),
            ("REMOTE_PATH", one_line(&self.location.remote_path, usize::MAX)),
            ("ROLE", "Regular".to_owned()),
            ("SDUUID", self.domain.to_string()),
            ("TYPE", self.location.storage_type.clone()),
            ("VERSION", self.version.to_string()),
        ]);
        with_checksum(&keys, form)
    }

    /// Reads the file's text, ours or vdsm's.
    ///
    /// # Errors
    /// When the checksum is wrong (a missing one is trusted, as vdsm does) or an id is missing.
    pub fn decode(text: &str) -> Result<Self, InvalidMetadata> {
        let mut keys = keys_of(text);
        if let Some(stated) = keys.remove(CHECKSUM) {
            let found = checksum(&keys, Checksum::Ovirt);
            if stated != found && stated != checksum(&keys, Checksum::FirstRelease) {
                return Err(InvalidMetadata(format!("the checksum is {found}, but the file records {stated}")));
            }
        }
        let value = |key| keys.get(key).map_or("", String::as_str);
        let id = |key| Uuid::parse_str(value(key)).ok();
        Ok(Self {
            domain: id("SDUUID").ok_or_else(|| InvalidMetadata("SDUUID is missing or not a UUID".to_owned()))?,
            pool: id("POOL_UUID"),
            description: value("DESCRIPTION").to_owned(),
            location: Location {
                storage_type: keys.get("TYPE").map_or(LOCAL, String::as_str).to_owned(),
                remote_path: value("REMOTE_PATH").to_owned(),
            },
            version: value("VERSION").parse().unwrap_or(VERSION),
            block_bytes: value("BLOCK_SIZE").parse().unwrap_or(DEFAULT_BLOCK_BYTES),
            alignment_bytes: value("ALIGNMENT").parse().unwrap_or(DEFAULT_ALIGNMENT_BYTES),
        })
    }
}

/// Returns the text with some keys changed. All other keys are kept, including those of other programs.
pub(crate) fn edited(text: &str, changes: &[(&str, String)], form: Checksum) -> Result<String, InvalidMetadata> {
    DomainMetadata::decode(text)?;
    let mut keys = keys_of(text);
    keys.remove(CHECKSUM);
    for (key, value) in changes {
        keys.insert(key, one_line(value, if *key == "DESCRIPTION" { DESCRIPTION_BYTES_MAX } else { usize::MAX }));
    }
    Ok(with_checksum(&keys, form))
}

pub(crate) fn without(text: &str, removed: &[String], form: Checksum) -> String {
    let mut keys = keys_of(text);
    keys.retain(|key, _| *key != CHECKSUM && removed.iter().all(|other| other != key));
    with_checksum(&keys, form)
}

pub(crate) fn value(text: &str, key: &str) -> String {
    keys_of(text).remove(key).unwrap_or_default()
}

/// The last line of a key counts.
fn keys_of(text: &str) -> BTreeMap<&str, String> {
    let pairs = text.lines().filter_map(|line| line.trim_end_matches('\r').split_once('='));
    pairs.map(|(key, value)| (key, value.to_owned())).collect()
}

fn with_checksum(keys: &BTreeMap<&str, String>, form: Checksum) -> String {
    let lines: String = keys.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
    format!("{lines}{CHECKSUM}={}\n", checksum(keys, form))
}

/// The order is that of the keys, not of the lines: `PV1=` comes before `PV10=`.
fn checksum(keys: &BTreeMap<&str, String>, form: Checksum) -> String {
    let mut text: String = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if form == Checksum::Ovirt && !text.is_ascii() {
        text =
            text.chars().map(|c| if c.is_ascii() { c.to_string() } else { format!("&#{};", u32::from(c)) }).collect();
    }
    sdm_proto::human::hex(&Sha1::digest(text))
}

/// Replaces control characters with spaces, and truncates at a character boundary.
fn one_line(text: &str, bytes_max: usize) -> String {
    let mut line = String::new();
    for character in text.chars().map(|c| if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') { ' ' } else { c })
    {
        if line.len() + character.len_utf8() > bytes_max {
            break;
        }
        line.push(character);
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(description: &str) -> DomainMetadata {
        DomainMetadata {
            domain: Uuid::from_u128(1),
            pool: Some(Uuid::from_u128(2)),
            description: description.to_owned(),
            location: Location { storage_type: LOCAL.to_owned(), remote_path: "/mnt/a".to_owned() },
            version: VERSION,
            block_bytes: 4096,
            alignment_bytes: DEFAULT_ALIGNMENT_BYTES,
        }
    }

    #[test]
    fn metadata_round_trips_with_vdsm_checksum() {
        let text = metadata("fast").encode(Checksum::Ovirt);
        assert_eq!(DomainMetadata::decode(&text), Ok(metadata("fast")));
        assert_eq!(text.lines().last().map(|line| line.len()), Some("_SHA_CKSUM=".len() + 40));
    }

    #[test]
    fn the_checksum_is_over_the_sorted_lines_without_newlines() {
        // sha1("A=1B=2")
        assert_eq!(
            checksum(&keys_of("B=2\nA=1"), Checksum::Ovirt),
            "427b9406ba3a6c76b80bb671a9e40b8326143378".to_owned()
        );
    }

    #[test]
    fn both_checksums_of_text_beyond_ascii_are_read() {
        let ovirt = checksum(&keys_of("A=\u{fc}\u{1F600}"), Checksum::Ovirt);
        assert_eq!(ovirt, checksum(&keys_of("A=&#252;&#128512;"), Checksum::FirstRelease));
        let texts = [Checksum::Ovirt, Checksum::FirstRelease].map(|form| metadata("Müller").encode(form));
        assert_ne!(texts[0], texts[1]);
        for text in &texts {
            assert_eq!(DomainMetadata::decode(text), Ok(metadata("Müller")));
            assert_eq!(edited(text, &[], Checksum::Ovirt).as_ref(), Ok(&texts[0]));
        }
    }

    #[test]
    fn edit_preserves_other_keys() {
        let text = metadata("fast").encode(Checksum::Ovirt).replace("ROLE=Regular", "ROLE=Master\nX_OF_VDSM=1");
        let text = text.lines().filter(|line| !line.starts_with(CHECKSUM)).collect::<Vec<_>>().join("\n");
        let changed =
            edited(&text, &[("DESCRIPTION", "slow\nROLE=x".repeat(9)), ("POOL_UUID", String::new())], Checksum::Ovirt);
        let changed = changed.expect("it reads");
        let read = DomainMetadata::decode(&changed).expect("its checksum is right");
        assert_eq!((read.pool, read.description.len()), (None, 50));
        assert!(changed.contains("X_OF_VDSM=1\n") && changed.contains("\nROLE=Master\n"), "{changed}");
        assert!(edited("nothing", &[], Checksum::Ovirt).is_err());
    }

    #[test]
    fn changed_byte_is_detected() {
        let text = metadata("fast").encode(Checksum::Ovirt).replace("TYPE=LOCALFS", "TYPE=NFS");
        assert!(DomainMetadata::decode(&text).is_err());
    }

    #[test]
    fn a_description_cannot_inject_a_key() {
        let text = metadata("x\nSDUUID=00000000-0000-0000-0000-00000000dead").encode(Checksum::Ovirt);
        assert_eq!(text.lines().filter(|line| line.starts_with("SDUUID=")).count(), 1);
        assert_eq!(DomainMetadata::decode(&text).map(|found| found.domain), Ok(Uuid::from_u128(1)));
    }
}
