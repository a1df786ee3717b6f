//! Checks fencing at the storage. Each change is checked against the order that made it, when it takes effect:
//!
//! - An attempt writes only under its own temporary name, and publishes once, under its own placement id.
//! - It takes files only from the attempt that it resumes.
//! - Only orders meant for it write or unlink anything in a published placement.
//! - A deletion renames its placement before it empties it, unless the storage has no space for that rename.
//! - Only an order that carries a new stamp changes the stamps of that placement.
//! - A missing `.lease` may be added to a published placement, but none is changed, replaced or removed there.
//! - Nothing is written through a hard link to another placement.
//! - No attempt writes a volume in place after a later attempt has opened it for that.

use sdm_host_io::order::BuildChain;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::PlacementMap;
use sdm_proto::stamp::Stamp;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

const DOT: &str = ".sdm-";

const DELETE: &str = "delete";

/// The kind of orders that change a whole domain. They may change any file but volumes and their leases.
const DOMAIN: &str = "domain";

const GUEST: &str = "guest";

const MAP: &str = "map";

const READ: &str = "read";

const LEASE: &str = ".lease";

const CHANGES_MAX: usize = 4_000;

/// What an order may change.
#[derive(Clone, Debug, Default)]
pub struct OrderLabel {
    pub worker: String,
    pub kind: &'static str,
    /// The temporary names under which it may change anything.
    dots: Vec<String>,
    /// The temporary name from which it may move files.
    resumes: Option<String>,
    /// The placement that it may publish.
    publishes: Option<String>,
    /// The placement that it may delete.
    deletes: Option<String>,
    /// The placement in which it may write `.meta` files.
    projects: Option<String>,
    /// The placement in which it may set the switch mark.
    switches: Option<String>,
    /// The placement that it may stamp.
    stamps: Option<String>,
    /// The placement and volume that it may write in place.
    in_place: Option<(String, String)>,
    /// The attempt's token. Later attempts have greater tokens.
    pub attempt: Option<Token>,
    /// The maps of a block domain whose extents and slots it may write.
    pub maps: Vec<PlacementMap>,
    /// Further allocations that it may write, and extend from its host's reserve.
    pub allocations: Vec<Token>,
    /// The reserve in which a seal may write, whichever host has it.
    pub sealed_reserve: ExtentSet,
    /// The LUN that it removes from its domain, and wipes.
    pub removed_lun: Option<String>,
    /// Whether this module knows the rules for this kind of order.
    has_rules: bool,
}

