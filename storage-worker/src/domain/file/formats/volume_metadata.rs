//! Encodes and decodes `<volume>.meta`, vdsm's volume file. sdm derives it from the catalog.
//!
//! It has sorted keys and `EOF`, in at most 512 bytes so that vdsm can write it atomically.

use std::collections::BTreeMap;
use std::fmt::Write;

use uuid::Uuid;

use crate::domain::VolumeChange;
use sdm_host_io::order::FoundMetadata;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;

/// vdsm's limit for the whole file.
const RECORD_BYTES_MAX: usize = 512;
/// vdsm's limit for DESCRIPTION.
const DESCRIPTION_BYTES_MAX: usize = 210;

/// The room for unknown keys. The other keys then still fit with their longest values.
const OTHER_KEYS_BYTES_MAX: usize = 128;

const KNOWN_KEYS: [&str; 15] = [
    "CAP",
    "CTIME",
    "DESCRIPTION",
    "DISKTYPE",
    "DOMAIN",
    "FORMAT",
    "GEN",
    "IMAGE",
    "LEGALITY",
    "MTIME",
    "PUUID",
    "SEQ",
    "SIZE",
    "TYPE",
    "VOLTYPE",
];

/// The DISKTYPE of a guest's disk.
pub(crate) const DATA_DISK: &str = "DATA";

/// The unit of SIZE.
const SECTOR_BYTES: u64 = 512;

/// LEGALITY: whether the volume may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Legality {
    Legal,
    /// The volume is in the trash, or a merge left it behind.
    Illegal,
}

/// The content of a `.meta` file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeMetadata {
    /// CAP: what a guest sees, in bytes.
    pub virtual_bytes: u64,
    /// CTIME: seconds since 1970.
    pub created_at_s: u64,
    /// The disk's name; DESCRIPTION holds it as JSON.
    pub disk_name: String,
    /// The disk's description. DESCRIPTION holds as much as fits after the name.
    pub disk_description: String,
    pub domain: Uuid,
    pub format: VolumeFormat,
    /// GEN: vdsm's operation counter, 0..999.
    pub generation: u16,
    /// IMAGE: the directory's name.
    pub image: Uuid,
    pub legality: Legality,
    /// PUUID.
    pub parent: Option<Uuid>,
    /// TYPE is PREALLOCATED.
    pub preallocated: bool,
    /// SEQ, or 0 if the file has none.
    pub sequence: u32,
    /// VOLTYPE.
    pub role: VolumeRole,
    /// DISKTYPE: what oVirt uses the disk for, such as DATA or ISOF.
    pub disk_type: String,
    /// SIZE and MTIME are written beside CAP, because older versions of vdsm require them in a domain of version 4.
    pub states_sectors: bool,
    /// The keys that sdm does not know. A rewrite keeps them.
    pub other_keys: BTreeMap<String, String>,
}

/// The key of [`VolumeChange::CommitOf`]. vdsm ignores it, and earlier releases keep it.
const COMMIT_KEY: &str = "SDM_COMMIT";

