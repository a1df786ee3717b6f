//! Compares two listings of a domain with the catalog, and classifies each difference as `orphan`, `unknown`, `later`
//! (cannot be assessed yet) or `lost`. The result is only a proposal: `apply` checks each orphan again.

use crate::present::findings::repair_hint;
use crate::services::domain::records::layout_difference;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::found_image::Kind;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records;
use sdm_state::shared_storage::records::Differences;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::shared_storage::extents::Reuse;
use sdm_state::tables::txn::gc_spec::Orphan;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The most findings that are reported individually.
const FINDINGS_MAX: usize = 1_000;

/// The hint for entries of unknown origin.
const UNKNOWN_HINT: &str = "sdm never changes or deletes it: find out who owns it";

/// The longest description of an entry, in characters.
const DESCRIPTION_CHARS_MAX: usize = 256;

/// A directory entry under `images/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ListedEntry {
    /// A published directory whose name matches its mark.
    Placement { cluster: ClusterId, token: Token, txn: Option<TxnId>, volumes: BTreeSet<String> },
    /// A temporary directory that this cluster is building or deleting.
    TemporaryName(Token),
    /// Anything else, with a description.
    Other(String),
}

pub(crate) fn parse_page(
    state: &State,
    page: wire::InspectDomainResponse,
) -> impl Iterator<Item = (String, ListedEntry)> {
    let cluster = state.cluster_id();
    page.images.into_iter().map(move |image| {
        let seen = parse(cluster, &image);
        (image.name, seen)
    })
}

fn parse(own: ClusterId, image: &wire::FoundImage) -> ListedEntry {
    let strange = |words: &str| ListedEntry::Other(words.chars().take(DESCRIPTION_CHARS_MAX).collect());
    match image.kind() {
        Kind::Placement => match (image.cluster_id.parse::<ClusterId>(), image.token.parse::<Token>()) {
            (Ok(cluster), Ok(token)) => ListedEntry::Placement {
                cluster,
                token,
                txn: image.transaction_id.parse().ok(),
                volumes: image.volume_ids.iter().cloned().collect(),
            },
            _ => strange("its mark cannot be parsed"),
        },
        Kind::TemporaryName => match Token::of_temporary_name(own, &image.name) {
            Some(token) => ListedEntry::TemporaryName(token),
            None => strange("a temporary directory of another cluster"),
        },
        Kind::Other => strange(&image.words),
    }
}

fn is_unfinished_work_of_ancestor(state: &State, name: &str) -> bool {
    let mut ancestors = state.meta.restored.iter().flat_map(|restored| &restored.ancestors);
    ancestors.any(|cluster| Token::of_temporary_name(*cluster, name).is_some())
}

#[derive(Debug, Default)]
pub(crate) struct AuditFindings {
    /// At most `FINDINGS_MAX`.
    pub(crate) findings: Vec<v1::AuditFinding>,
    /// All orphans, including those omitted from `findings`.
    pub(crate) orphans: Vec<Orphan>,
    pub(crate) summary: v1::AuditSummary,
}

impl AuditFindings {
    /// Compares two listings with the state before the first and after the second.
    pub(crate) fn compare(
        before: &State,
        after: &State,
        domain: &Domain,
        first: &BTreeMap<String, ListedEntry>,
        second: &BTreeMap<String, ListedEntry>,
        differences: &Differences,
    ) -> Self {
        let mut found = Self::default();
        found.summary.domain_id = domain.id.to_string();
        found.summary.revision = after.applied_index();
        let known = KnownNames::of(after, domain.id);
        // An entry that differs between the listings is still changing.
        for (name, seen) in second.iter().filter(|(name, seen)| first.get(*name) == Some(*seen)) {
            found.summary.names += 1;
            if known.live.contains(name.as_str()) {
                found.summary.known += 1;
            } else if known.garbage.contains(name.as_str()) {
                found.summary.garbage += 1;
            } else if domain.block.is_some() {
                found.classify_on_lun(after, domain, name, seen);
            } else {
                found.classify(after, name, seen, domain.location.placement_noun());
            }
        }
        for recorded in &differences.unmapped {
            found.add_unmapped(after, domain, recorded, second);
        }
        if let Some((evidence, hint)) = differences.layout.as_ref().map(|layout| layout_difference(domain, layout)) {
            found.record(v1::AuditFinding { hint, ..unknown("layout", evidence) });
        }
        found.find_lost(before, after, domain, first, second, differences);
        found
    }

