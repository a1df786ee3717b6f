//! The names of the files and directories that sdm keeps in a domain.

use sdm_proto::stamp::Stamp;
use std::fmt;
use std::str::FromStr;

use sdm_proto::order::MANIFEST_FILE;
use uuid::Uuid;

use crate::domain::file::small_files::atomic_replace::is_staging_name;

/// The prefix of directories that are being built or deleted. oVirt's globs skip it.
const DOT_PREFIX: &str = ".sdm-";

/// Longest rest of a temporary name: three 64-bit numbers with dashes fit.
const DOT_REST_BYTES_MAX: usize = 64;

/// The mark's name in `dom_md` and in each placement.
pub(crate) const MARK: &str = ".sdm";

/// The mark that replaces the one in `dom_md` when a cluster adopts the domain. Only its creator may rename it, so two
/// clusters cannot adopt at once.
pub(crate) const NEXT_MARK: &str = ".sdm.next";
/// The staging name of a placement's manifest. Only the holder of a write lock on one of its volumes uses it.
pub(crate) const NEXT_MANIFEST: &str = "replica.json.new";

/// The switch mark, in a placement that a running guest was to switch to.
pub(crate) const SWITCH_MARK: &str = ".sdm.switch";

/// The file by which vdsm knows a domain, in `dom_md`.
pub(crate) const DOMAIN_METADATA: &str = "metadata";

/// The catalog of disks that a detach leaves in `dom_md` for a later attach.
pub(crate) const CATALOG: &str = ".sdm-catalog";

/// The catalog while it is being written.
pub(crate) const NEXT_CATALOG: &str = ".sdm-catalog.new";

/// A further section of a large catalog, from 1.
pub(crate) fn catalog_section(section: u32) -> String {
    format!("{CATALOG}.{section}")
}

/// Whether a name in `dom_md` is a catalog section, complete or being written.
pub(crate) fn is_catalog_section(name: &str) -> bool {
    let rest = name.strip_prefix(CATALOG).and_then(|rest| rest.strip_prefix('.')).unwrap_or_default();
    let number = rest.strip_suffix(".new").unwrap_or(rest);
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

/// A directory name derived from a token: `.sdm-1-4711-0`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TemporaryName(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{}` is not a dot name: expected `.sdm-` followed by letters, digits or dashes", .0.escape_debug())]
pub struct InvalidTemporaryName(String);

impl TemporaryName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for TemporaryName {
    type Err = InvalidTemporaryName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rest = text.strip_prefix(DOT_PREFIX).unwrap_or_default();
        let is_valid = (1..=DOT_REST_BYTES_MAX).contains(&rest.len())
            && rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if is_valid { Ok(Self(text.to_owned())) } else { Err(InvalidTemporaryName(text.to_owned())) }
    }
}

impl fmt::Display for TemporaryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A name that may be in a placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlacementFile {
    Volume,
    /// `<volume>.meta`.
    Metadata,
    /// `<volume>.meta.new-<token>`: the staged replacement of a `.meta` file.
    NextMetadata,
    /// `<volume>.lease`, of oVirt.
    Lease,
    /// `.sdm`, or a stamp, which is another name of it.
    Mark,
    /// `replica.json`, or its staging file.
    Manifest,
    /// `.sdm.switch`, or its staging file.
    SwitchMark,
    /// `.nfsXXXX`: the NFS client keeps a deleted file that another process has open.
    StillOpen,
}

impl PlacementFile {
    /// Classifies a name; `None` if it is unknown.
    pub fn of(name: &str) -> Option<Self> {
        if name == MARK || name.parse::<Stamp>().is_ok() {
            return Some(Self::Mark);
        }
        if name == MANIFEST_FILE || name == NEXT_MANIFEST {
            return Some(Self::Manifest);
        }
        if name == SWITCH_MARK || is_staging_name(name, SWITCH_MARK) {
            return Some(Self::SwitchMark);
        }
        if name.starts_with(".nfs") {
            return Some(Self::StillOpen);
        }
        if let Some((stem, _)) = name.split_once(".meta.") {
            let is_next = is_plain_uuid(stem) && is_staging_name(name, &format!("{stem}.meta"));
            return is_next.then_some(Self::NextMetadata);
        }
        let (stem, file) = match name.rsplit_once('.') {
            None => (name, Self::Volume),
            Some((stem, "meta")) => (stem, Self::Metadata),
            Some((stem, "lease")) => (stem, Self::Lease),
            Some(_) => return None,
        };
        is_plain_uuid(stem).then_some(file)
    }
}

/// The volume that a file in a placement belongs to: the volume itself, its `.meta` or its `.lease`.
pub(crate) fn volume_of(name: &str) -> Option<Uuid> {
    let is_of_volume =
        matches!(PlacementFile::of(name)?, PlacementFile::Volume | PlacementFile::Metadata | PlacementFile::Lease);
    if !is_of_volume {
        return None;
    }
    Uuid::parse_str(name.split('.').next()?).ok()
}

/// Accepts only the dashed, lower-case form. The UUID parser alone accepts others too.
pub(crate) fn is_plain_uuid(text: &str) -> bool {
    Uuid::parse_str(text).is_ok_and(|id| id.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_temporary_names_are_refused() {
        assert!(".sdm-1-4711-0".parse::<TemporaryName>().is_ok());
        for bad in
            ["", ".sdm-", ".sdm", "sdm-1", ".sdm-1/2", ".sdm-..", ".sdm-1\n", &format!(".sdm-{}", "1".repeat(65))]
        {
            assert!(bad.parse::<TemporaryName>().is_err(), "{bad:?} was taken");
        }
    }

    #[test]
    fn placement_allows_only_known_names() {
        let id = Uuid::from_u128(0xABCD).to_string();
        assert_eq!(PlacementFile::of(&id), Some(PlacementFile::Volume));
        assert_eq!(PlacementFile::of(&format!("{id}.meta")), Some(PlacementFile::Metadata));
        assert_eq!(PlacementFile::of(&format!("{id}.lease")), Some(PlacementFile::Lease));
        for next in ["new", "new-1-7-0"] {
            assert_eq!(PlacementFile::of(&format!("{id}.meta.{next}")), Some(PlacementFile::NextMetadata));
        }
        assert_eq!(PlacementFile::of(".sdm"), Some(PlacementFile::Mark));
        for switch in [".sdm.switch", ".sdm.switch.new-1-7-0"] {
            assert_eq!(PlacementFile::of(switch), Some(PlacementFile::SwitchMark));
        }
        assert_eq!(PlacementFile::of(".nfs0001"), Some(PlacementFile::StillOpen));
        let strange = [format!("{id}.meta.new-"), format!("{id}.meta.new-1 7"), format!("{id}.meta.old")];
        for bad in strange.iter().map(String::as_str) {
            assert_eq!(PlacementFile::of(bad), None, "{bad}");
        }
        for bad in ["passwd", &format!("{id}.qcow2"), &id.replace('-', ""), &id.to_uppercase()] {
            assert_eq!(PlacementFile::of(bad), None, "{bad}");
        }
    }
}
