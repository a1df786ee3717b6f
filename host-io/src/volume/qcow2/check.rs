//! The full check of an image: header, tables and refcounts.

use super::Backing;
use super::Header;
use super::Qcow2Error;
use super::bitmaps::directory::each_structure;
use super::cluster_usage::ClusterUsage;
use super::image::CachedHead;
use super::image::Image;
use super::refcounts::RefcountBlock;
use super::refcounts::claim_refcounts;
use super::refcounts::compare;
use super::snapshots::claim_snapshots;
use super::tables::L1Table;
use super::tables::L2Tables;
use super::tables::check_copied;
use super::tables::collect_l2_tables;
use super::tables::refer_l2_table;
use crate::order::CancelFlag;
use crate::order::Qcow2Facts;

/// Fully checks an image that must have no backing file. Leaks are reported and are not errors.
pub fn check<I: Image + ?Sized>(image: &I, cancel: &CancelFlag) -> Result<Qcow2Facts, Qcow2Error> {
    check_layer(image, Backing::None, cancel).map(|(_, facts)| facts)
}

/// Fully checks one layer of a chain, without reading its backing file. Leaks are reported and are not errors.
pub fn check_layer<I: Image + ?Sized>(
    image: &I,
    backing: Backing<'_>,
    cancel: &CancelFlag,
) -> Result<(Header, Qcow2Facts), Qcow2Error> {
    count_layer(image, backing, cancel).map(|(header, facts, _)| (header, facts))
}

/// Checks a layer that will only be read. Unlike [`check_layer`] it accepts a dirty image, and then ignores the
/// refcounts and COPIED flags, which only a writer uses.
pub fn check_layer_for_reading<I: Image + ?Sized>(
    image: &I,
    backing: Backing<'_>,
    cancel: &CancelFlag,
) -> Result<(Header, Qcow2Facts), Qcow2Error> {
    let image = &CachedHead::of_first_tables(image)?;
    let header = Header::read_layer(image, backing)?;
    if !header.dirty {
        return check_layer(image, backing, cancel);
    }
    let facts = facts(&header, 0, count_references(image, &header, cancel)?.data_clusters);
    Ok((header, facts))
}

/// Does what [`check_layer`] does, and also returns the references to each cluster.
pub(super) fn count_layer<I: Image + ?Sized>(
    image: &I,
    backing: Backing<'_>,
    cancel: &CancelFlag,
) -> Result<(Header, Qcow2Facts, ClusterUsage), Qcow2Error> {
    let image = &CachedHead::of_first_tables(image)?;
    let header = Header::read_layer(image, backing)?.require_clean()?;
    let References { usage, blocks, data_clusters, has_shared } = count_references(image, &header, cancel)?;
    let leaked_clusters = compare(image, &header, &blocks, &usage, cancel)?;
    // A wrong COPIED flag is only harmful on a shared cluster.
    if has_shared {
        let active = L1Table { offset: header.l1_offset, entries: header.l1_entries };
        check_copied(image, &header, active, &usage, cancel)?;
    }
    let facts = facts(&header, leaked_clusters, data_clusters);
    Ok((header, facts, usage))
}

/// What the tables of an image refer to.
#[derive(Debug)]
pub(super) struct References {
    pub usage: ClusterUsage,
    pub blocks: Vec<RefcountBlock>,
    data_clusters: u64,
    /// Whether a data cluster or an L2 table has more than one reference.
    has_shared: bool,
}

/// Checks the structure of all tables and counts their references. Does not read the stored refcounts.
pub(super) fn count_references<I: Image + ?Sized>(
    image: &I,
    header: &Header,
    cancel: &CancelFlag,
) -> Result<References, Qcow2Error> {
    count_into(ClusterUsage::new(image.bytes(), header.cluster_bits)?, image, header, cancel)
}

pub(super) fn count_into<I: Image + ?Sized>(
    mut usage: ClusterUsage,
    image: &I,
    header: &Header,
    cancel: &CancelFlag,
) -> Result<References, Qcow2Error> {
    usage.claim("the header", 0, header.cluster_bytes().min(image.bytes()), 1)?;
    let blocks = claim_refcounts(image, header, &mut usage)?;
    let active = L1Table { offset: header.l1_offset, entries: header.l1_entries };
    usage.claim("the L1 table", active.offset, u64::from(active.entries) * 8, 1)?;
    let snapshots = claim_snapshots(image, header, &mut usage)?;
    each_structure(image, header, &mut |what, offset, length| usage.claim(what, offset, length, 1))?;
    let mut l2_tables = L2Tables::new();
    for l1 in snapshots.iter().chain([&active]) {
        if cancel.is_set() {
            return Err(Qcow2Error::Cancelled);
        }
        collect_l2_tables(image, header, *l1, &mut l2_tables)?;
    }
    for (offset, times) in &l2_tables {
        usage.claim("an L2 table", *offset, header.cluster_bytes(), *times)?;
    }
    let mut data_clusters = 0_u64;
    let (offsets, times): (Vec<u64>, Vec<u16>) = l2_tables.into_iter().unzip();
    image.read_tables(&offsets, header.cluster_bytes() as usize, &mut |index, table| {
        if cancel.is_set() {
            return Err(Qcow2Error::Cancelled);
        }
        let clusters = refer_l2_table(&table, header, times[index], &mut usage)?;
        data_clusters = data_clusters.saturating_add(clusters);
        Ok(())
    })?;
    let has_shared = usage.has_shared() || times.iter().any(|times| *times > 1);
    Ok(References { usage, blocks, data_clusters, has_shared })
}

fn facts(header: &Header, leaked_clusters: u64, data_clusters: u64) -> Qcow2Facts {
    let bitmaps = header.bitmaps.as_ref().map_or(0, |bitmaps| bitmaps.count);
    let features = [
        ("extended-l2", header.extended_l2),
        ("lazy-refcounts", header.lazy_refcounts),
        ("bitmaps", bitmaps > 0),
        ("snapshots", header.snapshots > 0),
    ];
    Qcow2Facts {
        version: header.version,
        virtual_bytes: header.virtual_bytes,
        cluster_bytes: header.cluster_bytes(),
        compression: header.compression.as_str().to_owned(),
        features: features.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| (*name).to_owned()).collect(),
        snapshots: header.snapshots,
        bitmaps,
        leaked_clusters,
        data_clusters,
    }
}