/// GEN wraps after this.
const GENERATION_MAX: u16 = 999;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidVolumeMetadata {
    /// Longer than vdsm reads.
    #[error("the file has {0} bytes, more than {RECORD_BYTES_MAX}")]
    TooLong(usize),
    #[error("the file does not end with EOF")]
    NoEnd,
    /// A key is missing or has an invalid value.
    #[error("{0} is missing or has an invalid value")]
    Key(&'static str),
    /// Old versions of vdsm did this when they deleted a volume.
    #[error("oVirt cleared the file")]
    Cleared,
}

impl From<VolumeMetadata> for FoundMetadata {
    fn from(metadata: VolumeMetadata) -> Self {
        Self {
            layer_name: None,
            committed: metadata.committed(),
            format: metadata.format,
            virtual_bytes: metadata.virtual_bytes,
            parent: metadata.parent,
            sequence: metadata.sequence,
            role: metadata.role,
            illegal: metadata.legality == Legality::Illegal,
            preallocated: metadata.preallocated,
            disk_name: metadata.disk_name,
            disk_description: metadata.disk_description,
        }
    }
}

impl VolumeMetadata {
    /// The `.meta` of a volume, without the name and description of its disk. `known` is its existing one, which has the
    /// values that the catalog does not record.
    pub(crate) fn new(domain: Uuid, placement: Uuid, spec: &VolumeSpec, known: Option<&Self>) -> Self {
        Self {
            virtual_bytes: spec.virtual_bytes.or(known.map(|known| known.virtual_bytes)).unwrap_or(0),
            created_at_s: known.map_or(0, |known| known.created_at_s),
            disk_name: String::new(),
            disk_description: String::new(),
            domain,
            format: spec.format,
            generation: known.map_or(0, |known| known.generation),
            image: placement,
            legality: if spec.illegal { Legality::Illegal } else { Legality::Legal },
            parent: spec.parent,
            preallocated: spec.preallocated,
            sequence: spec.sequence,
            role: spec.role,
            disk_type: known.map_or(DATA_DISK, |known| &known.disk_type).to_owned(),
            states_sectors: false,
            other_keys: known.map(|known| known.other_keys.clone()).unwrap_or_default(),
        }
    }

    pub fn encode(&self) -> String {
        let fixed = self.record("");
        let room = RECORD_BYTES_MAX.saturating_sub(fixed.len()).min(DESCRIPTION_BYTES_MAX);
        self.record(&description(&self.disk_name, &self.disk_description, room))
    }

    /// The volume that was last committed into this one, wholly or partly.
    pub(crate) fn committed(&self) -> Option<Uuid> {
        self.other_keys.get(COMMIT_KEY)?.parse().ok()
    }

    /// Returns whether the metadata has changed.
    pub(crate) fn apply(&mut self, change: VolumeChange) -> bool {
        match change {
            VolumeChange::Grown(bytes) if self.virtual_bytes < bytes => {
                self.virtual_bytes = bytes;
                self.count_operation();
                true
            }
            VolumeChange::CommitOf(upper) if self.committed() != Some(upper) => {
                self.other_keys.insert(COMMIT_KEY.to_owned(), upper.to_string());
                // The keys of other programs may leave no room.
                Self::decode(&self.encode()).is_ok_and(|stored| stored.other_keys == self.other_keys)
            }
            VolumeChange::Grown(_) | VolumeChange::CommitOf(_) => false,
        }
    }

    /// Counts one more finished data operation, as vdsm does.
    pub fn count_operation(&mut self) {
        self.generation = if self.generation >= GENERATION_MAX { 0 } else { self.generation + 1 };
    }

    fn record(&self, description: &str) -> String {
        let format = match self.format {
            VolumeFormat::Raw => "RAW",
            VolumeFormat::Qcow2 => "COW",
        };
        let legality = match self.legality {
            Legality::Legal => "LEGAL",
            Legality::Illegal => "ILLEGAL",
        };
        let allocation = if self.preallocated { "PREALLOCATED" } else { "SPARSE" };
        let role = match self.role {
            VolumeRole::Leaf => "LEAF",
            VolumeRole::Internal => "INTERNAL",
            VolumeRole::Shared => "SHARED",
        };
        let mut keys = BTreeMap::from([
            ("CAP", self.virtual_bytes.to_string()),
            ("CTIME", self.created_at_s.to_string()),
            ("DESCRIPTION", description.to_owned()),
            ("DISKTYPE", self.disk_type.clone()),
            ("DOMAIN", self.domain.to_string()),
            ("FORMAT", format.to_owned()),
            ("GEN", self.generation.to_string()),
            ("IMAGE", self.image.to_string()),
            ("LEGALITY", legality.to_owned()),
            ("PUUID", self.parent.unwrap_or(Uuid::nil()).to_string()),
            ("SEQ", self.sequence.to_string()),
            ("TYPE", allocation.to_owned()),
            ("VOLTYPE", role.to_owned()),
        ]);
        if self.states_sectors {
            keys.extend([("SIZE", (self.virtual_bytes / SECTOR_BYTES).to_string()), ("MTIME", "0".to_owned())]);
        }
        keys.extend(self.other_keys.iter().map(|(key, value)| (key.as_str(), value.clone())));
        keys.iter().map(|(key, value)| format!("{key}={value}\n")).collect::<String>() + "EOF\n"
    }

    /// Parses a file written by sdm or vdsm.
    pub fn decode(text: &str) -> Result<Self, InvalidVolumeMetadata> {
        if text.len() > RECORD_BYTES_MAX {
            return Err(InvalidVolumeMetadata::TooLong(text.len()));
        }
        let (body, _) = text.split_once("\nEOF").ok_or(InvalidVolumeMetadata::NoEnd)?;
        let pairs = body.split('\n').filter_map(|line| line.split_once('='));
        let keys: BTreeMap<&str, &str> = pairs.map(|(key, value)| (key.trim(), value.trim())).collect();
        if keys.contains_key("NONE") {
            return Err(InvalidVolumeMetadata::Cleared);
        }
        let value = |key: &'static str| keys.get(key).copied().ok_or(InvalidVolumeMetadata::Key(key));
        let (disk_name, disk_description) = parse_description(value("DESCRIPTION")?);
        Ok(Self {
            // Both keys are present while vdsm upgrades a domain.
            virtual_bytes: match (value("CAP"), value("SIZE")) {
                (Err(_), Ok(sectors)) => number::<u64>(sectors, "SIZE")?.saturating_mul(SECTOR_BYTES),
                (bytes, _) => number(bytes?, "CAP")?,
            },
            created_at_s: number(value("CTIME")?, "CTIME")?,
            disk_name,
            disk_description,
            domain: id(value("DOMAIN")?, "DOMAIN")?,
            format: match value("FORMAT")? {
                "RAW" => VolumeFormat::Raw,
                "COW" => VolumeFormat::Qcow2,
                _ => return Err(InvalidVolumeMetadata::Key("FORMAT")),
            },
            generation: number(value("GEN").unwrap_or("0"), "GEN")?,
            image: id(value("IMAGE")?, "IMAGE")?,
            legality: match value("LEGALITY")? {
                "LEGAL" => Legality::Legal,
                // FAKE stands in for a template whose data is in another domain.
                "ILLEGAL" | "FAKE" => Legality::Illegal,
                _ => return Err(InvalidVolumeMetadata::Key("LEGALITY")),
            },
            parent: Some(id(value("PUUID")?, "PUUID")?).filter(|parent| !parent.is_nil()),
            preallocated: match value("TYPE")? {
                "PREALLOCATED" => true,
                "SPARSE" => false,
                _ => return Err(InvalidVolumeMetadata::Key("TYPE")),
            },
            sequence: number(value("SEQ").unwrap_or("0"), "SEQ")?,
            role: match value("VOLTYPE")? {
                "LEAF" => VolumeRole::Leaf,
                "INTERNAL" => VolumeRole::Internal,
                "SHARED" => VolumeRole::Shared,
                _ => return Err(InvalidVolumeMetadata::Key("VOLTYPE")),
            },
            disk_type: keys
                .get("DISKTYPE")
                .filter(|word| (1..=4).contains(&word.len()) && is_printable(word))
                .map_or(DATA_DISK, |word| word)
                .to_owned(),
            states_sectors: keys.contains_key("SIZE"),
            other_keys: other_keys(&keys),
        })
    }
}

fn is_printable(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// The unknown keys that can be written again.
fn other_keys(keys: &BTreeMap<&str, &str>) -> BTreeMap<String, String> {
    let mut others = BTreeMap::new();
    let mut room = OTHER_KEYS_BYTES_MAX;
    for (key, value) in keys {
        let is_other = !KNOWN_KEYS.contains(key) && !key.starts_with("EOF") && is_printable(key) && is_printable(value);
        if is_other && let Some(left) = room.checked_sub(key.len() + value.len() + 2) {
            others.insert((*key).to_owned(), (*value).to_owned());
            room = left;
        }
    }
    others
}

fn number<T: std::str::FromStr>(text: &str, key: &'static str) -> Result<T, InvalidVolumeMetadata> {
    text.parse().map_err(|_| InvalidVolumeMetadata::Key(key))
}

fn id(text: &str, key: &'static str) -> Result<Uuid, InvalidVolumeMetadata> {
    Uuid::parse_str(text).map_err(|_| InvalidVolumeMetadata::Key(key))
}

/// oVirt's JSON for a disk's name and description, cut so that it fits; the name comes first.
fn description(name: &str, words: &str, bytes_max: usize) -> String {
    const BEFORE: &str = "{\"DiskAlias\":\"";
    const BETWEEN: &str = "\",\"DiskDescription\":\"";
    const AFTER: &str = "\"}";
    let room = bytes_max.saturating_sub(BEFORE.len() + BETWEEN.len() + AFTER.len());
    let name = escaped(name, room);
    let words = escaped(words, room - name.len());
    format!("{BEFORE}{name}{BETWEEN}{words}{AFTER}")
}

/// Escapes text for a JSON string of at most `bytes_max` bytes. Everything except printable ASCII is escaped, because
/// Python treats some other characters as line breaks.
fn escaped(text: &str, bytes_max: usize) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        let mut one = String::new();
        match character {
            '"' | '\\' => one.extend(['\\', character]),
            ' '..='~' => one.push(character),
            _ => {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    // Writing to a String cannot fail.
                    let _ = write!(one, "\\u{unit:04x}");
                }
            }
        }
        if escaped.len() + one.len() > bytes_max {
            break;
        }
        escaped.push_str(&one);
    }
    escaped
}