impl OrderLabel {
    pub fn of(worker: &str, order: &Order) -> Self {
        let granted = order.domain().extents.iter().flat_map(|granted| &granted.maps);
        let is_written = |map: &&PlacementMap| order.new_placement().is_none_or(|new| new.placement == map.placement);
        let maps = granted.filter(is_written).cloned().collect();
        let mut stamp_orders = order.domains().into_iter().flat_map(|root| &root.stamps);
        let stamps = stamp_orders.find(|order| order.new.is_some()).map(|order| order.placement.to_string());
        let base = Self { worker: worker.to_owned(), maps, stamps, has_rules: true, ..Self::default() };
        let building = |kind, placement: &NewPlacement| Self {
            kind,
            dots: vec![placement.temporary_name()],
            resumes: order.resume_point().map(|point| point.temporary_name.clone()),
            publishes: Some(placement.placement.to_string()),
            attempt: placement.token.parse().ok(),
            ..base.clone()
        };
        match order {
            Order::CreateDisk(order) => building("create", &order.placement),
            Order::BuildPlacement(order) => building("build", &order.placement),
            Order::BuildChain(order) => {
                // A repair also runs if the new placement got no extents.
                let granted = order
                    .placement
                    .domain
                    .extents
                    .iter()
                    .flat_map(|granted| &granted.maps)
                    .flat_map(|map| &map.volumes);
                let repaired = granted.filter(|mapped| Some(mapped.allocation.volume) == order.repair);
                let allocations = repaired.map(|mapped| mapped.allocation.id).collect();
                let switches = order.drops_leaf().then(|| order.placement.placement.to_string());
                Self { in_place: written_in_place(order), allocations, switches, ..building("chain", &order.placement) }
            }
            Order::DeletePlacement(order) => Self {
                kind: DELETE,
                dots: vec![order.temporary_name.clone(), order.deletion_name.clone()],
                deletes: order.placement.map(|placement| placement.to_string()),
                ..base
            },
            Order::DiscardExtents(_) => Self { kind: DELETE, ..base },
            Order::ProjectPlacement(order) => {
                Self { kind: "project", projects: Some(order.placement.to_string()), ..base }
            }
            Order::ResizeVolume(order) => {
                let in_place = Some((order.placement.to_string(), order.leaf.volume.to_string()));
                let attempt = order.attempt.parse().ok();
                Self { kind: "resize", projects: Some(order.placement.to_string()), in_place, attempt, ..base }
            }
            Order::MergeInPlace(order) => {
                let child = order.volumes.last().map(|known| known.volume.to_string());
                let in_place = child.map(|volume| (order.placement.to_string(), volume));
                Self { kind: "merge", in_place, attempt: order.attempt.parse().ok(), ..base }
            }
            Order::CommitLayer(order) if order.is_in_place() => {
                let lower = order.volumes.first().map(|known| known.volume.to_string());
                let in_place = lower.map(|volume| (order.at.placement.to_string(), volume));
                // It records the commit in the lower volume's `.meta` file.
                let projects = Some(order.at.placement.to_string());
                Self { kind: "merge", projects, in_place, attempt: order.attempt.parse().ok(), ..base }
            }
            Order::ProbeDomain(_)
            | Order::SendPlacement(_)
            | Order::InspectDomain(_)
            | Order::InspectLuns(_)
            | Order::QueryLuns(_)
            | Order::RequireNoWriter(_)
            | Order::CheckPlacements(_)
            | Order::MeasureLeaves(_)
            | Order::CommitLayer(_)
            | Order::HashVolume(_) => Self { kind: READ, ..base },
            Order::InitLeases(_) => Self { kind: "leases", ..base },
            Order::RenameDomain(_)
            | Order::ReadCatalog(_)
            | Order::DetachDomain(_)
            | Order::WriteCatalog(_)
            | Order::AttachDomain(_)
            | Order::AttachLuns(_)
            | Order::RepairDomain(_)
            | Order::AcceptLuns(_)
            | Order::RestoreGroup(_)
            | Order::AdoptImages(_) => Self { kind: DOMAIN, ..base },
            Order::ReduceDomain(order) => Self { kind: DOMAIN, removed_lun: Some(order.path.clone()), ..base },
            Order::MapVolumes(order) => {
                let allocations = order.volumes.iter().map(|volume| volume.allocation.id).collect();
                Self { kind: MAP, allocations, ..base }
            }
            Order::SealVolume(order) => Self {
                kind: "seal",
                allocations: vec![order.allocation.id],
                sealed_reserve: order.reserve.clone(),
                ..base
            },
            Order::Live(_) => {
                let granted = order.domains().into_iter().flat_map(|root| root.extents.clone());
                Self {
                    kind: "other",
                    has_rules: false,
                    maps: granted.flat_map(|granted| granted.maps).collect(),
                    ..base
                }
            }
            _ => Self { kind: "other", has_rules: false, ..base },
        }
    }

    pub fn of_guest(worker: &str, allocation: Token) -> Self {
        Self { worker: worker.to_owned(), kind: GUEST, allocations: vec![allocation], ..Self::default() }
    }

    pub fn is_in_place(&self) -> bool {
        self.in_place.is_some()
    }

    /// Whether it may write the volume with this id in place.
    pub fn changes_volume(&self, volume: &str) -> bool {
        self.in_place.as_ref().is_some_and(|(_, own)| own == volume)
    }

    pub fn may_stamp(&self, placement: &str) -> bool {
        self.stamps.as_deref() == Some(placement)
    }

    pub fn changes_domain(&self) -> bool {
        self.kind == DOMAIN
    }

    /// Whether it is a guest's write, or the growth of its volume.
    pub fn serves_guest(&self) -> bool {
        self.kind == GUEST || self.kind == MAP
    }

    pub fn is_deletion(&self) -> bool {
        self.kind == DELETE
    }

    /// Whether the path is the published volume that the order may write, directly or through a link.
    pub fn writes_in_place(&self, path: &str) -> bool {
        let is_own = |(dir, name): (&str, &str)| {
            self.in_place.as_ref().is_some_and(|(placement, volume)| placement == dir && volume == name)
        };
        place(path).is_some_and(is_own) || self.rebases(path)
    }

