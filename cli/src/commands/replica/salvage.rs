//! Reads what is left of a damaged point's disk, and finds the ranges that may be wrong.
//!
//! A digest covers a whole file, so every range counts that a damaged file supplies. If a file's tables are damaged or
//! absent, every range counts that no layer above it supplies.

use crate::context::Context;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::bytes_text;
use crate::transfer::import::ImageFormat;
use crate::transfer::import::qcow2_has_data_file;
use crate::transfer::import::qemu_img::Node;
use crate::transfer::import::qemu_img::require_installed;
use crate::transfer::import::temporary_directory;
use crate::transfer::import::unwritable;
use sdm_mirror::directory::StoredChain;
use sdm_mirror::directory::StoredDisk;
use sdm_mirror::directory::StoredFile;
use sdm_mirror::stored_files::Depth;
use sdm_mirror::stored_files::FileTests;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use serde_json::Value;
use serde_json::json;
use std::io::Read;
use std::path::Path;
use tempfile::NamedTempFile;

/// The text lists this many ranges of a disk. JSON has all of them.
const LISTED_MAX: usize = 10;

/// The readable data of a damaged chain.
pub(super) struct Salvaged {
    /// A qcow2 image without a backing file.
    pub image: NamedTempFile,
    pub ranges: Vec<DoubtfulRange>,
}

/// Guest addresses whose data may be wrong.
#[derive(Clone, Copy, Serialize)]
pub(super) struct DoubtfulRange {
    start: u64,
    length: u64,
}

/// Best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Sound,
    WrongData,
    WrongTables,
    Unreadable,
}

/// An entry of `qemu-img map`.
#[derive(Deserialize)]
struct Extent {
    start: u64,
    length: u64,
    /// 0 is the top layer.
    depth: usize,
    /// Whether any layer holds the range. Before QEMU 6.1, the next field must tell.
    present: Option<bool>,
    data: bool,
}

/// The image of these files, which are sorted base first. No name in a header is followed.
fn node<'p>(name: &str, paths: impl IntoIterator<Item = &'p Path>) -> Node {
    let mut options = Value::Null;
    for path in paths {
        let file = json!({"driver": "file", "filename": path.to_string_lossy()});
        options = json!({"driver": "qcow2", "file": file, "backing": options});
    }
    Node { name: name.to_owned(), format: ImageFormat::Qcow2, options }
}

async fn condition_of(file: &StoredFile, tests: &mut FileTests) -> Result<Condition, Failure> {
    if tests.defect(file, Depth::Digest).await?.is_none() {
        return Ok(Condition::Sound);
    }
    let mut head = Vec::new();
    let is_read = std::fs::File::open(&file.path).and_then(|opened| opened.take(512).read_to_end(&mut head)).is_ok();
    let layer = node(&file.volume, [file.path.as_path()]);
    // A header with a data file would make qemu-img read another file of this host.
    if !is_read || qcow2_has_data_file(&head) || layer.info().await.is_err() {
        return Ok(Condition::Unreadable);
    }
    let is_whole = tests.defect(file, Depth::Presence).await?.is_none();
    Ok(if is_whole && layer.is_consistent().await { Condition::WrongData } else { Condition::WrongTables })
}

/// The chain with the most sound files at its top, and the condition of each of its files.
async fn best_chain<'d>(
    disk: &'d StoredDisk,
    tests: &mut FileTests,
) -> Result<Option<(&'d StoredChain, Vec<Condition>)>, Failure> {
    let mut candidates = Vec::new();
    for chain in &disk.chains {
        let mut conditions = Vec::new();
        for file in &chain.files {
            conditions.push(condition_of(file, tests).await?);
        }
        if conditions.iter().any(|condition| *condition != Condition::Unreadable) {
            candidates.push((chain, conditions));
        }
    }
    Ok(candidates.into_iter().min_by(|(_, first), (_, second)| first.iter().rev().cmp(second.iter().rev())))
}

/// `layers` are sorted base first, and `size` is the disk's virtual size.
async fn doubtful_ranges(name: &str, layers: &[(&Path, Condition)], size: u64) -> Result<Vec<DoubtfulRange>, Failure> {
    let first_known =
        layers.iter().rposition(|(_, condition)| *condition >= Condition::WrongTables).map_or(0, |at| at + 1);
    let known = &layers[first_known..];
    if known.is_empty() {
        return Ok(vec![DoubtfulRange { start: 0, length: size }]);
    }
    let image = node(name, known.iter().map(|(path, _)| *path));
    let extents: Vec<Extent> = serde_json::from_value(image.map().await?)
        .map_err(|error| image.unreadable(&format!("qemu-img map: {error}")))?;
    let mut ranges: Vec<DoubtfulRange> = Vec::new();
    for Extent { start, length, depth, present, data } in extents {
        let is_doubtful = if present.unwrap_or(data) {
            known.iter().rev().nth(depth).is_none_or(|(_, condition)| *condition != Condition::Sound)
        } else {
            first_known > 0
        };
        if !is_doubtful {
            continue;
        }
        match ranges.last_mut() {
            Some(last) if last.start + last.length == start => last.length += length,
            Some(_) | None => ranges.push(DoubtfulRange { start, length }),
        }
    }
    Ok(ranges)
}

/// Converts the disk's least damaged chain to a temporary image, and warns of its doubtful ranges.
pub(super) async fn salvage(
    context: &Context,
    disk: &StoredDisk,
    tests: &mut FileTests,
) -> Result<(StoredChain, Salvaged), Failure> {
    let name = disk.source.as_str();
    require_installed(name, ImageFormat::Qcow2).await?;
    let Some((chain, conditions)) = best_chain(disk, tests).await? else {
        let message = format!("no file of disk {name} at this point can be read");
        return Err(Refusal::new(Class::NotFound, Reason::FileNotFound, message)
            .hint("restore the other disks with --disks, or restore from a mirror with --dir")
            .into());
    };
    let layers: Vec<(&Path, Condition)> = chain.files.iter().map(|file| file.path.as_path()).zip(conditions).collect();
    let readable = layers.iter().filter(|(_, condition)| *condition != Condition::Unreadable).map(|(path, _)| *path);
    let source = node(name, readable.clone());
    // `qemu-img info` takes no backing files.
    let size = node(name, readable.rev().take(1)).info().await?["virtual-size"].as_u64().unwrap_or_default();
    let ranges = doubtful_ranges(name, &layers, size).await?;
    let image = NamedTempFile::new_in(temporary_directory()).map_err(|error| unwritable(&error))?;
    let mut progress = Progress::begin(&format!("salvage {name}"), context.printer.format);
    progress.state("reading the damaged point");
    source.salvage(&image.path().to_string_lossy()).await?;
    drop(progress);
    let message = format!("disk {name} is damaged at this point, and {} of it may be wrong", total_text(&ranges));
    context.printer.warn(&message, "check the guest's file systems and data before you rely on them");
    Ok((chain.clone(), Salvaged { image, ranges }))
}

fn total_text(ranges: &[DoubtfulRange]) -> String {
    bytes_text(ranges.iter().map(|range| range.length).sum())
}

pub(super) fn ranges_text(disk: &str, ranges: &[DoubtfulRange]) -> String {
    let mut text = format!("{} of disk {disk} may be wrong:\n", total_text(ranges));
    for DoubtfulRange { start, length } in ranges.iter().take(LISTED_MAX) {
        text += &format!("  bytes {start} to {}\n", start + length - 1);
    }
    if ranges.len() > LISTED_MAX {
        text += &format!("  and {} more ranges, which -o json lists\n", ranges.len() - LISTED_MAX);
    }
    text
}