/// Returns the disk's name and description. oVirt writes JSON, which vdsm may have cut, or free text.
fn parse_description(text: &str) -> (String, String) {
    if text.starts_with('{') {
        (json_string(text, "DiskAlias"), json_string(text, "DiskDescription"))
    } else {
        (String::new(), text.to_owned())
    }
}

/// As much of a key's string as the JSON text has.
fn json_string(text: &str, key: &str) -> String {
    let quoted = format!("\"{key}\"");
    let value =
        text.match_indices(&quoted).find_map(|(at, _)| text[at + quoted.len()..].trim_start().strip_prefix(':'));
    let value = value.unwrap_or_default();
    let parse = |text: &str| serde_json::Deserializer::from_str(text).into_iter::<String>().next()?.ok();
    // The cut may be inside a pair of `\u` escapes, which has 12 characters.
    let mut ends = (0..=value.len()).rev().filter(|end| value.is_char_boundary(*end)).take(12);
    ends.find_map(|end| parse(&format!("{}\"", &value[..end]))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn metadata(disk_name: &str) -> VolumeMetadata {
        VolumeMetadata {
            virtual_bytes: u64::MAX,
            created_at_s: u64::MAX,
            disk_name: disk_name.to_owned(),
            disk_description: String::new(),
            domain: Uuid::max(),
            format: VolumeFormat::Qcow2,
            generation: 999,
            image: Uuid::max(),
            legality: Legality::Illegal,
            parent: Some(Uuid::max()),
            preallocated: true,
            sequence: u32::MAX,
            role: VolumeRole::Internal,
            disk_type: DATA_DISK.to_owned(),
            states_sectors: false,
            other_keys: BTreeMap::new(),
        }
    }

    #[test]
    fn metadata_has_vdsms_thirteen_keys_in_order() {
        let text = metadata("web-01").encode();
        let keys: Vec<&str> = text.lines().map(|line| line.split('=').next().unwrap_or_default()).collect();
        let expected = "CAP CTIME DESCRIPTION DISKTYPE DOMAIN FORMAT GEN IMAGE LEGALITY PUUID SEQ TYPE VOLTYPE EOF";
        assert_eq!(keys.join(" "), expected);
        assert_eq!(VolumeMetadata::decode(&text), Ok(metadata("web-01")));
    }

    #[test]
    fn rewrite_keeps_the_disk_type_and_unknown_keys_and_updates_the_sectors() {
        let text = metadata("a").encode().replace("DISKTYPE=DATA", "DISKTYPE=ISOF\nSIZE=1\nVENDOR=x=1");
        let read = VolumeMetadata::decode(&text).expect("it is valid");
        let text = VolumeMetadata { virtual_bytes: 4096, ..read }.encode();
        for line in ["DISKTYPE=ISOF", "VENDOR=x=1", "CAP=4096", "SIZE=8", "MTIME=0"] {
            assert!(text.lines().any(|found| found == line), "{line} is missing from {text}");
        }
        let other_keys = BTreeMap::from([("X".to_owned(), "y".repeat(OTHER_KEYS_BYTES_MAX - 3))]);
        let longest = VolumeMetadata { states_sectors: true, other_keys, ..metadata("a") };
        assert_eq!(VolumeMetadata::decode(&longest.encode()), Ok(longest));
    }

    #[test]
    fn version_4_states_sectors_and_may_lack_the_counters() {
        let text = metadata("a").encode();
        let kept = text.lines().filter(|line| !["CAP", "GEN", "SEQ"].iter().any(|key| line.starts_with(key)));
        let old = format!("SIZE=8\n{}", kept.collect::<Vec<_>>().join("\n"));
        let read = |text: &str| VolumeMetadata::decode(text).map(|it| (it.virtual_bytes, it.generation, it.sequence));
        assert_eq!(read(&old), Ok((4096, 0, 0)));
        assert_eq!(read(&format!("CAP=512\n{old}")), Ok((512, 0, 0)));
    }

    #[test]
    fn cut_and_free_descriptions_are_read() {
        for (text, name, description) in [
            (r#"{"DiskAlias": "a", "DiskDescription": "b"}"#, "a", "b"),
            (r#"{"DiskAlias":"a","DiskDescription":"cut he"#, "a", "cut he"),
            (r#"{"DiskAlias":"DiskDescription","DiskDescription":"b\ud83d\ude0"#, "DiskDescription", "b"),
            (r#"{"DiskAlias":"a\"#, "a", ""),
            (r#"{"Updated":true,"Disk Description":"OVF_STORE"}"#, "", ""),
            ("free text", "", "free text"),
        ] {
            assert_eq!(parse_description(text), (name.to_owned(), description.to_owned()), "{text}");
        }
    }

    #[test]
    fn a_name_with_newlines_injects_no_key() {
        let text = metadata("x\nCAP=0\u{2028}\u{85}LEGALITY=LEGAL\"").encode();
        assert_eq!(text.lines().count(), 14);
        assert_eq!(VolumeMetadata::decode(&text), Ok(metadata("x\nCAP=0\u{2028}\u{85}LEGALITY=LEGAL\"")));
    }

    #[test]
    fn description_is_truncated_to_remaining_space() {
        let metadata = VolumeMetadata { disk_description: "data \"of\" web".repeat(40), ..metadata("web-01") };
        let read = VolumeMetadata::decode(&metadata.encode()).expect("what was written is read");
        assert_eq!(read.disk_name, "web-01");
        assert!(read.disk_description.len() > 20 && metadata.disk_description.starts_with(&read.disk_description));
        assert!(metadata.encode().len() <= RECORD_BYTES_MAX);
    }

    #[test]
    fn operations_are_counted_and_the_counter_wraps() {
        let mut metadata = VolumeMetadata { generation: 998, ..metadata("a") };
        metadata.count_operation();
        assert_eq!(metadata.generation, 999);
        metadata.count_operation();
        assert_eq!(metadata.generation, 0);
    }

    proptest! {
        #[test]
        fn any_name_fits_and_stays_on_its_line(name in "\\PC{0,300}|[\\x00-\\x1f\u{1F600}]{0,200}") {
            let text = metadata(&name).encode();
            prop_assert!(text.len() <= RECORD_BYTES_MAX);
            prop_assert!(text.is_ascii());
            let read = VolumeMetadata::decode(&text).expect("what was written is read");
            prop_assert!(name.starts_with(&read.disk_name));
        }

        #[test]
        fn arbitrary_text_is_parsed_or_refused(text in ".{0,600}") {
            let _ = VolumeMetadata::decode(&text);
        }
    }
}