    /// Leaves an entry without a map to `add_unmapped`, because only its records say which extents it has.
    fn classify_on_lun(&mut self, state: &State, domain: &Domain, name: &str, seen: &ListedEntry) {
        let has_map = |placement: Option<PlacementId>| {
            placement.and_then(|id| state.extent_maps.get(&id)).is_some_and(|map| map.reuse != Reuse::Retired)
        };
        let (cluster, token) = match seen {
            ListedEntry::Placement { cluster, token, .. } => (*cluster, *token),
            ListedEntry::TemporaryName(token) => (state.cluster_id(), *token),
            ListedEntry::Other(words) if has_map(name.parse().ok()) => {
                let hint = format!(
                    "see whether a disk needs it (sdm domain check {}); if none does: sdm backup reconcile --discard {name}",
                    domain.name
                );
                return self.record(v1::AuditFinding { hint, ..unknown(name, words.clone()) });
            }
            ListedEntry::Other(_) => return,
        };
        if !has_map(Some(token.placement(cluster))) {
            return;
        }
        if cluster == state.cluster_id() {
            return self.classify(state, name, seen, domain.location.placement_noun());
        }
        let hint = format!(
            "it may hold a disk's newest data (sdm backup reconcile --dry-run); if you do not want it: sdm backup \
             reconcile --discard {name}"
        );
        let evidence = format!("created by cluster {cluster}, and found after a restore");
        self.record(v1::AuditFinding { hint, ..unknown(name, evidence) });
    }

    fn add_unmapped(
        &mut self,
        state: &State,
        domain: &Domain,
        found: &RecordedPlacement,
        listing: &BTreeMap<String, ListedEntry>,
    ) {
        let name = found.map.placement.to_string();
        let txn = match listing.get(&name) {
            Some(ListedEntry::Placement { txn, .. }) => *txn,
            Some(ListedEntry::TemporaryName(_) | ListedEntry::Other(_)) | None => None,
        };
        let bytes = block::layout(state, domain.id).map_or(0, |layout| layout.bytes_of(records::extent_count(found)));
        let evidence = format!("{}, on space that the cluster has free", records::describe(found));
        // The next audit finds what does not fit one log entry.
        let records = records::chunks(found).into_iter().next().map(Box::new);
        let orphan = Orphan { token: found.token, txn, bytes, evidence, records };
        let held = state.why_orphan_is_held(&orphan).map(|why| format!("; as garbage it is held, because {why}"));
        self.record(v1::AuditFinding {
            kind: "orphan".to_owned(),
            evidence: orphan.evidence.clone() + &held.unwrap_or_default(),
            token: found.token.to_string(),
            transaction_id: txn.map(|txn| txn.to_string()).unwrap_or_default(),
            bytes,
            hint: format!("to mark it as garbage: sdm gc audit {} --apply", domain.name),
            ..named(&name)
        });
        self.orphans.push(orphan);
    }