    /// Whether this path is a link, in the attempt's own directory, to the volume that it may write in place.
    fn rebases(&self, path: &str) -> bool {
        let own = place(path).filter(|(dir, _)| self.dots.iter().any(|dot| dot == dir));
        own.is_some_and(|(_, name)| self.in_place.as_ref().is_some_and(|(_, volume)| volume == name))
    }
}

/// The volume of the source that is repaired, or whose header is changed through its link in the attempt's directory.
fn written_in_place(order: &BuildChain) -> Option<(String, String)> {
    let source = order.source.as_ref()?;
    Some((source.at.placement.to_string(), order.rebase.or(order.repair)?.to_string()))
}

/// A change to the storage, with full paths.
#[derive(Clone, Debug)]
pub enum Change {
    Create(String),
    Link(String),
    Write(String),
    Rename(String, String),
    Remove(String),
}

/// Splits a path into the directory under `images/` and the rest.
fn place(path: &str) -> Option<(&str, &str)> {
    let (_, beneath) = path.split_once("/images/")?;
    Some(beneath.split_once('/').unwrap_or((beneath, "")))
}

#[derive(Debug, Default)]
struct Entries {
    lines: Vec<String>,
    broken: Vec<String>,
    /// The worker that published each placement.
    published: BTreeMap<String, String>,
    taken: BTreeSet<String>,
    linked: BTreeSet<String>,
    /// Directories whose deletion has begun, and those that an attempt changed afterwards.
    deletion_start: BTreeSet<String>,
    made_late: BTreeSet<String>,
    /// The placements that a deletion could not rename, each with that deletion's temporary names.
    not_renamed: BTreeSet<(String, Vec<String>)>,
    /// Directories that were deleted since the last `take_deleted`.
    deleted: Vec<String>,
    /// The latest attempt that opened each volume to write in place.
    writers: BTreeMap<(String, String), Token>,
    /// The attempts that have completed a merge in place, or have read its size.
    merged: BTreeSet<Token>,
    changes: u64,
    repairs: u64,
    sent: u64,
    late: u64,
    /// The worker that last changed a new placement.
    builder: Option<String>,
}

/// The record of all storage changes, and of those that violate fencing.
#[derive(Clone, Debug)]
pub struct Journal {
    entries: Arc<Mutex<Entries>>,
    now_ns: Arc<AtomicU64>,
}

impl Journal {
    pub fn new(now_ns: Arc<AtomicU64>) -> Self {
        Self { entries: Arc::default(), now_ns }
    }

    pub fn begins(&self, order: &OrderLabel) {
        if order.kind == DELETE {
            let names = order.dots.iter().chain(&order.deletes).cloned();
            self.entries.lock().unwrap_or_else(PoisonError::into_inner).deletion_start.extend(names);
        }
    }

    /// Records that an attempt has opened its volume to write in place. No earlier attempt may write after that.
    pub fn opens_in_place(&self, by: &OrderLabel) {
        if let (Some(volume), Some(attempt)) = (&by.in_place, by.attempt) {
            let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            let latest = entries.writers.entry(volume.clone()).or_insert(attempt);
            *latest = attempt.max(*latest);
        }
    }

