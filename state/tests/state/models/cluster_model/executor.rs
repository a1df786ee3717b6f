//! Executes work orders on the simulated storage, fully or partly, at once or late. It is written from the meaning of
//! the orders and not from the worker's implementation.

use super::storage::BLOCK;
use super::storage::Blocks;
use super::storage::Directory;
use super::storage::File;
use super::storage::Storage;
use crate::world::catalog_in;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::Id;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Assignment;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::LayerSource;
use sdm_proto::order::LocalPlacement;
use sdm_proto::order::NewPlacement;
use sdm_proto::order::Order;
use sdm_proto::order::Source;
use sdm_proto::order::Stream;
use sdm_proto::order::VolumeSpec;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use std::collections::BTreeMap;

/// How far an attempt comes before it stops.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reach {
    /// To its end.
    End,
    /// Everything is built, but nothing is published.
    Unpublished,
}

/// An attempt. Its identity is written into the mark of everything it creates.
#[derive(Clone, Copy)]
struct Attempt {
    token: Token,
    txn: TxnId,
    reach: Reach,
}

/// The domain, unless another worker serves it, and the placement that an order reads.
type SourceDirectory = (Option<DomainId>, Uuid);

fn id<K>(uuid: Uuid) -> Id<K> {
    Id::from_uuid(uuid)
}

fn token(text: &str) -> Token {
    text.parse().expect("a token")
}

fn rows_of(specs: &[VolumeSpec]) -> Vec<CatalogVolume> {
    specs.iter().map(VolumeSpec::unplaced).collect()
}

/// Returns the hash by which a mark refers to a catalog.
pub fn hash_of(catalog: &DomainCatalog) -> String {
    format!("detached at {}", catalog.detached_at)
}

/// Returns the metadata stored beside a placement's files.
pub fn words_of(disk: &str, about: &str, volumes: &[CatalogVolume]) -> String {
    let rows: Vec<String> = volumes
        .iter()
        .map(|row| format!("{} over {:?}, {} bytes, legal {}", row.volume, row.parent, row.virtual_size, !row.illegal))
        .collect();
    format!("{disk} ({about}): {}", rows.join("; "))
}

/// Executes the order and returns its report, or `None` if it only serves another worker.
pub fn do_order(storage: &mut Storage, assignment: &Assignment, reach: Reach, sent: Option<&Blocks>) -> Option<Report> {
    let own = Attempt { token: assignment.token, txn: assignment.txn, reach };
    let domain = id(assignment.order.domain().domain);
    let local = |at: &LocalPlacement| (Some(id(at.domain.domain)), at.placement);
    let pulled = if let Some(Stream::Pull(from)) = &assignment.stream { Some((None, from.placement)) } else { None };
    let done = match &assignment.order {
        Order::SendPlacement(order) if !order.is_export => return None,
        Order::CreateDomain(order) => {
            if reach == Reach::End {
                storage.domains.entry(domain).or_default().name.clone_from(&order.description);
            }
            Ok(Vec::new())
        }
        Order::CreateDisk(order) => {
            build(storage, own, &order.placement, None, &vec![LayerSource::Fresh; order.placement.volumes.len()])
        }
        Order::BuildChain(order) => {
            let source = order.source.as_ref().map(|source| local(&source.at)).or(pulled);
            build(storage, own, &order.placement, source, &order.layers)
        }
        Order::BuildPlacement(order) => match (&order.source, pulled) {
            (Source::Local(at), _) => copy(storage, own, &order.placement, local(at)),
            (_, Some(source)) => copy(storage, own, &order.placement, source),
            (_, None) => receive(storage, own, &order.placement, sent),
        },
        Order::SendPlacement(order) => {
            result(storage, domain, &order.placement.to_string(), &order.volumes[0]).map(|result| vec![result])
        }
        Order::HashVolume(order) => {
            result(storage, domain, &order.at.placement.to_string(), &order.volume).map(|result| vec![result])
        }
        Order::ResizeVolume(order) => {
            match grow(storage, domain, (id(order.placement), token(&order.token)), &order.leaf, order.virtual_bytes) {
                Err("linked") => {
                    let refusal =
                        Refusal::new(Class::Precondition, Reason::VolumeShared, "an older directory links it");
                    return Some(Report::Refused(refusal));
                }
                grown => grown,
            }
        }
        Order::MergeInPlace(order) => {
            merge(storage, domain, (id(order.placement), token(&order.token)), &order.volumes, order.settle_only)
        }
        Order::ProjectPlacement(order) => {
            let words = words_of(&order.disk_name, &order.disk_description, &rows_of(&order.volumes));
            project(storage, domain, (id(order.placement), token(&order.token)), words)
        }
        Order::DeletePlacement(order) => delete(storage, domain, (order.placement.map(id), token(&order.token))),
        Order::DeleteDomain(_) | Order::FormatDomain(_) => {
            storage.domains.remove(&domain);
            Ok(Vec::new())
        }
        Order::RenameDomain(order) => {
            storage.open(domain).map(|place| place.name.clone_from(&order.description)).map(|()| Vec::new())
        }
        Order::DetachDomain(order) => detach(storage, domain, &catalog_in(&order.catalog)),
        Order::AttachDomain(order) => {
            let Some(place) = storage.domains.get_mut(&domain) else { return Some(failed("no such domain")) };
            if place.given_up.as_ref().is_some_and(|left| hash_of(left) != order.catalog_blake3) {
                let refusal = Refusal::new(Class::Precondition, Reason::CatalogChanged, "it was detached once more");
                return Some(Report::Refused(refusal));
            }
            place.given_up = None;
            place.name.clone_from(&order.description);
            Ok(Vec::new())
        }
        _ => Ok(Vec::new()),
    };
    Some(match done {
        Ok(volumes) => Report::Done { volumes, bytes: BLOCK },
        Err(why) => failed(why),
    })
}