    fn classify(&mut self, state: &State, name: &str, seen: &ListedEntry, noun: &str) {
        let (token, txn, what) = match seen {
            ListedEntry::Placement { cluster, .. }
                if state.meta.restored.as_ref().is_some_and(|restored| restored.ancestors.contains(cluster)) =>
            {
                let words = format!("created by cluster {cluster}, from whose backup this cluster was restored");
                let hint = "it may hold a disk's newest data; see: sdm backup reconcile --dry-run".to_owned();
                return self.record(v1::AuditFinding { hint, ..unknown(name, words) });
            }
            ListedEntry::Placement { cluster, .. } if *cluster != state.cluster_id() => {
                let words = format!("created by another cluster, {cluster}");
                return self.record(unknown(name, words));
            }
            ListedEntry::Placement { token, txn, .. } => {
                (*token, *txn, format!("a published {noun} whose name matches its mark"))
            }
            ListedEntry::TemporaryName(token) => (*token, None, format!("a temporary {noun} of this cluster")),
            ListedEntry::Other(_) if name.starts_with(".nfs") => {
                let evidence =
                    "an NFS client keeps this deleted file while it is open; it disappears automatically".to_owned();
                return self.record(v1::AuditFinding { kind: "later".to_owned(), evidence, ..named(name) });
            }
            ListedEntry::Other(words) if is_unfinished_work_of_ancestor(state, name) => {
                let hint = "to make it held garbage: sdm backup reconcile".to_owned();
                return self.record(v1::AuditFinding { hint, ..unknown(name, words.clone()) });
            }
            ListedEntry::Other(words) => return self.record(unknown(name, words.clone())),
        };
        let mut finding = named(name);
        finding.token = token.to_string();
        finding.transaction_id = txn.map(|txn| txn.to_string()).unwrap_or_default();
        match state.is_orphan(token, txn) {
            Ok(()) => {
                let whose = match txn.map(|id| (id, state.txns.get(&id))) {
                    Some((_, Some(row))) => {
                        format!(
                            "attempt {token} was not committed, and transaction {} is {}",
                            row.id,
                            row.phase.as_str()
                        )
                    }
                    Some((id, None)) => format!("transaction {id} finished too long ago to be retained"),
                    // A committed attempt would have renamed this directory.
                    None => {
                        format!("attempt {token} no longer needs it, and every transaction from that time has finished")
                    }
                };
                finding.kind = "orphan".to_owned();
                finding.evidence = format!("{what}; {whose}; found in both listings");
                finding.hint = "to mark it as garbage: sdm gc audit DOMAIN --apply".to_owned();
                self.orphans.push(Orphan { token, txn, bytes: 0, evidence: finding.evidence.clone(), records: None });
            }
            Err(why) if is_known_later(state, token, txn) => {
                finding.kind = "later".to_owned();
                finding.evidence = format!("{what}; {why}");
            }
            // No later audit can identify its owner.
            Err(why) => {
                finding.kind = "unknown".to_owned();
                finding.evidence = format!("{what}; {why}");
                finding.hint = UNKNOWN_HINT.to_owned();
            }
        }
        self.record(finding);
    }

    /// Finds what stayed in the catalog during the audit and is missing from both listings.
    fn find_lost(
        &mut self,
        before: &State,
        after: &State,
        domain: &Domain,
        first: &BTreeMap<String, ListedEntry>,
        second: &BTreeMap<String, ListedEntry>,
        differences: &Differences,
    ) {
        let lost_parts = |placement, volumes: &[&Volume]| {
            let mut lost = missing(placement, volumes, first, second, domain.location.placement_noun());
            for (volume, words) in differences.damaged_in(placement) {
                let name = format!("{placement}/{volume}");
                lost.retain(|(other, _)| *other != name);
                lost.push((name, words.to_owned()));
            }
            lost
        };
        for disk in after.disks_in_from(domain.id, sdm_proto::ids::DiskId::default()) {
            let steady = before
                .disks
                .get(&disk.id)
                .is_some_and(|old| old.placement == disk.placement && old.volumes == disk.volumes);
            if !steady {
                continue;
            }
            let volumes: Vec<&Volume> = disk.volumes.iter().filter_map(|id| after.volumes.get(id)).collect();
            for (name, evidence) in lost_parts(disk.placement, &volumes) {
                let hint = if domain.block.is_some() {
                    repair_hint(disk.name.as_str())
                } else {
                    "restore it from a copy of the storage, or delete the disk; until then, keep the disk from being used"
                        .to_owned()
                };
                let lost =
                    v1::AuditFinding { disk_id: disk.id.to_string(), disk: disk.name.to_string(), ..named(&name) };
                self.record(v1::AuditFinding { kind: "lost".to_owned(), evidence, hint, ..lost });
            }
        }
        for row in
            after.garbage.values().filter(|row| row.place.domain == domain.id && before.garbage.contains(&row.id))
        {
            if row.is_deletion_assigned() {
                continue;
            }
            let Some(trash) = row.trash.as_deref() else { continue };
            let volumes: Vec<&Volume> = trash.volumes.iter().collect();
            for (name, evidence) in lost_parts(trash.placement.id, &volumes) {
                let evidence = format!("{evidence}; the disk is in the trash ({})", row.id);
                let disk_id = trash.disk.id.to_string();
                let disk = trash.disk.name.to_string();
                let hint = format!("to delete what remains: sdm gc trash purge {}", row.id);
                self.record(v1::AuditFinding {
                    kind: "lost".to_owned(),
                    evidence,
                    disk_id,
                    disk,
                    hint,
                    ..named(&name)
                });
            }
        }
    }