    pub fn note_merged(&self, by: &OrderLabel) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).merged.extend(by.attempt);
    }

    pub fn has_merged(&self, attempt: Token) -> bool {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).merged.contains(&attempt)
    }

    pub fn count_repair(&self) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).repairs += 1;
    }

    pub fn repairs(&self) -> u64 {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).repairs
    }

    /// The directories that were deleted since the last call.
    pub fn take_deleted(&self) -> Vec<String> {
        std::mem::take(&mut self.entries.lock().unwrap_or_else(PoisonError::into_inner).deleted)
    }

    /// Whether this directory was created or changed after its deletion began. Only then may it escape the collector.
    pub fn was_made_late(&self, dir: &str) -> bool {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).made_late.contains(dir)
    }

    /// Lets a deletion empty its own placement under the published name. The placement counts as deleted from now on.
    pub fn note_rename_without_space(&self, by: &OrderLabel, from: &str) {
        let Some((dir, "")) = place(from) else { return };
        if by.deletes.as_deref() == Some(dir) {
            let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            entries.not_renamed.insert((dir.to_owned(), by.dots.clone()));
            entries.taken.insert(dir.to_owned());
            entries.deleted.push(dir.to_owned());
        }
    }

    /// Records and checks a change that took effect.
    pub fn note(&self, by: &OrderLabel, change: Change) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.changes += 1;
        if by.publishes.is_some() {
            entries.builder = Some(by.worker.clone());
        }
        note_dir(&mut entries, by, &change);
        let line =
            format!("{} ms {} {} {change:?}", self.now_ns.load(Ordering::Relaxed) / 1_000_000, by.worker, by.kind);
        if let Some(why) = check_change(&mut entries, by, &change) {
            entries.broken.push(format!("{why}: {line} (allowed: {by:?})"));
        }
        if entries.lines.len() < CHANGES_MAX {
            entries.lines.push(line);
        }
    }

    /// Records a write to a LUN, which `lun_writes` checks.
    pub fn note_lun_write(&self, by: &OrderLabel, lun: &str, range: &Range<u64>) {
        self.note(by, Change::Write(format!("{lun} {range:?}")));
    }

    /// Records a violation that the caller has found.
    pub fn report(&self, what: String) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).broken.push(what);
    }

    /// Call after a rollback, which issues the same tokens and names again.
    pub fn forget_attempts(&self) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.published.clear();
        entries.linked.clear();
        entries.writers.clear();
    }

    /// Counts a transfer of a placement between workers.
    pub fn sends(&self) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).sent += 1;
    }

    pub fn sent(&self) -> u64 {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).sent
    }

    /// The violations since the last call.
    pub fn take_broken(&self) -> Vec<String> {
        std::mem::take(&mut self.entries.lock().unwrap_or_else(PoisonError::into_inner).broken)
    }

    /// The numbers of changes, published placements and deleted placements.
    pub fn counts(&self) -> (u64, u64, u64) {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        (entries.changes, entries.published.len() as u64, entries.taken.len() as u64)
    }

    /// The worker that last changed a new placement since the last call.
    pub fn take_builder(&self) -> Option<String> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).builder.take()
    }

    /// How many placements were published after they had been deleted.
    pub fn late(&self) -> u64 {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).late
    }

    pub fn lines(&self) -> String {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).lines.join("\n")
    }
}

fn note_dir(entries: &mut Entries, by: &OrderLabel, change: &Change) {
    match change {
        Change::Rename(from, to) if by.kind == DELETE => {
            let Some(((from, _), (to, _))) = place(from).zip(place(to)) else { return };
            entries.deleted.push(from.to_owned());
            // A late deletion may leave the directory under the deletion's own temporary name.
            if entries.made_late.contains(from) {
                entries.made_late.insert(to.to_owned());
            }
        }
        Change::Create(path) | Change::Link(path) | Change::Rename(_, path) if by.publishes.is_some() => {
            let deletion_start = place(path).and_then(|(dir, _)| entries.deletion_start.get(dir));
            entries.made_late.extend(deletion_start.cloned());
        }
        _ => {}
    }
}

fn check_change(entries: &mut Entries, by: &OrderLabel, change: &Change) -> Option<&'static str> {
    if let Change::Write(path) = change
        && by.writes_in_place(path)
        && let (Some(volume), Some(attempt)) = (&by.in_place, by.attempt)
        && entries.writers.get(volume).is_some_and(|latest| attempt < *latest)
    {
        return Some("an attempt wrote a volume in place after its successor began");
    }
    if let Change::Remove(path) = change
        && place(path).is_some_and(|(dir, _)| entries.not_renamed.contains(&(dir.to_owned(), by.dots.clone())))
    {
        return None;
    }
    let is_published_lease =
        |path| place(path).is_some_and(|(dir, name)| !dir.starts_with(DOT) && name.ends_with(LEASE));
    match change {
        Change::Link(path) if is_published_lease(path) && by.kind != READ => None,
        Change::Create(path) | Change::Write(path) | Change::Remove(path) | Change::Rename(_, path)
            if is_published_lease(path) =>
        {
            Some("a published lease file was changed, although a host may hold its lease")
        }
        Change::Rename(from, to) => {
            let ((from_dir, from_name), (to_dir, to_name)) = (place(from)?, place(to)?);
            if from_name.is_empty() && to_name.is_empty() {
                return check_dir(entries, by, from_dir, to_dir);
            }
            let is_inherited = by.resumes.as_deref() == Some(from_dir);
            check_inside(by, from_dir, from_name)
                .filter(|_| !is_inherited)
                .or_else(|| check_inside(by, to_dir, to_name))
        }
        Change::Write(path) if entries.linked.contains(path) && !by.rebases(path) => {
            Some("bytes of another placement were written")
        }
        Change::Link(path) => {
            entries.linked.insert(path.clone());
            let (dir, name) = place(path)?;
            check_inside(by, dir, name)
        }
        Change::Create(path) | Change::Write(path) | Change::Remove(path) => {
            let (dir, name) = place(path)?;
            check_inside(by, dir, name)
        }
    }
}

