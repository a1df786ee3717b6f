//! Decides which dirty bitmaps a new or merged layer gets.
//!
//! A bitmap is good for an incremental backup only if it is enabled and consistent in the leaf and in every layer down
//! to where it began. A change to the chain must neither break such a bitmap nor make a broken one look good.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use super::directory::Bitmap;
use super::directory::read_directory;
use crate::driver::DomainFile;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;

/// The bitmaps that one image holds.
#[derive(Debug)]
pub struct LayerBitmaps<'f> {
    file: &'f dyn DomainFile,
    header: Header,
    by_name: BTreeMap<Vec<u8>, Bitmap>,
}

impl<'f> LayerBitmaps<'f> {
    pub fn read(file: &'f dyn DomainFile, backing: Backing<'_>) -> Result<Self, Qcow2Error> {
        let image = FileImage::new(file)?;
        let header = Header::read_layer(&image, backing)?;
        let by_name = read_directory(&image, &header)?.into_iter().map(|found| (found.name.clone(), found)).collect();
        Ok(Self { file, header, by_name })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Refuses a block job that would leave bitmaps of this layer behind. No block job keeps disabled bitmaps, and
    /// `keeps_enabled` says whether this one keeps the others.
    pub fn require_kept(&self, keeps_enabled: bool) -> Result<(), Qcow2Error> {
        match self.by_name.values().filter(|bitmap| !(keeps_enabled && bitmap.is_enabled)).count() {
            0 => Ok(()),
            lost => Err(Qcow2Error::WouldBeLost {
                what: crate::volume::qcow2::counted(u32::try_from(lost).unwrap_or(u32::MAX), "dirty bitmap"),
                hint: "stop the VM first, which lets sdm keep them; or delete the checkpoints if no backup needs them",
            }),
        }
    }
}

/// A stored bitmap whose bits go into a planned one.
#[derive(Debug)]
pub(in crate::volume::qcow2) struct BitSource<'f> {
    pub file: &'f dyn DomainFile,
    pub header: Header,
    pub table_offset: u64,
    pub granularity_bits: u8,
}

/// A bitmap to write. Its bits are the union of its sources.
#[derive(Debug)]
pub(in crate::volume::qcow2) struct PlannedBitmap<'f> {
    pub name: Vec<u8>,
    pub is_enabled: bool,
    pub is_consistent: bool,
    pub granularity_bits: u8,
    pub sources: Vec<BitSource<'f>>,
}

impl PlannedBitmap<'_> {
    fn empty_like(bitmap: &Bitmap) -> Self {
        Self {
            name: bitmap.name.clone(),
            is_enabled: bitmap.is_enabled,
            is_consistent: bitmap.is_consistent,
            granularity_bits: bitmap.granularity_bits,
            sources: Vec::new(),
        }
    }
}

/// The bitmaps that an image is to get.
#[derive(Debug)]
pub struct BitmapSet<'f> {
    pub(in crate::volume::qcow2) planned: Vec<PlannedBitmap<'f>>,
}

impl<'f> BitmapSet<'f> {
    /// The bitmaps of a new leaf: an empty one for each bitmap that records the writes to its parent.
    #[must_use]
    pub fn inherited(parent: &LayerBitmaps<'f>) -> Self {
        let recording = parent.by_name.values().filter(|bitmap| bitmap.is_enabled && bitmap.is_consistent);
        Self { planned: recording.map(PlannedBitmap::empty_like).collect() }
    }

    /// The bitmaps of the layer that replaces `merged`, between `lower` and `above`. Each list is base first.
    #[must_use]
    pub fn merged(lower: &[LayerBitmaps<'f>], merged: &[LayerBitmaps<'f>], above: &[LayerBitmaps<'f>]) -> Self {
        let names: BTreeSet<&Vec<u8>> = merged.iter().flat_map(|layer| layer.by_name.keys()).collect();
        Self { planned: names.into_iter().filter_map(|name| merge(name, lower, merged, above)).collect() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.planned.is_empty()
    }

    /// Refuses to write the layer in a format that has no bitmaps.
    pub fn require_empty(&self) -> Result<(), Qcow2Error> {
        if self.is_empty() {
            return Ok(());
        }
        Err(Qcow2Error::WouldBeLost {
            what: crate::volume::qcow2::counted(u32::try_from(self.planned.len()).unwrap_or(u32::MAX), "dirty bitmap"),
            hint: "remove them with `qemu-img bitmap --remove FILE NAME` if no backup needs them",
        })
    }
}

/// The bitmap `name` of the layer that replaces the layers `merged`. `lower` and `above` are the layers of the chain that
/// stay. All are ordered from the base. `None` drops the bitmap.
fn merge<'f>(
    name: &[u8],
    lower: &[LayerBitmaps<'f>],
    merged: &[LayerBitmaps<'f>],
    above: &[LayerBitmaps<'f>],
) -> Option<PlannedBitmap<'f>> {
    let has = |layer: &LayerBitmaps<'f>| layer.by_name.contains_key(name);
    let (before_first, from_first) = merged.split_at_checked(merged.iter().position(has)?)?;
    let newest = from_first.iter().rev().find_map(|layer| layer.by_name.get(name))?;
    // A disabled bitmap has a fixed content. Any other that the last merged layer lacks was removed there, or missed
    // writes. If a layer above has it again, dropping it would make it seem to begin there.
    let is_fixed = !newest.is_enabled && newest.is_consistent;
    if !is_fixed && !from_first.last().is_some_and(has) && !above.iter().any(has) {
        return None;
    }
    let mut planned = PlannedBitmap::empty_like(newest);
    // The merge would hide a gap, so the bitmap is marked as inconsistent instead.
    let mut has_gap = !before_first.is_empty() && lower.iter().any(has);
    for layer in from_first {
        let found = layer.by_name.get(name);
        has_gap |= !found.is_some_and(|bitmap| bitmap.is_enabled);
        let Some(bitmap) = found else { continue };
        planned.is_consistent &= bitmap.is_consistent;
        planned.sources.push(BitSource {
            file: layer.file,
            header: layer.header.clone(),
            table_offset: bitmap.table_offset,
            granularity_bits: bitmap.granularity_bits,
        });
    }
    planned.is_consistent &= !(has_gap && newest.is_enabled);
    if !planned.is_consistent {
        planned.sources.clear();
    }
    Some(planned)
}