    fn record(&mut self, finding: v1::AuditFinding) {
        match finding.kind.as_str() {
            "orphan" => self.summary.orphans += 1,
            "later" => self.summary.later += 1,
            "lost" => self.summary.lost += 1,
            _ => self.summary.unknown += 1,
        }
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(finding);
        } else {
            self.summary.findings_left_out += 1;
        }
    }
}

fn named(name: &str) -> v1::AuditFinding {
    v1::AuditFinding { name: name.to_owned(), ..Default::default() }
}

fn unknown(name: &str, evidence: String) -> v1::AuditFinding {
    v1::AuditFinding { kind: "unknown".to_owned(), evidence, hint: UNKNOWN_HINT.to_owned(), ..named(name) }
}

/// Whether a later audit can classify the entry: it is still being worked on, or it is newer than `state`.
fn is_known_later(state: &State, token: Token, txn: Option<TxnId>) -> bool {
    if token.epoch != state.meta.epoch {
        return false;
    }
    let owned = state.placements.contains(&token.placement(state.cluster_id())) || state.attempt(token).is_some();
    let is_newer = token.index >= state.applied_index();
    owned
        || is_newer
        || match txn.map(|id| state.txns.get(&id)) {
            // A temporary directory can be classified once the transactions from its time have finished.
            None => true,
            Some(row) => row.is_some_and(|row| !row.phase.is_final()),
        }
}

/// The parts of a placement that are missing from both listings.
fn missing(
    placement: PlacementId,
    volumes: &[&Volume],
    first: &BTreeMap<String, ListedEntry>,
    second: &BTreeMap<String, ListedEntry>,
    noun: &str,
) -> Vec<(String, String)> {
    let name = placement.to_string();
    let there = |listing: &BTreeMap<String, ListedEntry>, volume: &str| match listing.get(&name) {
        Some(ListedEntry::Placement { volumes, .. }) => volumes.contains(volume),
        _ => false,
    };
    match (first.get(&name), second.get(&name)) {
        (None, None) => vec![(name, format!("the disk's {noun} is missing"))],
        (Some(ListedEntry::Other(words)), Some(ListedEntry::Other(_))) => {
            vec![(name.clone(), format!("the disk's {noun} is corrupt: {words}"))]
        }
        (Some(_), Some(_)) => {
            let lacks = volumes.iter().map(|volume| volume.id.to_string());
            let lacks = lacks.filter(|volume| !there(first, volume) && !there(second, volume));
            lacks.map(|volume| (format!("{name}/{volume}"), "the volume is missing".to_owned())).collect()
        }
        // The directory appeared or disappeared between the listings.
        _ => Vec::new(),
    }
}

/// Names that the state accounts for.
struct KnownNames {
    live: BTreeSet<String>,
    garbage: BTreeSet<String>,
}