/// Returns the report for a failed storage call.
pub fn failed(why: &str) -> Report {
    Report::Failed { reason: "IO_FAILED".into(), message: why.into(), hint: String::new() }
}

fn result(storage: &Storage, domain: DomainId, dir: &str, row: &CatalogVolume) -> Result<VolumeResult, &'static str> {
    let file = storage.file(domain, dir, id(row.volume)).ok_or("a file is missing")?;
    Ok(VolumeResult {
        volume: id(row.volume),
        virtual_size: file.size,
        file_size: file.size,
        allocated_bytes: file.blocks.len() as u64 * BLOCK,
        blake3: Some(storage.hash(file)),
        digest: None,
    })
}

fn temporary_name(token: Token) -> String {
    token.temporary_name(ClusterId::default())
}

/// Publishes what was built; what the same attempt published before is left as it is.
fn publish(
    storage: &mut Storage,
    own: Attempt,
    new: &NewPlacement,
    rows: &[CatalogVolume],
    files: BTreeMap<VolumeId, usize>,
) -> Result<Vec<VolumeResult>, &'static str> {
    let words = words_of(&new.disk_name, &new.disk_description, rows);
    let place = storage.open(id(new.domain.domain))?;
    let name = if own.reach == Reach::End { new.placement.to_string() } else { temporary_name(own.token) };
    place.dirs.remove(&temporary_name(own.token));
    place.dirs.entry(name.clone()).or_insert(Directory { creator: own.token, txn: own.txn, files, words });
    rows.iter().map(|row| result(storage, id(new.domain.domain), &name, row)).collect()
}

fn build(
    storage: &mut Storage,
    own: Attempt,
    new: &NewPlacement,
    source: Option<SourceDirectory>,
    layers: &[LayerSource],
) -> Result<Vec<VolumeResult>, &'static str> {
    storage.open(id(new.domain.domain))?;
    let from = source.map(|source| source_of(storage, source)).transpose()?;
    let number = |id: &VolumeId| {
        from.as_ref().and_then(|dir: &Directory| dir.files.get(id)).copied().ok_or("the source lacks a file")
    };
    let mut files = BTreeMap::new();
    let rows = rows_of(&new.volumes);
    for (row, layer) in rows.iter().zip(layers) {
        let empty =
            File { format: row.format, size: row.virtual_size, backing: row.parent.map(id), blocks: BTreeMap::new() };
        let file = match layer {
            LayerSource::Link => {
                // After an in-place merge, the header names the backing file of the merged layer.
                let file = number(&id(row.volume))?;
                storage.files[file].backing = row.parent.map(id);
                file
            }
            LayerSource::Fresh => storage.add(empty),
            LayerSource::Changes(_) | LayerSource::Received(_) => unreachable!("these histories have no backups"),
            LayerSource::LinkCopy(_) | LayerSource::Mirror => unreachable!("these histories have no relocations"),
            LayerSource::Bytes { volume } => {
                let copied = storage.files[number(&id(*volume))?].clone();
                storage.add(copied)
            }
            LayerSource::Flatten { volumes } => {
                let numbers = volumes.iter().map(|volume| number(&id(*volume))).collect::<Result<Vec<_>, _>>()?;
                let read: Vec<&File> = numbers.iter().map(|number| &storage.files[*number]).collect();
                let blocks = storage.flattened(&read);
                storage.add(File { blocks, ..empty })
            }
        };
        files.insert(id(row.volume), file);
    }
    let mut results = publish(storage, own, new, &rows, files)?;
    for (layer, result) in layers.iter().zip(&mut results) {
        // Linked layers are not read.
        if matches!(layer, LayerSource::Link | LayerSource::Fresh) {
            result.blake3 = None;
        }
    }
    Ok(results)
}

/// Returns the source directory. Its contents are the same whether it is read locally or served.
fn source_of(storage: &mut Storage, (domain, placement): SourceDirectory) -> Result<Directory, &'static str> {
    let name = placement.to_string();
    let ours = |place: &&super::storage::Place| place.given_up.is_none() && place.dirs.contains_key(&name);
    let place = match domain {
        Some(domain) => storage.domains.get(&domain).filter(ours),
        None => storage.domains.values().find(ours),
    };
    place.and_then(|place| place.dirs.get(&name)).cloned().ok_or("the source is not there")
}

