//! Reads and edits a volume group that has oVirt's tags.
//!
//! While sdm has the domain, one logical volume covers all volumes, and the system id keeps LVM on any host from activating
//! or changing the group. The ids that sdm chooses derive from the domain's, so every attempt writes the same text.

use std::collections::BTreeMap;
use std::sync::Arc;

use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::LUNS_MAX;
use sdm_proto::human::hex;
use sdm_proto::reason::Reason;
use serde::Deserialize;
use serde::Serialize;
use serde_json::json;

use super::physical_volume::is_intact;
use super::physical_volume::read_label;
use super::physical_volume::read_texts;
use super::text;
use super::text::Section;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::layout::Part;
use crate::domain::file::Checksum;
use crate::domain::file::DomainMetadata;
use crate::domain::file::Location;
use crate::domain::file::edited_metadata;
use crate::domain::file::is_plain_uuid;
use crate::domain::file::metadata_value;
use crate::domain::file::metadata_without;
use sdm_host_io::driver::Lun;

/// LVM counts in these, whatever the LUN's sector size.
const SECTOR_BYTES: u64 = 512;

const POOL: &str = "sdm_pool";
const OWNERS: &str = "sdm_owners";
const STATE: &str = "sdm_state";

/// The prefix of the tags that hold the lines of the domain's metadata.
const METADATA_TAG: &str = "MDT_";

