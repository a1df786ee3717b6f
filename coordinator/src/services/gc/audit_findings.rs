//! Compares two listings of a domain with the catalog, and classifies each difference as `orphan`, `unknown`, `later`
//! (cannot be judged yet) or `lost`. The result is only a proposal: `apply` checks each orphan again.

use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::found_image::Kind;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Volume;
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
    DotName(Token),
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
        Kind::DotName => match dot_token(own, &image.name) {
            Some(token) => ListedEntry::DotName(token),
            None => strange("a temporary directory of another cluster"),
        },
        Kind::Other => strange(&image.words),
    }
}

/// The token in the name of one of this cluster's temporary directories.
fn dot_token(own: ClusterId, name: &str) -> Option<Token> {
    let (token, _cluster) = name.strip_prefix(".sdm-")?.rsplit_once('-')?;
    let token: Token = token.parse().ok()?;
    (token.dot_name(own) == name).then_some(token)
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
        domain: DomainId,
        first: &BTreeMap<String, ListedEntry>,
        second: &BTreeMap<String, ListedEntry>,
    ) -> Self {
        let mut found = Self::default();
        found.summary.domain_id = domain.to_string();
        found.summary.revision = after.applied_index();
        let known = KnownNames::of(after, domain);
        // An entry that differs between the listings is still changing.
        for (name, seen) in second.iter().filter(|(name, seen)| first.get(*name) == Some(*seen)) {
            found.summary.names += 1;
            if known.live.contains(name.as_str()) {
                found.summary.known += 1;
            } else if known.garbage.contains(name.as_str()) {
                found.summary.garbage += 1;
            } else {
                found.classify(after, name, seen);
            }
        }
        found.find_lost(before, after, domain, first, second);
        found
    }

    fn classify(&mut self, state: &State, name: &str, seen: &ListedEntry) {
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
                (*token, *txn, "a published directory whose name matches its mark")
            }
            ListedEntry::DotName(token) => (*token, None, "a temporary directory of this cluster"),
            ListedEntry::Other(_) if name.starts_with(".nfs") => {
                let evidence =
                    "an NFS client keeps this deleted file while it is open; it disappears automatically".to_owned();
                return self.record(v1::AuditFinding { kind: "later".to_owned(), evidence, ..named(name) });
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
                self.orphans.push(Orphan { token, txn, bytes: 0, evidence: finding.evidence.clone() });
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
        domain: DomainId,
        first: &BTreeMap<String, ListedEntry>,
        second: &BTreeMap<String, ListedEntry>,
    ) {
        for disk in after.disks_in_from(domain, sdm_proto::ids::DiskId::default()) {
            let steady = before
                .disks
                .get(&disk.id)
                .is_some_and(|old| old.placement == disk.placement && old.volumes == disk.volumes);
            if !steady {
                continue;
            }
            let volumes: Vec<&Volume> = disk.volumes.iter().filter_map(|id| after.volumes.get(id)).collect();
            let lost = missing(disk.placement, &volumes, first, second);
            for (name, evidence) in lost {
                let hint = "restore it from a copy of the storage, or delete the disk; until then, keep the disk from \
                     being used";
                let lost =
                    v1::AuditFinding { disk_id: disk.id.to_string(), disk: disk.name.to_string(), ..named(&name) };
                self.record(v1::AuditFinding { kind: "lost".to_owned(), evidence, hint: hint.to_owned(), ..lost });
            }
        }
        for row in after.garbage.values().filter(|row| row.place.domain == domain && before.garbage.contains(&row.id)) {
            let Some(trash) = row.trash.as_deref().filter(|_| !row.is_deletion_assigned()) else { continue };
            let volumes: Vec<&Volume> = trash.volumes.iter().collect();
            for (name, evidence) in missing(trash.placement.id, &volumes, first, second) {
                let evidence = format!("{evidence}; the disk is in the trash ({})", row.id);
                let (disk_id, disk) = (trash.disk.id.to_string(), trash.disk.name.to_string());
                let hint = format!("to delete the remaining files: sdm gc trash purge {}", row.id);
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
) -> Vec<(String, String)> {
    let name = placement.to_string();
    let there = |listing: &BTreeMap<String, ListedEntry>, volume: &str| match listing.get(&name) {
        Some(ListedEntry::Placement { volumes, .. }) => volumes.contains(volume),
        _ => false,
    };
    match (first.get(&name), second.get(&name)) {
        (None, None) => vec![(name, "the disk's directory is missing".to_owned())],
        (Some(ListedEntry::Other(words)), Some(ListedEntry::Other(_))) => {
            vec![(name.clone(), format!("the disk's directory is corrupt: {words}"))]
        }
        (Some(_), Some(_)) => {
            let lacks = volumes.iter().map(|volume| volume.id.to_string());
            let lacks = lacks.filter(|volume| !there(first, volume) && !there(second, volume));
            lacks.map(|volume| (format!("{name}/{volume}"), "the volume file is missing".to_owned())).collect()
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
            let dots = [row.made_by.dot_name(cluster), row.id.dot_name(cluster)];
            dots.into_iter().chain(row.placement.map(|placement| placement.to_string()))
        });
        Self { live: disks.map(|disk| disk.placement.to_string()).collect(), garbage: names.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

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
        AuditFindings::compare(before, &sample.state, sample.domain("nfs1").id, first, second)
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
            (token.dot_name(sample.state.cluster_id()), ListedEntry::DotName(token)),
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
    fn foreign_names_are_reported_but_never_orphans() {
        let sample = Sample::with_disk();
        let other = ClusterId::derive("another", &[]);
        let token = Token { epoch: 1, index: 1, ordinal: 9 };
        let foreign = ListedEntry::Placement { cluster: other, token, txn: None, volumes: BTreeSet::new() };
        let image = |name: String| wire::FoundImage { name, kind: Kind::DotName.into(), ..Default::default() };
        let foreign_dot = parse(sample.state.cluster_id(), &image(token.dot_name(other)));
        let listing = Listing::from([
            web(&sample),
            (token.placement(other).to_string(), foreign),
            (token.dot_name(other), foreign_dot),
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