fn copy(
    storage: &mut Storage,
    own: Attempt,
    new: &NewPlacement,
    source: SourceDirectory,
) -> Result<Vec<VolumeResult>, &'static str> {
    storage.open(id(new.domain.domain))?;
    let from = source_of(storage, source)?;
    let rows = &rows_of(&new.volumes);
    let mut files = BTreeMap::new();
    for row in rows {
        let copied = storage.files[*from.files.get(&id(row.volume)).ok_or("the source lacks a file")?].clone();
        files.insert(id(row.volume), storage.add(copied));
    }
    publish(storage, own, new, rows, files)
}

fn receive(
    storage: &mut Storage,
    own: Attempt,
    new: &NewPlacement,
    sent: Option<&Blocks>,
) -> Result<Vec<VolumeResult>, &'static str> {
    storage.open(id(new.domain.domain))?;
    let row = new.volumes[0].unplaced();
    let blocks = sent.cloned().ok_or("there is no sender")?;
    let file = storage.add(File { format: row.format, size: row.file_bytes, backing: None, blocks });
    // The virtual size is known only after the data has arrived.
    let row = CatalogVolume { virtual_size: row.file_bytes, ..row };
    publish(storage, own, new, std::slice::from_ref(&row), BTreeMap::from([(id(row.volume), file)]))
}

fn grow(
    storage: &mut Storage,
    domain: DomainId,
    (placement, creator): (PlacementId, Token),
    row: &CatalogVolume,
    size: u64,
) -> Result<Vec<VolumeResult>, &'static str> {
    let name = placement.to_string();
    let place = storage.open(domain)?;
    let dir = place.dirs.get(&name).filter(|dir| dir.creator == creator).ok_or("another directory")?;
    let number = *dir.files.get(&id(row.volume)).ok_or("the file is missing")?;
    if storage.links(number) > 1 {
        return Err("linked");
    }
    let file = &mut storage.files[number];
    file.size = file.size.max(size);
    Ok(vec![VolumeResult { blake3: None, ..result(storage, domain, &name, row)? }])
}

/// Copies missing blocks from the parent into the top volume in place. Guest data does not change.
fn merge(
    storage: &mut Storage,
    domain: DomainId,
    (placement, creator): (PlacementId, Token),
    volumes: &[CatalogVolume],
    settle_only: bool,
) -> Result<Vec<VolumeResult>, &'static str> {
    let name = placement.to_string();
    let place = storage.open(domain)?;
    let dir = place.dirs.get(&name).filter(|dir| dir.creator == creator).ok_or("another directory")?;
    let [.., base, top] = volumes else { return Err("two volumes are merged") };
    let number = |row: &CatalogVolume| dir.files.get(&id(row.volume)).copied().ok_or("the file is missing");
    let (base, child) = (number(base)?, number(top)?);
    if !settle_only {
        let blocks = storage.flattened(&[&storage.files[base], &storage.files[child]]);
        storage.files[child].blocks = blocks;
    }
    Ok(vec![VolumeResult { blake3: None, ..result(storage, domain, &name, top)? }])
}

fn project(
    storage: &mut Storage,
    domain: DomainId,
    (placement, creator): (PlacementId, Token),
    words: String,
) -> Result<Vec<VolumeResult>, &'static str> {
    let place = storage.open(domain)?;
    let dir = place.dirs.get_mut(&placement.to_string()).filter(|dir| dir.creator == creator);
    dir.ok_or("another directory")?.words = words;
    Ok(Vec::new())
}

fn delete(
    storage: &mut Storage,
    domain: DomainId,
    (placement, creator): (Option<PlacementId>, Token),
) -> Result<Vec<VolumeResult>, &'static str> {
    let place = storage.open(domain)?;
    place.dirs.remove(&temporary_name(creator));
    let name = placement.map(|id| id.to_string()).unwrap_or_default();
    if place.dirs.get(&name).is_some_and(|dir| dir.creator == creator) {
        place.dirs.remove(&name);
    }
    Ok(Vec::new())
}

fn detach(storage: &mut Storage, domain: DomainId, catalog: &DomainCatalog) -> Result<Vec<VolumeResult>, &'static str> {
    let place = storage.domains.get_mut(&domain).ok_or("no such domain")?;
    if place.given_up.as_ref().is_some_and(|left| left.detached_at != catalog.detached_at) {
        return Err("it was given up before");
    }
    place.given_up = Some(catalog.clone());
    Ok(Vec::new())
}

/// A guest writes a block of the file that its host has open.
pub fn guest_writes(storage: &mut Storage, file: usize, block: u64, write: u64) -> bool {
    let Some(file) = storage.files.get_mut(file).filter(|file| block < file.size / BLOCK) else { return false };
    _ = file.blocks.insert(block, write);
    true
}