impl KnownNames {
    fn of(state: &State, domain: DomainId) -> Self {
        let disks = state.disks_in_from(domain, sdm_proto::ids::DiskId::default());
        let garbage = state.garbage.values().filter(|row| row.place.domain == domain);
        let names = garbage.flat_map(|row| {
            let cluster = row.cluster.unwrap_or_else(|| state.cluster_id());
            let dots = [row.creator.temporary_name(cluster), row.id.temporary_name(cluster)];
            dots.into_iter().chain(row.placement.map(|placement| placement.to_string()))
        });
        Self { live: disks.map(|disk| disk.placement.to_string()).collect(), garbage: names.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_proto::block::BlockLayout;
    use sdm_proto::block::PlacementMap;
    use sdm_proto::location::Location;
    use sdm_state::tables::shared_storage::extents::BlockDomain;

    type Listing = BTreeMap<String, ListedEntry>;

    fn placement(state: &State, token: Token, txn: Option<TxnId>, volumes: &[&str]) -> (String, ListedEntry) {
        let cluster = state.cluster_id();
        let volumes = volumes.iter().map(|volume| (*volume).to_owned()).collect();
        (token.placement(cluster).to_string(), ListedEntry::Placement { cluster, token, txn, volumes })
    }

    fn web(sample: &Sample) -> (String, ListedEntry) {
        let disk = sample.disk("web-01");
        let row = sample.state.placements.get(&disk.placement).unwrap();
        let volumes: Vec<String> = disk.volumes.iter().map(ToString::to_string).collect();
        let volumes: Vec<&str> = volumes.iter().map(String::as_str).collect();
        placement(&sample.state, row.token, Some(row.txn), &volumes)
    }

    fn compare(before: &State, sample: &Sample, first: &Listing, second: &Listing) -> AuditFindings {
        AuditFindings::compare(before, &sample.state, sample.domain("nfs1"), first, second, &Differences::default())
    }

    /// Kinds of the findings, with their names.
    fn kinds(found: &AuditFindings) -> Vec<(&str, &str)> {
        found.findings.iter().map(|finding| (finding.kind.as_str(), finding.name.as_str())).collect()
    }

    #[test]
    fn a_disk_made_between_the_listings_and_the_read_is_no_orphan() {
        let mut sample = Sample::new();
        let before = sample.state.clone();
        let id = sample.begin_disk("web-02");
        let token = sample.state.attempts_of(crate::test_state::identity("a").id).next().unwrap().0;
        let (name, seen) = placement(&sample.state, token, Some(id), &[]);
        let listing = Listing::from([
            (name.clone(), seen),
            (token.temporary_name(sample.state.cluster_id()), ListedEntry::TemporaryName(token)),
        ]);
        // Listed while its attempt is running.
        let found = compare(&before, &sample, &listing, &listing);
        assert!(found.orphans.is_empty(), "{:?}", kinds(&found));
        // Against a state from before the attempt, both would be orphans. That is why the state is read last.
        assert_eq!(found.summary.later, 2);
    }

    #[test]
    fn leftover_of_losing_attempt_is_orphan_with_evidence() {
        let mut sample = Sample::with_disk();
        let before = sample.state.clone();
        let id = sample.begin_disk("web-02");
        let token = sample.state.attempts_of(crate::test_state::identity("a").id).next().unwrap().0;
        sample.report(sdm_state::tables::work::Report::Refused(sdm_proto::refusal::Refusal::new(
            sdm_proto::refusal::Class::Invalid,
            sdm_proto::reason::Reason::InvalidOrder,
            "no",
        )));
        let known = web(&sample);
        let lost = placement(&sample.state, token, Some(id), &[]);
        let listing = Listing::from([known.clone(), lost.clone()]);
        let found = compare(&before, &sample, &listing, &listing);
        assert_eq!(
            (found.summary.known, found.summary.garbage, found.orphans.len()),
            (1, 1, 0),
            "it is garbage already"
        );
        sample.collect();
        sample.done(Vec::new());
        let found = compare(&before, &sample, &listing, &listing);
        assert_eq!(kinds(&found), [("orphan", lost.0.as_str())]);
        assert!(found.findings[0].evidence.contains(&id.to_string()), "{:?}", found.findings[0]);
        // An entry must be in both listings.
        let found = compare(&before, &sample, &Listing::from([known]), &listing);
        assert!(found.findings.is_empty(), "{:?}", kinds(&found));
    }

    #[test]
    fn block_domain_has_orphans_only_by_their_records() {
        let sample = Sample::with_disk();
        let state = &sample.state;
        let layout = BlockLayout {
            extent_bytes: 1 << 20,
            extents: 8,
            volume_slots: 8,
            mark_slots: 8,
            lockspace_offset: 0,
            leases_offset: 0,
            luns: Vec::new(),
            removed: Default::default(),
        };
        let block = Some(Box::new(BlockDomain::new(layout)));
        let location = Location::Block { device: "/dev/mapper/a".to_owned() };
        let domain = Domain { block, location, ..sample.domain("nfs1").clone() };
        let (token, other) = (Token { epoch: 1, index: 1, ordinal: 9 }, ClusterId::derive("another", &[]));
        let map = PlacementMap { placement: token.placement(other).uuid(), slot: Some(3), volumes: Vec::new() };
        let stray = RecordedPlacement { map, token, cluster: other.uuid(), is_published: false, broken: Vec::new() };
        let disk = sample.disk("web-01");
        let damaged = BTreeMap::from([((disk.placement, disk.volumes[0]), "its owner records are missing".to_owned())]);
        let differences = Differences { layout: None, damaged, unmapped: vec![stray.clone()] };
        let listing = Listing::from([
            web(&sample),
            (token.temporary_name(state.cluster_id()), ListedEntry::TemporaryName(token)),
            (token.temporary_name(other), ListedEntry::Other("a temporary directory of another cluster".to_owned())),
        ]);
        let found = AuditFindings::compare(state, state, &domain, &listing, &listing, &differences);
        let (orphan, lost) = (stray.map.placement.to_string(), format!("{}/{}", disk.placement, disk.volumes[0]));
        assert_eq!(kinds(&found), [("orphan", orphan.as_str()), ("lost", lost.as_str())]);
        assert_eq!(found.orphans[0].records.as_deref(), Some(&stray));
        assert!(found.findings[0].evidence.contains("it is held"), "{:?}", found.findings);
        assert!(!format!("{:?}", found.findings).contains("director"), "{:?}", found.findings);
    }

    #[test]
    fn foreign_names_are_reported_but_never_orphans() {
        let sample = Sample::with_disk();
        let other = ClusterId::derive("another", &[]);
        let token = Token { epoch: 1, index: 1, ordinal: 9 };
        let foreign = ListedEntry::Placement { cluster: other, token, txn: None, volumes: BTreeSet::new() };
        let image = |name: String| wire::FoundImage { name, kind: Kind::TemporaryName.into(), ..Default::default() };
        let foreign_dot = parse(sample.state.cluster_id(), &image(token.temporary_name(other)));
        let listing = Listing::from([
            web(&sample),
            (token.placement(other).to_string(), foreign),
            (token.temporary_name(other), foreign_dot),
            ("notes.txt".to_owned(), ListedEntry::Other("a file".to_owned())),
            (".nfs00017".to_owned(), ListedEntry::Other("a file".to_owned())),
        ]);
        let found = compare(&sample.state, &sample, &listing, &listing);
        assert!(found.orphans.is_empty());
        assert_eq!((found.summary.known, found.summary.unknown, found.summary.later), (1, 3, 1));
    }

    #[test]
    fn newer_directory_is_deferred_and_unattributable_one_is_unknown() {
        let sample = Sample::with_disk();
        let state = &sample.state;
        let kind_for = |token: Token, txn: Option<TxnId>| {
            let listing = Listing::from([placement(state, token, txn, &[])]);
            let found = compare(state, &sample, &listing, &listing);
            assert!(found.orphans.is_empty());
            found.findings[0].kind.clone()
        };
        let epoch = state.meta.epoch;
        let forgotten = Some(TxnId::derive("long ago", &[]));
        let newer = Token { epoch, index: state.applied_index() + 7, ordinal: 0 };
        for txn in [forgotten, sample.state.txns.values().next().map(|txn| txn.id)] {
            assert_eq!(kind_for(newer, txn), "later");
        }
        let older = Token { epoch, index: 1, ordinal: 9 };
        assert_eq!(kind_for(older, forgotten), "unknown", "its outcome can never be known");
        assert_eq!(kind_for(Token { epoch: epoch + 1, ..older }, forgotten), "unknown");
        assert_eq!(kind_for(Token { epoch: epoch + 1, ..newer }, forgotten), "unknown");
    }

    #[test]
    fn placement_is_lost_only_if_absent_from_every_listing() {
        let mut sample = Sample::with_disk();
        let (name, whole) = web(&sample);
        let empty = Listing::new();
        let found = compare(&sample.state, &sample, &empty, &empty);
        assert_eq!(kinds(&found), [("lost", name.as_str())]);
        assert_eq!(found.findings[0].disk, "web-01");
        let listed = Listing::from([(name.clone(), whole)]);
        let found = compare(&sample.state, &sample, &empty, &listed);
        assert!(found.findings.is_empty(), "an old answer of a cache: {:?}", kinds(&found));
        let young = Sample::new();
        let found = compare(&young.state, &sample, &empty, &empty);
        assert!(found.findings.is_empty(), "made since: {:?}", kinds(&found));
        let row = sample.state.placements.get(&sample.disk("web-01").placement).unwrap();
        let bare = placement(&sample.state, row.token, Some(row.txn), &[]);
        let listing = Listing::from([bare]);
        let found = compare(&sample.state, &sample, &listing, &listing);
        assert!(found.findings[0].name.starts_with(&format!("{name}/")), "{:?}", kinds(&found));
        sample.delete("web-01");
        let found = compare(&sample.state, &sample, &empty, &empty);
        assert!(found.findings.is_empty());
    }
}