fn check_inside(by: &OrderLabel, dir: &str, name: &str) -> Option<&'static str> {
    if !by.has_rules || by.dots.iter().any(|dot| dot == dir) {
        return None;
    }
    if dir.starts_with(DOT) {
        return Some("another attempt's directory was changed");
    }
    let is = |placement: &Option<String>| placement.as_deref() == Some(dir);
    let volume = !name.is_empty() && !name.contains('.');
    if volume {
        let may_write = by.in_place.as_ref().is_some_and(|(placement, volume)| placement == dir && volume == name);
        if may_write { None } else { Some("a published volume was changed by an order that may not write it") }
    } else {
        let is_own_switch = is(&by.switches) && name.contains("sdm.switch");
        let may_change = if name.parse::<Stamp>().is_ok() {
            by.may_stamp(dir)
        } else {
            is(&by.projects) || is_own_switch || by.kind == DOMAIN
        };
        if may_change { None } else { Some("a published placement was changed by an order that may not change it") }
    }
}

fn check_dir(entries: &mut Entries, by: &OrderLabel, from: &str, to: &str) -> Option<&'static str> {
    let own = |name: &str| by.dots.iter().any(|dot| dot == name);
    if from.starts_with(DOT) && !to.starts_with(DOT) {
        if entries.taken.contains(to) {
            entries.late += 1;
        }
        let before = entries.published.insert(to.to_owned(), by.worker.clone());
        if by.has_rules && (!own(from) || by.publishes.as_deref() != Some(to)) {
            return Some("an attempt published a directory or placement that it does not own");
        }
        return before.is_some().then_some("a name was published twice");
    }
    if !from.starts_with(DOT) {
        entries.taken.insert(from.to_owned());
        if by.has_rules && (by.deletes.as_deref() != Some(from) || !own(to)) {
            return Some("a published placement was deleted by an order that may not delete it");
        }
        return None;
    }
    (by.has_rules && !(own(from) && own(to))).then_some("another attempt's directory was renamed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builder(dot: &str, placement: &str) -> OrderLabel {
        OrderLabel {
            dots: vec![dot.to_owned()],
            publishes: Some(placement.to_owned()),
            has_rules: true,
            ..OrderLabel::default()
        }
    }

    fn broken(by: &OrderLabel, changes: &[Change]) -> usize {
        let journal = Journal::new(Arc::default());
        for change in changes {
            journal.note(by, change.clone());
        }
        journal.take_broken().len()
    }

    fn path(rest: &str) -> String {
        format!("/srv/d/images/{rest}")
    }

    #[test]
    fn attempt_within_its_own_paths_is_accepted() {
        let changes = [
            Change::Create(path(".sdm-1/v")),
            Change::Write(path(".sdm-1/v")),
            Change::Rename(path(".sdm-1"), path("p1")),
        ];
        assert_eq!(broken(&builder(".sdm-1", "p1"), &changes), 0);
    }

    #[test]
    fn late_mkdir_is_allowed_only_after_its_deletion_started() {
        let journal = Journal::new(Arc::default());
        let deletion = OrderLabel { kind: DELETE, dots: vec![".sdm-1".into(), ".sdm-9".into()], ..Default::default() };
        journal.note(&builder(".sdm-1", "p1"), Change::Create(path(".sdm-1")));
        journal.begins(&deletion);
        journal.note(&deletion, Change::Rename(path(".sdm-1"), path(".sdm-9")));
        journal.note(&builder(".sdm-2", "p2"), Change::Create(path(".sdm-2")));
        assert_eq!(journal.take_deleted(), [".sdm-1"]);
        assert!(!journal.was_made_late(".sdm-1"));
        journal.note(&builder(".sdm-1", "p1"), Change::Create(path(".sdm-1")));
        assert!(journal.was_made_late(".sdm-1") && !journal.was_made_late(".sdm-2"));
    }

    #[test]
    fn only_the_deletion_whose_rename_lacked_space_may_empty_a_published_placement() {
        let deletion = |name: &str| OrderLabel {
            kind: DELETE,
            dots: vec![".sdm-1".into(), name.into()],
            deletes: Some("p1".into()),
            has_rules: true,
            ..OrderLabel::default()
        };
        let (first, second) = (deletion(".sdm-8"), deletion(".sdm-9"));
        let journal = Journal::new(Arc::default());
        let is_broken = |by: &OrderLabel, change: Change| {
            journal.note(by, change);
            !journal.take_broken().is_empty()
        };
        assert!(is_broken(&first, Change::Remove(path("p1/v"))));
        for placement in ["p1", "p2"] {
            journal.note_rename_without_space(&first, &path(placement));
        }
        assert_eq!(journal.take_deleted(), ["p1"]);
        assert!(!is_broken(&first, Change::Remove(path("p1/v"))));
        assert!(is_broken(&first, Change::Write(path("p1/v"))));
        assert!(is_broken(&first, Change::Remove(path("p2/v"))));
        assert!(is_broken(&second, Change::Remove(path("p1/v"))));
    }

    #[test]
    fn change_outside_own_paths_is_detected() {
        let by = builder(".sdm-1", "p1");
        for change in [
            Change::Create(path(".sdm-2/v")),
            Change::Write(path("p1/v")),
            Change::Remove(path("p2/v.meta")),
            Change::Rename(path(".sdm-1"), path("p2")),
            Change::Rename(path("p1"), path(".sdm-1")),
        ] {
            assert_eq!(broken(&by, std::slice::from_ref(&change)), 1, "{change:?}");
        }
    }

    #[test]
    fn write_through_a_link_and_second_publish_are_detected() {
        let by = builder(".sdm-1", "p1");
        assert_eq!(broken(&by, &[Change::Link(path(".sdm-1/v")), Change::Write(path(".sdm-1/v"))]), 1);
        let publish = Change::Rename(path(".sdm-1"), path("p1"));
        assert_eq!(broken(&by, &[publish.clone(), publish]), 1);
    }

    #[test]
    fn published_lease_file_may_only_be_added() {
        let (by, lease) = (OrderLabel { projects: Some("p1".into()), ..builder(".sdm-1", "p2") }, path("p1/v.lease"));
        assert_eq!(broken(&by, &[Change::Link(lease.clone()), Change::Link(path(".sdm-1/v.lease"))]), 0);
        let replace = Change::Rename("/srv/d/dom_md/staged".into(), lease.clone());
        assert_eq!(broken(&by, &[Change::Write(lease.clone()), Change::Remove(lease), replace]), 3);
    }

    #[test]
    fn stale_in_place_write_is_detected() {
        let attempt = |index| OrderLabel {
            in_place: Some(("p1".into(), "v".into())),
            attempt: Some(Token { epoch: 1, index, ordinal: 0 }),
            has_rules: true,
            ..OrderLabel::default()
        };
        let journal = Journal::new(Arc::default());
        for index in [4, 4, 7] {
            journal.opens_in_place(&attempt(index));
            journal.note(&attempt(index), Change::Write(path("p1/v")));
        }
        assert_eq!(journal.take_broken().len(), 0);
        for index in [9, 7] {
            journal.opens_in_place(&attempt(index));
        }
        journal.note(&attempt(7), Change::Write(path("p1/v")));
        assert_eq!(journal.take_broken().len(), 1, "attempt 9 has begun, although it has not written");
    }

    #[test]
    fn in_place_merge_writes_one_volume_and_its_chain_order_only_that_header() {
        let merge = OrderLabel { in_place: Some(("p1".into(), "v".into())), has_rules: true, ..OrderLabel::default() };
        assert_eq!(broken(&merge, &[Change::Write(path("p1/v"))]), 0);
        for change in [
            Change::Write(path("p1/w")),
            Change::Write(path("p2/v")),
            Change::Write(path("p1/v.meta")),
            Change::Write(path(".sdm-1/v")),
        ] {
            assert_eq!(broken(&merge, std::slice::from_ref(&change)), 1, "{change:?}");
        }
        let chain = OrderLabel { in_place: merge.in_place, ..builder(".sdm-1", "p2") };
        let link = |name: &str| [Change::Link(path(name)), Change::Write(path(name))];
        assert_eq!(broken(&chain, &link(".sdm-1/v")), 0);
        assert_eq!(broken(&chain, &link(".sdm-1/w")), 1);
    }
}
