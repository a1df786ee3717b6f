//! Keeps what must outlast a detach in the logical volume `leases`. oVirt reserves its first 100 MiB, and uses only two.
//!
//! ```text
//! 16 MiB   the header of an attached domain, and the change counter of a detached one
//! 17 MiB   the volume group's text from before the attach
//! 36 MiB   the sections of the catalog
//! ```

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::Owner;
use crate::domain::block::checksummed;
use crate::domain::block::layout::MIB;
use crate::domain::block::lvm::VolumeGroup;
use crate::domain::file::Catalog;
use crate::domain::file::Contents;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::StorageError;
use sdm_proto::block::ATTACHED_HEADER_OFFSET;
use sdm_proto::reason::Reason;
use serde::Deserialize;
use serde::Serialize;
use std::sync::Arc;
use uuid::Uuid;

const SEQNO_OFFSET: u64 = ATTACHED_HEADER_OFFSET + MIB / 2;
const ORIGINAL_OFFSET: u64 = 17 * MIB;
const CATALOG_OFFSET: u64 = 36 * MIB;
const SECTION_BYTES: u64 = 256 << 10;
const SECTIONS_MAX: u32 = 256;

const ORIGINAL_KIND: &[u8; 8] = b"SDM_ORIG";
const SEQNO_KIND: &[u8; 8] = b"SDM_SEQN";
const SECTION_KIND: &[u8; 8] = b"SDM_CTLG";

pub(super) struct Store {
    pub lun: Arc<dyn Lun>,
    pub leases_offset: u64,
    pub domain: Uuid,
}

/// LUNs store this type, so never rename a field.
#[derive(Serialize, Deserialize)]
struct Section {
    domain: Uuid,

    text: String,
}

/// The catalog of the last detach. It is empty if any section is missing, so that the disks can still be adopted.
#[derive(Default)]
pub(super) struct KeptCatalog {
    pub texts: Vec<String>,
    pub contents: Contents,
    /// The volume group's change counter after sdm's last commit.
    pub seqno: u64,
}

impl KeptCatalog {
    /// Whether no other program has changed the group since sdm detached it.
    pub fn is_current(&self, group: &VolumeGroup) -> bool {
        group.seqno <= self.seqno && group.pools().is_empty()
    }
}

/// The volume group of an attached domain, as it was before the attach.
pub fn former_group(luns: &Luns) -> Result<Option<VolumeGroup>, StorageError> {
    Ok(Store::of(luns).original()?.map(|(_, group)| group))
}

/// Replaces that group, because an acceptance gives its physical volumes other ids.
pub fn keep_group(luns: &Luns, group: &VolumeGroup) -> Result<(), StorageError> {
    Store::of(luns).write_original(&Owner::default(), group)
}

impl Store {
    pub fn of(luns: &Luns) -> Self {
        Self { lun: Arc::clone(&luns.all[0]), leases_offset: luns.layout().leases_offset, domain: luns.domain() }
    }

    fn original_area(&self) -> Area {
        Area::new(&self.lun, self.leases_offset + ORIGINAL_OFFSET, CATALOG_OFFSET - ORIGINAL_OFFSET)
    }

    /// The group from before the last attach, and the cluster that attached it. That is nil once a detach has begun.
    pub fn original(&self) -> Result<Option<(Owner, VolumeGroup)>, StorageError> {
        let stored: Option<(Owner, String)> = checksummed::read_value(&self.original_area(), ORIGINAL_KIND)?;
        let parsed = stored.and_then(|(owner, text)| Some((owner, VolumeGroup::parse(&text)?)));
        Ok(parsed.filter(|(_, group)| group.name == self.domain.to_string()))
    }

    pub fn write_original(&self, claimer: &Owner, group: &VolumeGroup) -> Result<(), StorageError> {
        checksummed::write_value(&self.original_area(), ORIGINAL_KIND, &(claimer, group.text()))
    }

    /// Keeps any cluster from taking the group for that of an unfinished attach. A repair can still read it.
    pub fn retire_original(&self) -> Result<(), StorageError> {
        match self.original()? {
            Some((_, group)) => self.write_original(&Owner::default(), &group),
            None => Ok(()),
        }
    }

    fn section_area(&self, section: u32) -> Option<Area> {
        let offset = self.leases_offset + CATALOG_OFFSET + u64::from(section) * SECTION_BYTES;
        (section < SECTIONS_MAX).then(|| Area::new(&self.lun, offset, SECTION_BYTES))
    }

    fn seqno_area(&self) -> Area {
        Area::new(&self.lun, self.leases_offset + SEQNO_OFFSET, SECTION_BYTES)
    }

    /// Records that the commit of this group is no change by another program.
    pub fn expect_commit(&self, group: &VolumeGroup) -> Result<(), StorageError> {
        checksummed::write_value(&self.seqno_area(), SEQNO_KIND, &(group.seqno + 1))
    }

    pub fn write_section(&self, section: u32, text: &str) -> Result<(), DomainError> {
        let area = self.section_area(section).ok_or_else(|| {
            let message = format!("the catalog of the domain has more than {SECTIONS_MAX} sections");
            LunError::refused(
                Reason::DomainTooLarge,
                message,
                "move disks to other domains: sdm disk move DISK --to DOMAIN",
            )
        })?;
        let section = Section { domain: self.domain, text: text.to_owned() };
        Ok(checksummed::write_value(&area, SECTION_KIND, &section)?)
    }

    pub fn catalog(&self) -> Result<KeptCatalog, StorageError> {
        let mut kept = KeptCatalog::default();
        let mut last = 0;
        while kept.texts.len() as u32 <= last {
            let Some((catalog, text)) = self.read_section(kept.texts.len() as u32)? else {
                return Ok(KeptCatalog::default());
            };
            if kept.texts.is_empty() {
                last = catalog.sections;
                kept.seqno = checksummed::read_value(&self.seqno_area(), SEQNO_KIND)?.unwrap_or(0);
            }
            kept.contents.append(catalog.contents);
            kept.texts.push(text);
        }
        Ok(kept)
    }

    /// Returns a section of the catalog and its text. `None` if it is missing, damaged or of another domain.
    fn read_section(&self, index: u32) -> Result<Option<(Catalog, String)>, StorageError> {
        let Some(area) = self.section_area(index) else { return Ok(None) };
        let Some(section) = checksummed::read_value::<Section>(&area, SECTION_KIND)? else { return Ok(None) };
        if section.domain != self.domain {
            return Ok(None);
        }
        let Ok(catalog) = serde_json::from_str::<Catalog>(&section.text) else { return Ok(None) };
        Ok(Some((catalog, section.text)))
    }
}
