//! Describes a layout as an LVM volume group with oVirt's tags, so that other programs see that the LUNs are in use.
//!
//! All ids derive from the domain's, so every attempt writes the same text. The system id keeps LVM on any host from
//! activating or changing the group. Plain files get no volume group.

use sdm_proto::human::hex;

use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::file::Checksum;
use crate::domain::file::DomainMetadata;
use crate::domain::file::Location;
use crate::domain::file::edited_metadata;
use crate::driver::Lvm;

/// LVM counts in these, whatever the LUN's sector size.
const SECTOR_BYTES: u64 = 512;

/// A volume group that is ready to be written.
pub(super) struct VolumeGroup<'l> {
    luns: &'l Luns,
    lvm: Lvm,
    text: String,
}

/// A part of a logical volume: a LUN's position, and the offsets of its start and its end there.
type Part = (usize, u64, u64);

impl<'l> VolumeGroup<'l> {
    /// Fails if this host could not write it. `None` for plain files.
    pub fn prepare(luns: &'l Luns, name: &str) -> Result<Option<Self>, DomainError> {
        if !luns.all[0].properties()?.is_device {
            return Ok(None);
        }
        let lvm = Lvm::new(luns.all.iter().map(|lun| lun.path()), system_id(luns)).map_err(LunError::Lvm)?;
        Ok(Some(Self { luns, lvm, text: text(luns, name)? }))
    }

    /// Durably writes it, with the LUNs after the `present` ones as new physical volumes. They must not be claimed.
    pub fn write(&self, present: usize) -> Result<(), DomainError> {
        let Self { luns, lvm, text } = self;
        for (position, lun) in luns.all.iter().enumerate().skip(present) {
            lvm.create_physical_volume(position, &id(luns, lun.wwid()), text).map_err(LunError::Lvm)?;
        }
        lvm.restore(&luns.domain().to_string(), text).map_err(LunError::Lvm)?;
        Ok(luns.flush()?)
    }
}

fn system_id(luns: &Luns) -> String {
    format!("sdm-{}", luns.owner().pool)
}

/// An id in LVM's form.
fn id(luns: &Luns, name: &str) -> String {
    let digits = hex(blake3::hash(format!("{}/{name}", luns.domain()).as_bytes()).as_bytes());
    [0..6, 6..10, 10..14, 14..18, 18..22, 22..26, 26..32].map(|group| &digits[group]).join("-")
}

/// The number of LVM's extents on a LUN before an offset.
fn extents_before(luns: &Luns, offset: u64) -> u64 {
    (offset - luns.layout.extents_offset) / luns.layout().extent_bytes
}

fn text(luns: &Luns, name: &str) -> Result<String, DomainError> {
    let physical = luns.layout().luns.iter().enumerate().map(|(position, lun)| {
        format!(
            "pv{position} {{ id = \"{}\" status = [\"ALLOCATABLE\"] dev_size = {} pe_start = {} pe_count = {} }}\n",
            id(luns, &lun.wwid),
            lun.bytes / SECTOR_BYTES,
            luns.layout.extents_offset / SECTOR_BYTES,
            extents_before(luns, lun.bytes),
        )
    });
    let logical = logical_volumes(luns).map(|(name, parts)| logical_volume(luns, name, &parts));
    Ok(format!(
        "contents = \"Text Format Volume Group\"\nversion = 1\ndescription = \"\"\ncreation_host = \"sdm\"\n\
         creation_time = 0\n{} {{\nid = \"{}\"\nseqno = {}\nformat = \"lvm2\"\n\
         status = [\"RESIZEABLE\", \"READ\", \"WRITE\"]\nsystem_id = \"{}\"\ntags = [\"RHAT_storage_domain\"{}]\n\
         extent_size = {}\nmax_lv = 0\nmax_pv = 0\nphysical_volumes {{\n{}}}\nlogical_volumes {{\n{}}}\n}}\n",
        luns.domain(),
        id(luns, ""),
        luns.layout.generation,
        system_id(luns),
        metadata(luns, name)?.lines().map(|line| format!(", \"MDT_{}\"", tag(line))).collect::<String>(),
        luns.layout().extent_bytes / SECTOR_BYTES,
        physical.collect::<String>(),
        logical.concat(),
    ))
}

fn logical_volumes(luns: &Luns) -> [(&'static str, Vec<Part>); 6] {
    let (layout, summary, segments) = (&luns.layout, luns.layout(), luns.layout.segments.iter());
    let owners: Vec<Part> = segments.clone().map(|part| (part.lun, part.records_offset, part.data_offset)).collect();
    let pool = segments.map(|part| (part.lun, part.data_offset, part.data_offset + summary.bytes_of(part.extents)));
    [
        ("metadata", vec![(0, layout.metadata_offset, summary.lockspace_offset)]),
        ("ids", vec![(0, summary.lockspace_offset, summary.leases_offset)]),
        ("leases", vec![(0, summary.leases_offset, layout.header_offset)]),
        ("sdm_state", vec![(0, layout.header_offset, owners[0].1)]),
        ("sdm_owners", owners),
        ("sdm_pool", pool.collect()),
    ]
}

fn logical_volume(luns: &Luns, name: &str, parts: &[Part]) -> String {
    let (id, count) = (id(luns, name), parts.len());
    let mut text =
        format!("{name} {{ id = \"{id}\" status = [\"READ\", \"WRITE\", \"VISIBLE\"] segment_count = {count}\n");
    let mut start = 0;
    for (number, (position, from, to)) in (1..).zip(parts) {
        let (first, count) = (extents_before(luns, *from), (to - from) / luns.layout().extent_bytes);
        text += &format!(
            "segment{number} {{ start_extent = {start} extent_count = {count} type = \"striped\" stripe_count = 1 \
             stripes = [\"pv{position}\", {first}] }}\n"
        );
        start += count;
    }
    text + "}\n"
}

/// The lines that a file domain has in `dom_md/metadata`, and those that oVirt adds for a block domain.
fn metadata(luns: &Luns, name: &str) -> Result<String, DomainError> {
    let common = DomainMetadata {
        domain: luns.domain(),
        pool: Some(luns.owner().pool),
        description: name.to_owned(),
        location: Location { storage_type: "ISCSI".to_owned(), remote_path: String::new() },
        version: 5,
        block_bytes: luns.geometry().sector_bytes(),
        alignment_bytes: luns.geometry().alignment_bytes(),
    };
    let keys: Vec<_> = (0..luns.all.len()).map(|position| format!("PV{position}")).collect();
    let mut added = vec![("VGUUID", id(luns, ""))];
    let mut offset = 0;
    for (key, lun) in keys.iter().zip(&luns.layout().luns) {
        let (wwid, id, count) = (&lun.wwid, id(luns, &lun.wwid), extents_before(luns, lun.bytes));
        added.push((key, format!("pv:{wwid},uuid:{id},pestart:0,pecount:{count},mapoffset:{offset}")));
        offset += count;
    }
    edited_metadata(&common.encode(Checksum::Ovirt), &added, Checksum::Ovirt)
        .map_err(|error| DomainError::corrupt("the volume group's tags", error))
}

/// Escapes what a tag cannot hold, as vdsm does. No quote is left, so the text of a user stays within its tag.
fn tag(line: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_+.-/=!:#".contains(c);
    line.chars().map(|c| if is_plain(c) { c.to_string() } else { format!("&{}&", u32::from(c)) }).collect()
}