/// The fields have LVM's names. `other` keeps those that sdm does not use.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeGroup {
    #[serde(skip)]
    pub name: String,
    /// The name of each LUN's physical volume, by position.
    #[serde(skip)]
    names: Vec<String>,
    id: String,
    pub seqno: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub system_id: String,
    #[serde(default)]
    tags: Vec<String>,
    extent_size: u32,
    physical_volumes: BTreeMap<String, PhysicalVolume>,
    #[serde(default)]
    pub logical_volumes: BTreeMap<String, LogicalVolume>,
    #[serde(flatten)]
    other: Section,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct PhysicalVolume {
    id: String,
    dev_size: u64,
    pe_start: u32,
    pe_count: u32,
    #[serde(flatten)]
    other: Section,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogicalVolume {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Its sections are the segments.
    #[serde(flatten)]
    other: Section,
}

/// Only a linear segment has this form.
#[derive(Deserialize)]
struct Segment {
    start_extent: u32,
    extent_count: u32,
    stripes: (String, u32),
}

impl LogicalVolume {
    /// The rest of its tag that starts with the prefix.
    pub fn tag(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
    }
}

fn section<const N: usize>(fields: [(&str, serde_json::Value); N]) -> Section {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// An id in LVM's form.
fn derived_id(group: &str, name: &str) -> String {
    let digits = hex(blake3::hash(format!("{group}/{name}").as_bytes()).as_bytes());
    [0..6, 6..10, 10..14, 14..18, 18..22, 22..26, 26..32].map(|group| &digits[group]).join("-")
}

pub(super) fn system_id(luns: &Luns) -> String {
    format!("sdm-{}", luns.owner().pool)
}

impl VolumeGroup {
    /// The group of a new domain.
    pub fn new(luns: &Luns, description: &str) -> Result<Self, DomainError> {
        let layout = &luns.layout;
        let summary = luns.layout();
        let name = luns.domain().to_string();
        let mut group = Self {
            id: derived_id(&name, ""),
            name,
            names: Vec::new(),
            seqno: 0,
            system_id: String::new(),
            tags: vec!["RHAT_storage_domain".to_owned()],
            extent_size: (summary.extent_bytes / SECTOR_BYTES) as u32,
            physical_volumes: BTreeMap::new(),
            logical_volumes: BTreeMap::new(),
            other: section([
                ("format", json!("lvm2")),
                ("status", json!(["RESIZEABLE", "READ", "WRITE"])),
                ("max_lv", json!(0)),
                ("max_pv", json!(0)),
            ]),
        };
        let metadata = DomainMetadata {
            domain: luns.domain(),
            pool: None,
            description: String::new(),
            location: Location { storage_type: "ISCSI".to_owned(), remote_path: String::new() },
            version: 5,
            block_bytes: luns.geometry().sector_bytes(),
            alignment_bytes: luns.geometry().alignment_bytes(),
        };
        group.set_metadata(&metadata.encode(Checksum::Ovirt));
        group.edit_metadata(&[("VGUUID", group.id.clone())])?;
        group.follow_luns(luns)?;
        for (name, start, end) in [
            ("metadata", layout.metadata_offset, summary.lockspace_offset),
            ("ids", summary.lockspace_offset, summary.leases_offset),
            ("leases", summary.leases_offset, layout.header_offset),
            (STATE, layout.header_offset, layout.segments[0].records_offset),
        ] {
            group.put(name, &[Part { lun: 0, offset: start, bytes: end - start }], Vec::new());
        }
        group.claim(luns, description)?;
        Ok(group)
    }

    /// The newest text on the LUNs, as LVM chooses it. Each LUN must belong to that group.
    pub fn read(all: &[Arc<dyn Lun>]) -> Result<Self, DomainError> {
        let texts = all.iter().map(read_texts).collect::<Result<Vec<_>, _>>()?.concat();
        let newest = texts.iter().filter_map(|text| Self::parse(text)).max_by_key(|group| group.seqno);
        let message = || format!("`{}` has no readable metadata of an LVM volume group", all[0].path());
        let hint = "name every LUN of the domain with --device; in oVirt's domains, only one of them has the metadata";
        newest.ok_or_else(|| LunError::refused(Reason::DomainMissing, message(), hint))?.on(all)
    }

    /// The group of an open domain.
    pub fn of(luns: &Luns) -> Result<Self, DomainError> {
        match Self::read(&luns.all) {
            Err(DomainError::Lun(error)) => {
                Err(luns.needs_repair(format!("LVM's metadata is damaged: {error}")).into())
            }
            result => result,
        }
    }

    /// The newest text on any of the LUNs that describes the claimed domain. Its physical volumes are not found yet.
    pub fn read_remains(luns: &Luns) -> Result<Option<Self>, DomainError> {
        let texts = luns.all.iter().map(read_texts).collect::<Result<Vec<_>, _>>()?.concat();
        let groups = texts.iter().filter_map(|text| Self::parse(text));
        let own = groups.filter(|group| group.name == luns.domain().to_string() && group.is_claimed());
        Ok(own.max_by_key(|group| group.seqno))
    }

    /// Like `on`, for LUNs that may have lost LVM's label. The group may lack the LUNs that were added last.
    pub fn on_damaged(mut self, all: &[Arc<dyn Lun>]) -> Result<Option<Self>, DomainError> {
        let mut names = Vec::new();
        for lun in all.iter().take(self.physical_volumes.len()) {
            names.push(self.name_of_damaged(lun)?);
        }
        if let Some(first) = names.first_mut().filter(|name| name.is_none()) {
            *first = self.name_of_first();
        }
        let mut rest: Vec<String> = self.physical_volumes.keys().cloned().collect();
        rest.retain(|name| !names.iter().flatten().any(|known| known == name));
        let unknown = names.iter().filter(|name| name.is_none()).count();
        // One unidentified LUN can only be the one physical volume that is left over.
        let is_unambiguous = unknown == 0 || (unknown == 1 && rest.len() == 1);
        if !is_unambiguous {
            return Ok(None);
        }
        self.names = names.into_iter().filter_map(|name| name.or_else(|| rest.pop())).collect();
        Ok(Some(self))
    }

    /// The physical volume of the first LUN, which has the leases.
    fn name_of_first(&self) -> Option<String> {
        let mut segments = self.logical_volumes.get("leases")?.other.values();
        segments.find_map(|value| Some(Segment::deserialize(value).ok()?.stripes.0))
    }

    /// Finds a LUN's physical volume by its label, by the id that sdm would give it, or by its WWID in oVirt's tags.
    fn name_of_damaged(&self, lun: &Arc<dyn Lun>) -> Result<Option<String>, DomainError> {
        let metadata = self.metadata();
        let tagged =
            metadata.split_once(&format!("=pv:{},uuid:", lun.wwid())).and_then(|(_, rest)| rest.split(',').next());
        let ids = [
            read_label(lun)?.map(|label| label.id),
            Some(derived_id(&self.name, lun.wwid())),
            tagged.map(str::to_owned),
        ];
        let name_of = |id: String| {
            let mut volumes = self.physical_volumes.iter();
            volumes.find(|(_, volume)| volume.id.replace('-', "") == id.replace('-', "")).map(|(name, _)| name.clone())
        };
        Ok(ids.into_iter().flatten().find_map(name_of))
    }

    /// Whether the group is claimed, and its pool has exactly the extents of the layout.
    pub fn matches_layout(&self, luns: &Luns) -> bool {
        let extents = |parts: &[Part]| -> Vec<(usize, u32)> {
            parts.iter().flat_map(|part| self.run_of(part).extents().map(|extent| (part.lun, extent))).collect()
        };
        let expected = luns.layout.parts_of(ExtentRange { first: 0, count: luns.layout().extents });
        let is_within = expected.iter().all(|part| part.offset >= self.extents_of(part.lun).offset);
        let pool = self.logical_volumes.get(POOL).and_then(|pool| self.parts(pool));
        self.name == luns.domain().to_string()
            && self.system_id == system_id(luns)
            && self.missing().is_none()
            && is_within
            && pool.is_some_and(|pool| extents(&pool) == extents(&expected))
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (name, section) = text::parse(text)?.into_iter().find(|(_, value)| value.is_object())?;
        Some(Self { name, ..serde_json::from_value(section).ok()? })
    }

    /// Finds the physical volume of each LUN.
    pub fn on(mut self, all: &[Arc<dyn Lun>]) -> Result<Self, DomainError> {
        self.names.clear();
        for lun in all {
            let id =
                read_label(lun)?.map_or_else(|| derived_id(&self.name, lun.wwid()).replace('-', ""), |label| label.id);
            let found = self.physical_volumes.iter().find(|(_, volume)| volume.id.replace('-', "") == id);
            let Some((name, _)) = found.filter(|(name, _)| !self.names.contains(name)) else {
                let path = lun.path();
                let group = self.name.escape_debug();
                let message =
                    format!("`{path}` is not in the volume group {group}, or is a clone of another given LUN");
                return Err(
                    LunError::refused(Reason::LunUnsuitable, message, "name each LUN of one domain once").into()
                );
            };
            self.names.push(name.clone());
        }
        Ok(self)
    }

    pub fn text(&self) -> String {
        text::format(&section([
            ("contents", json!("Text Format Volume Group")),
            ("version", json!(1)),
            ("description", json!("")),
            ("creation_host", json!("sdm")),
            ("creation_time", json!(0)),
            (&self.name, json!(self)),
        ]))
    }

    /// The id of a physical volume that is not among the LUNs.
    pub fn missing(&self) -> Option<&str> {
        self.physical_volumes.iter().find(|(name, _)| !self.names.contains(name)).map(|(_, volume)| volume.id.as_str())
    }

    /// Whether sdm has the domain.
    pub fn is_claimed(&self) -> bool {
        self.logical_volumes.contains_key(POOL)
    }

    /// A logical volume of a claimed group that is neither oVirt's nor sdm's.
    pub fn unknown_volume(&self) -> Option<&String> {
        let known = ["metadata", "ids", "leases", "inbox", "outbox", "xleases", "master", POOL, OWNERS, STATE];
        self.logical_volumes.keys().find(|name| !known.contains(&name.as_str()))
    }

    pub fn extent_bytes(&self) -> u64 {
        u64::from(self.extent_size) * SECTOR_BYTES
    }

    /// The id of a LUN's physical volume.
    pub(super) fn id_of(&self, lun: usize) -> &str {
        &self.physical_volumes[&self.names[lun]].id
    }

    /// The positions of the devices that lack LVM's label, or whose first metadata area is damaged.
    pub fn damaged_devices(&self, all: &[Arc<dyn Lun>]) -> Result<Vec<usize>, DomainError> {
        let mut damaged = Vec::new();
        for (position, lun) in all.iter().enumerate() {
            if lun.properties()?.is_device && !is_intact(lun, self.id_of(position))? {
                damaged.push(position);
            }
        }
        Ok(damaged)
    }

    /// The size that LVM has recorded for a LUN.
    pub(super) fn device_bytes(&self, lun: usize) -> u64 {
        self.physical_volumes[&self.names[lun]].dev_size.saturating_mul(SECTOR_BYTES)
    }

    /// All extents of a LUN.
    pub fn extents_of(&self, lun: usize) -> Part {
        let volume = &self.physical_volumes[&self.names[lun]];
        let bytes = u64::from(volume.pe_count).saturating_mul(self.extent_bytes());
        Part { lun, offset: u64::from(volume.pe_start) * SECTOR_BYTES, bytes }
    }

    /// `None` unless all segments are linear, adjacent in the logical volume, and within the extents of the LUNs.
    pub fn parts(&self, volume: &LogicalVolume) -> Option<Vec<Part>> {
        let sections = volume.other.values().filter(|value| value.is_object());
        let mut segments: Vec<_> = sections.map(|value| Segment::deserialize(value).ok()).collect::<Option<_>>()?;
        segments.sort_by_key(|segment| segment.start_extent);
        let mut parts = Vec::new();
        let mut next = 0;
        for Segment { start_extent, extent_count, stripes: (name, first) } in segments {
            let lun = self.names.iter().position(|own| *own == name)?;
            let is_within = first.checked_add(extent_count)? <= self.physical_volumes[&name].pe_count;
            if !is_within || start_extent != next {
                return None;
            }
            next = start_extent.checked_add(extent_count)?;
            let before = u64::from(first).saturating_mul(self.extent_bytes());
            let bytes = u64::from(extent_count).saturating_mul(self.extent_bytes());
            parts.push(Part { lun, offset: self.extents_of(lun).offset.saturating_add(before), bytes });
        }
        (next > 0).then_some(parts)
    }

    /// The numbers that LVM gives to the extents of a part.
    pub fn run_of(&self, part: &Part) -> ExtentRange {
        let before = part.offset - self.extents_of(part.lun).offset;
        let extent_bytes = self.extent_bytes();
        ExtentRange { first: (before / extent_bytes) as u32, count: (part.bytes / extent_bytes) as u32 }
    }

    pub fn part_of(&self, lun: usize, run: ExtentRange) -> Part {
        let before = u64::from(run.first) * self.extent_bytes();
        let bytes = u64::from(run.count) * self.extent_bytes();
        Part { lun, offset: self.extents_of(lun).offset + before, bytes }
    }

    /// Adds or replaces a logical volume.
    pub fn put(&mut self, name: &str, parts: &[Part], tags: Vec<String>) {
        let status = json!(["READ", "WRITE", "VISIBLE"]);
        let id = derived_id(&self.name, name);
        let mut other = section([("id", json!(id)), ("status", status), ("segment_count", json!(parts.len()))]);
        let mut start = 0;
        for (number, part) in (1..).zip(parts) {
            let ExtentRange { first, count } = self.run_of(part);
            let segment = json!({
                "start_extent": start, "extent_count": count, "type": "striped", "stripe_count": 1,
                "stripes": [self.names[part.lun], first],
            });
            other.insert(format!("segment{number}"), segment);
            start += count;
        }
        self.logical_volumes.insert(name.to_owned(), LogicalVolume { tags, other });
    }

    /// The lines that a file domain has in `dom_md/metadata`, and those that oVirt adds for a block domain.
    pub fn metadata(&self) -> String {
        self.tags.iter().filter_map(|tag| Some(unescaped(tag.strip_prefix(METADATA_TAG)?) + "\n")).collect()
    }

    fn set_metadata(&mut self, text: &str) {
        self.tags.retain(|tag| !tag.starts_with(METADATA_TAG));
        self.tags.extend(text.lines().map(|line| format!("{METADATA_TAG}{}", escaped(line))));
    }

    fn edit_metadata(&mut self, changes: &[(&str, String)]) -> Result<(), DomainError> {
        let edited = edited_metadata(&self.metadata(), changes, Checksum::Ovirt);
        self.set_metadata(&edited.map_err(|error| DomainError::corrupt("the volume group's tags", error))?);
        Ok(())
    }

    /// Gives the group exactly the LUNs of the layout, with their sizes.
    pub fn follow_luns(&mut self, luns: &Luns) -> Result<(), DomainError> {
        self.physical_volumes.retain(|name, _| self.names.contains(name));
        let metadata = self.metadata();
        let extent_bytes = self.extent_bytes();
        let mut offset = 0;
        for (position, lun) in luns.layout().luns.iter().enumerate() {
            if position == self.names.len() {
                let mut names = (position..).map(|number| format!("new{number}"));
                let unused = names.find(|name| !self.names.contains(name));
                self.names.extend(unused);
            }
            let volume = self.physical_volumes.entry(self.names[position].clone()).or_insert_with(|| PhysicalVolume {
                id: derived_id(&self.name, &lun.wwid),
                dev_size: 0,
                pe_start: (luns.layout.extents_offset / SECTOR_BYTES) as u32,
                pe_count: 0,
                other: section([("status", json!(["ALLOCATABLE"]))]),
            });
            volume.dev_size = volume.dev_size.max(lun.bytes / SECTOR_BYTES);
            volume.pe_count = ((lun.bytes - u64::from(volume.pe_start) * SECTOR_BYTES) / extent_bytes) as u32;
            // oVirt names a LUN as multipath does, so its name stays.
            let id = format!(",uuid:{},", volume.id);
            let count = volume.pe_count;
            let known = metadata.lines().find_map(|line| line.split_once(&id)?.0.split_once("=pv:"));
            let name = known.map_or(lun.wwid.as_str(), |(_, name)| name);
            let value = format!("pv:{name}{id}pestart:0,pecount:{count},mapoffset:{offset}");
            self.edit_metadata(&[(&format!("PV{position}"), value)])?;
            offset += count;
        }
        self.remove_lun_tags(self.names.len());
        Ok(())
    }

    fn remove_lun_tags(&mut self, first: usize) {
        let keys: Vec<String> = (first..LUNS_MAX).map(|position| format!("PV{position}")).collect();
        self.set_metadata(&metadata_without(&self.metadata(), &keys, Checksum::Ovirt));
    }

    /// A logical volume of a claimed group that has extents outside the LUNs, and that `claim` does not replace.
    pub fn volume_on_missing_lun(&self) -> Option<&String> {
        let others = self.logical_volumes.iter().filter(|(name, _)| ![POOL, OWNERS].contains(&name.as_str()));
        others.filter(|(_, volume)| self.parts(volume).is_none()).map(|(name, _)| name).next()
    }

    /// Gives the group the id and the owner of `luns`, and each physical volume the id that derives from its WWID. A host
    /// may see the originals too, and LVM refuses to change a group that has duplicates.
    pub fn relabel(&mut self, luns: &Luns, description: &str) -> Result<(), DomainError> {
        let name = luns.domain().to_string();
        if self.name != name {
            self.id = derived_id(&name, "");
            self.name = name;
            self.edit_metadata(&[("SDUUID", self.name.clone()), ("VGUUID", self.id.clone())])?;
        }
        for (name, lun) in self.names.iter().zip(&luns.layout().luns) {
            if let Some(volume) = self.physical_volumes.get_mut(name) {
                volume.id = derived_id(&self.name, &lun.wwid);
            }
        }
        self.follow_luns(luns)?;
        self.claim(luns, description)
    }

    /// Like `on`, but by the ids that sdm gives to the LUNs with these WWIDs.
    pub fn on_wwids<'w>(mut self, wwids: impl Iterator<Item = &'w String>) -> Option<Self> {
        let name_of = |wwid: &String| {
            let id = derived_id(&self.name, wwid);
            self.physical_volumes.iter().find(|(_, volume)| volume.id == id).map(|(name, _)| name.clone())
        };
        self.names = wwids.map(name_of).collect::<Option<_>>()?;
        Some(self)
    }

    /// Removes the logical volumes of disks, whose extents the pool covers while sdm has the domain.
    pub fn remove_volumes(&mut self) {
        self.logical_volumes.retain(|name, _| !is_plain_uuid(name));
    }

    /// Gives the layout's segments to the pool, and all other free extents to sdm's tables, so that LVM sees no free space.
    pub fn claim(&mut self, luns: &Luns, description: &str) -> Result<(), DomainError> {
        self.logical_volumes.remove(OWNERS);
        self.put(POOL, &luns.layout.parts_of(ExtentRange { first: 0, count: luns.layout().extents }), Vec::new());
        let used: Vec<Part> = self.logical_volumes.values().filter_map(|volume| self.parts(volume)).flatten().collect();
        let mut rest = Vec::new();
        for lun in 0..self.names.len() {
            let mut free = ExtentSet::default();
            free.insert(self.run_of(&self.extents_of(lun)));
            for part in used.iter().filter(|part| part.lun == lun) {
                free.remove(self.run_of(part));
            }
            rest.extend(free.runs().iter().map(|run| self.part_of(lun, *run)));
        }
        self.put(OWNERS, &rest, Vec::new());
        self.system_id = system_id(luns);
        self.edit_metadata(&[("POOL_UUID", luns.owner().pool.to_string()), ("DESCRIPTION", description.to_owned())])
    }

    /// The inverse of `claim`.
    pub fn release(&mut self, luns: &Luns) -> Result<(), DomainError> {
        self.logical_volumes.retain(|name, _| ![POOL, OWNERS, STATE].contains(&name.as_str()));
        self.system_id.clear();
        // Otherwise each host would activate all volumes when it starts.
        self.other.insert("status".to_owned(), json!(["RESIZEABLE", "READ", "WRITE"]));
        self.other.insert("flags".to_owned(), json!(["NOAUTOACTIVATE"]));
        self.physical_volumes.retain(|name, _| self.names.contains(name));
        self.edit_metadata(&[("POOL_UUID", String::new()), ("DESCRIPTION", luns.name()?)])
    }

    /// The pools that the tags name.
    pub fn pools(&self) -> Vec<String> {
        let is_pool = |pool: &&str| !pool.trim_matches(['0', '-']).is_empty();
        metadata_value(&self.metadata(), "POOL_UUID").split(',').filter(is_pool).map(str::to_owned).collect()
    }
}

/// Escapes what a tag cannot hold, as vdsm does.
fn escaped(line: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_+.-/=!:#".contains(c);
    line.chars().map(|c| if is_plain(c) { c.to_string() } else { format!("&{}&", u32::from(c)) }).collect()
}

fn unescaped(tag: &str) -> String {
    let mut line = String::new();
    for (index, part) in tag.split('&').enumerate() {
        // An escape has the form `&number&`, so every second part is one.
        let is_escape = index % 2 == 1;
        if is_escape && let Some(character) = part.parse().ok().and_then(char::from_u32) {
            line.push(character);
        } else {
            line.push_str(part);
        }
    }
    line
}
