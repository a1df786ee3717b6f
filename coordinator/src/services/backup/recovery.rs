//! Recovers the disks that were changed or created after the backup from which the cluster was restored.
//!
//! A mark proves which disk a placement belongs to, but not that its transaction committed. So a disk is adopted
//! automatically only if it has one placement on the storage, if switch marks rule out all others, or if it
//! belongs to a replica. Otherwise the operator chooses.

use crate::consensus::core::Core;
use crate::present;
use crate::services::backup::inventory::DomainInventory;
use crate::services::backup::inventory::is_added_with_domain;
use crate::services::backup::inventory::recorded_placement;
use crate::services::backup::later_changes;
use crate::services::backup::later_changes::Comparison;
use crate::services::backup::recovery_chain;
use crate::services::backup::steps::propose_step;
use crate::services::backup::steps::step_in;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::holding_replica;
use sdm_state::runs;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::IllegalReason;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::restore::DiskAdoption;
use sdm_state::tables::cluster::restore::Reconcile;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// One placement of a disk on the storage.
struct Candidate {
    placement: Placement,
    image: wire::FoundImage,
    /// The volumes whose owner records are damaged.
    damaged: Vec<VolumeId>,
    /// It may be adopted without a request if the disk has no other placement.
    is_automatic: bool,
    /// The guest never switched to it, or has switched to a later placement.
    is_ruled_out: bool,
    /// It is the catalog's placement, but the storage has other sizes, fewer snapshots or no damage.
    is_changed: bool,
    /// The placement that the catalog had for the disk when the storage was read.
    recorded: Option<Placement>,
    /// The clusters whose changes since the backup its metadata may show. Empty if it is not compared.
    later_clusters: Vec<ClusterId>,
    shown: v1::RecoveryCandidate,
}

/// The placements that the readings found, by disk.
#[derive(Default)]
pub(crate) struct Recovery {
    disks: BTreeMap<DiskId, Vec<Candidate>>,
    /// The domains that were read.
    domains: BTreeSet<DomainId>,
    /// What the operator may discard, with the bytes that it occupies. Not all of it is a candidate.
    unknown: BTreeMap<PlacementId, (Placement, u64)>,
    /// What is discarded without a request.
    replaced: Vec<PlacementId>,
}

/// The domains that were read, and the disks that have a placement in one of them.
struct Found {
    domains: BTreeSet<DomainId>,
    disks: BTreeSet<DiskId>,
}

/// The placements that the operator named.
pub(crate) struct Choices {
    pub(crate) adopt: Vec<PlacementId>,
    pub(crate) discard: Vec<PlacementId>,
}

impl Recovery {
    /// Adds the placements of a domain. `state` is the state against which the domain was read.
    pub(crate) fn add(&mut self, state: &State, domain: &Domain, reading: &DomainInventory) {
        self.domains.insert(domain.id);
        self.replaced.extend(&reading.replaced);
        let is_accepting = block::is_accepting(state, domain.id);
        self.unknown.extend(reading.unknown.iter().map(|unknown| (unknown.0.id, unknown.clone())));
        let is_compared = state.meta.feature_level >= LEVEL_12 && state.meta.restored.is_some() && !is_accepting;
        let later_clusters =
            if is_compared { later_changes::later_clusters(state, reading.cluster) } else { Vec::new() };
        let mut images = reading.placements.clone();
        let token = |image: &wire::FoundImage| image.token.parse::<Token>().ok();
        // The newest placement that has a volume as a lower layer comes last, and stays in `frozen`.
        images.sort_by_cached_key(token);
        let chains =
            images.iter().filter(|image| image.switched != Some(false) && recovery_chain::chain(image).is_ok());
        let parents = chains.flat_map(|image| image.volumes.iter().map(move |volume| (&volume.parent_id, image)));
        let frozen: BTreeMap<String, _> =
            parents.map(|(parent, image)| (parent.clone(), (token(image), image.name.clone()))).collect();
        for image in images {
            let Some(placement) = recovery_chain::placement_row(domain.id, &image) else { continue };
            let chain = recovery_chain::chain(&image);
            let top = chain.as_ref().ok().and_then(|chain| chain.last());
            // Placements share a volume by hard link, so a guest that wrote this one would corrupt the layers above it.
            let above = top.filter(|top| top.role == "LEAF").and_then(|top| frozen.get(&top.volume_id));
            // An active commit makes a lower layer of the old placement the leaf.
            let above = above.filter(|(other, _)| image.switched != Some(true) || *other > Some(placement.token));
            let is_frozen = above.map(|(_, other)| format!("its top volume is a lower layer of placement {other}"));
            let in_catalog = recorded_placement(state, domain.id, &image).is_some();
            let is_unswitched = image.switched == Some(false) && !in_catalog;
            let is_ruled_out = is_unswitched || (is_accepting && is_frozen.is_some() && !in_catalog);
            let is_whole = reading.differences.damaged_in(placement.id).next().is_none();
            let is_other_state = is_accepting
                && (recovery_chain::has_other_sizes(state, &image) || recovery_chain::is_legal_again(state, &image));
            let has_commit = recovery_chain::has_overwritten_snapshot(state, &image)
                || recovery_chain::has_grown_layer(state, &image);
            let is_changed = in_catalog && is_whole && (is_other_state || has_commit);
            let unswitched = is_unswitched.then(|| "the VM never switched to it, so its leaf is incomplete".to_owned());
            let shown = v1::RecoveryCandidate {
                placement_id: image.name.clone(),
                domain: domain.name.to_string(),
                path: domain.location.placement_path(domain.id, &image.name).unwrap_or_default(),
                in_catalog,
                volumes: u32::try_from(image.volumes.len()).unwrap_or(u32::MAX),
                virtual_size: top.map_or(0, |top| recovery_chain::virtual_size(top)),
                modified_unix_s: image.volumes.iter().map(|volume| volume.modified_unix_s).max().unwrap_or(0),
                problem: chain.err().or(unswitched).or(is_frozen).unwrap_or_default(),
            };
            // Once the cluster works, an unknown placement may be left over from a disk that was deleted since.
            let is_first_reading = state.is_suspended() || domain.adopted_epoch.is_none();
            let may_be_current = is_added_with_domain(state, &placement) || !predates_backup(state, &placement);
            let is_automatic = is_accepting || (is_first_reading && may_be_current);
            let recorded =
                state.disks.get(&placement.disk).and_then(|disk| state.placements.get(&disk.placement)).cloned();
            let damaged = reading.differences.damaged_in(placement.id).map(|(volume, _)| volume).collect();
            let candidates = self.disks.entry(placement.disk).or_default();
            candidates.push(Candidate {
                placement,
                image,
                damaged,
                is_automatic,
                is_ruled_out,
                is_changed,
                recorded,
                later_clusters: later_clusters.clone(),
                shown,
            });
        }
    }

    /// Refuses a choice that names no candidate or two candidates of one disk, and a discard that would decide a disk.
    pub(crate) fn check_choices(&self, choices: &Choices) -> Result<(), Refusal> {
        let bad = |message: String| {
            Refusal::new(Class::Invalid, Reason::BadCandidate, message)
                .hint("`sdm backup reconcile --dry-run` lists the candidates of each disk")
        };
        let mut disks = BTreeMap::new();
        for id in &choices.adopt {
            let found = self.disks.values().flatten().find(|candidate| candidate.placement.id == *id);
            let found =
                found.ok_or_else(|| bad(format!("placement {id} is not a candidate in any domain that was read")))?;
            if let Some(other) = disks.insert(found.placement.disk, id).filter(|other| *other != id) {
                return Err(bad(format!("placements {other} and {id} belong to the same disk: choose one")));
            }
        }
        for id in &choices.discard {
            let missing = || bad(format!("placement {id} is not an unknown placement in any domain that was read"));
            let disk = self.unknown.get(id).ok_or_else(missing)?.0.disk;
            let candidates = self.disks.get(&disk).map(Vec::as_slice).unwrap_or_default();
            let recorded = candidates.iter().find(|found| found.shown.in_catalog).map(|found| &found.placement.id);
            let is_candidate = candidates.iter().any(|found| found.placement.id == *id);
            if is_candidate && let Some(other) = disks.get(&disk).copied().or(recorded) {
                return Err(bad(format!("placement {id} is one of the candidates of a disk that must be decided"))
                    .hint(format!("an adoption discards the other candidates: sdm backup reconcile --adopt {other}")));
            }
        }
        Ok(())
    }

    /// Adopts what can be adopted, unless it is a dry run, and reports every disk that has an unknown placement.
    pub(crate) async fn run(
        self,
        core: &Core,
        read_state: &State,
        choices: &Choices,
        dry_run: bool,
    ) -> Result<Vec<v1::DiskRecovery>, Refusal> {
        let Self { mut disks, domains, unknown, replaced } = self;
        let chosen = &choices.adopt;
        let mut reports = Vec::new();
        for (placement, bytes) in choices.discard.iter().chain(&replaced).filter_map(|id| unknown.get(id)) {
            // The disk's other candidates were assessed together with this one, so they wait for the next reading.
            disks.retain(|_, candidates| candidates.iter().all(|found| found.placement.id != placement.id));
            reports.push(discard(core, read_state, placement, *bytes, dry_run).await?);
        }
        let found = Found { domains, disks: disks.keys().copied().collect() };
        let differs =
            |candidates: &Vec<Candidate>| candidates.iter().any(|found| !found.shown.in_catalog || found.is_changed);
        let mut pending: Vec<Vec<Candidate>> = disks.into_values().filter(differs).collect();
        let view = core.view();
        for candidates in &mut pending {
            candidates.sort_by_key(|found| found.placement.token);
            rule_out_switched_from(candidates);
            rule_out_replaced(&view.state, candidates);
        }
        // The first disk that brings a shared volume becomes its owner: templates first, and sources before their clones.
        pending.sort_by_cached_key(|candidates| {
            let is_template = |found: &Candidate| found.image.volumes.iter().all(|volume| volume.role == "SHARED");
            let is_known = |found: &Candidate| view.state.disks.contains(&found.placement.disk);
            candidates.first().map(|first| {
                (
                    !is_template(first),
                    recovery_chain::count_borrowed(&first.image),
                    !is_known(first),
                    first.placement.token,
                )
            })
        });
        loop {
            let count = pending.len();
            let mut failed = Vec::new();
            for candidates in std::mem::take(&mut pending) {
                let report = recover(core, read_state, &candidates, &found, chosen, dry_run).await?;
                if report.state == "failed" {
                    failed.push(report);
                    pending.push(candidates);
                } else {
                    reports.push(report);
                }
            }
            // One adoption can resolve another one's conflict over a shared volume.
            if failed.is_empty() || failed.len() == count {
                reports.extend(failed);
                return Ok(reports);
            }
        }
    }
}

async fn discard(
    core: &Core,
    read_state: &State,
    placement: &Placement,
    bytes: u64,
    dry_run: bool,
) -> Result<v1::DiskRecovery, Refusal> {
    let id = placement.id;
    let (state, message, hint) = if dry_run {
        (
            "discardable",
            format!("placement {id} would become held garbage"),
            format!("sdm backup reconcile --discard {id}"),
        )
    } else {
        let step = Reconcile::Discard { placement: placement.clone(), bytes };
        let view = propose_step(core, step_in(read_state, placement.domain, step)).await?.view;
        let garbage = view.state.garbage_in(placement.domain).find(|row| row.placement == Some(id));
        let garbage = garbage.map_or_else(|| "ID".to_owned(), |row| row.id.to_string());
        ("discarded", format!("placement {id} is held garbage"), format!("to delete it: sdm gc unhold {garbage}"))
    };
    let known = core.view().state.disks.get(&placement.disk).map(|disk| disk.name.to_string());
    Ok(v1::DiskRecovery {
        disk_id: placement.disk.to_string(),
        name: known.unwrap_or_else(|| placement.disk.to_string()),
        state: state.to_owned(),
        placement_id: id.to_string(),
        candidates: Vec::new(),
        message,
        hint,
    })
}

/// Rules out the placements before the last one to which a guest has switched. `candidates` are sorted by age.
fn rule_out_switched_from(candidates: &mut [Candidate]) {
    let is_winner =
        |found: &Candidate| found.image.switched == Some(true) && recovery_chain::chain(&found.image).is_ok();
    let Some((at, winner)) = candidates.iter().enumerate().rfind(|(_, found)| is_winner(found)) else { return };
    let problem = format!("the disk has switched to placement {}, which has its later writes", winner.placement.id);
    for older in candidates.iter_mut().take(at) {
        older.is_ruled_out = true;
        older.shown.problem = problem.clone();
    }
}

/// Rules out the old placements that a replica keeps for mirrors. Its newest one has complete points even if its sync did
/// not commit, and the next sync compares. `candidates` are sorted by age.
fn rule_out_replaced(state: &State, candidates: &mut [Candidate]) {
    let Some((newest, older)) = candidates.split_last_mut() else { return };
    let home = match holding_replica(state, newest.placement.disk) {
        Some(replica) => replica.domain,
        None if !newest.image.replica.is_empty() && newest.recorded.is_none() => newest.placement.domain,
        None => return,
    };
    // A disk in another domain was promoted and moved after the backup.
    let is_at_home = |found: &Candidate| found.placement.domain == home;
    if newest.shown.problem.is_empty() && is_at_home(newest) && older.iter().all(is_at_home) {
        for found in older {
            found.is_ruled_out = true;
        }
    }
}

/// Whether the placement's transaction ended before the backup. The backup has every transaction that was open.
fn predates_backup(state: &State, placement: &Placement) -> bool {
    let Some(restored) = &state.meta.restored else { return true };
    let is_older = (placement.token.epoch, placement.token.index) <= (restored.epoch, restored.index);
    // The backup has every transaction of its own log since the last pruned one. Any other is from before a rollback.
    let is_forgotten = placement.cluster.as_ref() == restored.ancestors.last()
        && placement.token.epoch == restored.epoch
        && placement.token.index > state.meta.prune_floor;
    is_older && !is_forgotten && !state.txns.contains(&placement.txn)
}

/// `unread` is the disk's recorded placement if its domain could not be read.
fn adoption(
    state: &State,
    candidates: &[Candidate],
    choice: &Candidate,
    unread: Option<&Placement>,
    found: &Found,
) -> Result<DiskAdoption, Refusal> {
    let Candidate { placement, image, damaged, recorded, shown, later_clusters, .. } = choice;
    let rows = if shown.problem.is_empty() {
        recovery_chain::disk_rows(state, placement, image, damaged)
    } else {
        Err(shown.problem.clone())
    };
    let (mut disk, volumes) = rows.map_err(|why| {
        let message = format!("placement {} cannot be adopted: {why}", placement.id);
        let other = match block::layout(state, placement.domain) {
            Some(_) if shown.in_catalog => {
                let name = state.domains.get(&placement.domain).map_or("DOMAIN", |domain| domain.name.as_str());
                format!("rewrite its records, if they were overwritten: sdm domain repair {name} --trust-catalog")
            }
            Some(_) => format!("give it up: sdm backup reconcile --discard {}", placement.id),
            None => "restore the missing files and run `sdm backup reconcile` again".to_owned(),
        };
        Refusal::new(Class::Precondition, Reason::NotAdoptable, message)
            .hint(format!("choose another candidate, or {other}"))
    })?;
    refuse_two_contents(state, placement, image)?;
    // An operator who adopts the catalog's placement has decided about it.
    if !later_clusters.is_empty() {
        let comparison = Comparison { state, clusters: later_clusters, read_domains: &found.domains };
        let change = if shown.in_catalog { None } else { comparison.change_of(&disk, placement, image) };
        disk.later_change = change.map(Box::new);
    }
    let others = candidates.iter().filter(|other| other.placement.id != placement.id);
    let others = others.map(|other| (other.placement.clone(), recovery_chain::allocated_bytes(&other.image)));
    Ok(DiskAdoption {
        replaces: recorded.as_ref().map(|recorded| recorded.id),
        rejected: others.chain(unread.map(|unread| (unread.clone(), 0))).collect(),
        placement: placement.clone(),
        lost: lost_sources(state, &volumes, found),
        disk,
        volumes,
    })
}

/// The disks that the storage lacks, and whose leaves are in this chain. They were cloned and deleted after the backup.
fn lost_sources(state: &State, chain: &[Volume], found: &Found) -> Vec<DiskId> {
    if state.meta.feature_level < LEVEL_12 {
        return Vec::new();
    }
    let mut lost = Vec::new();
    for leaf in chain.iter().filter_map(|volume| state.volumes.get(&volume.id)) {
        let is_missing = leaf.illegal_mark.as_ref().is_some_and(|mark| mark.reason == IllegalReason::Missing);
        for disk in state.users_of(leaf.id).filter_map(|id| state.disks.get(&id)) {
            let is_writer = !disk.template && disk.volumes.last() == Some(&leaf.id);
            let is_read = state.domain_of(disk).is_some_and(|domain| found.domains.contains(&domain.id));
            if is_missing && is_writer && is_read && !found.disks.contains(&disk.id) {
                lost.push(disk.id);
            }
        }
    }
    lost
}

/// The message and the hint for what an adoption leaves to the operator, or does besides.
fn adoption_note(state: &State, adoption: &DiskAdoption) -> Option<(String, String)> {
    let disk = &adoption.disk;
    if let Some(change) = &disk.later_change {
        let (message, _) = present::later_changes::describe(state, disk, change);
        return Some((message, "`sdm status` has the ways to decide".to_owned()));
    }
    let source = state.disks.get(adoption.lost.first()?)?;
    let message =
        format!("it is a clone of disk {}, which was deleted after the backup and leaves the catalog", source.name);
    Some((message, "repeat the changes of the VMs that had that disk".to_owned()))
}

/// Refuses a placement whose volume was rewritten, while a disk in another domain still has the former data under that id.
fn refuse_two_contents(state: &State, placement: &Placement, image: &wire::FoundImage) -> Result<(), Refusal> {
    let Some(volume) = recovery_chain::rewritten_volume(state, image) else { return Ok(()) };
    let mut others = state.users_of(volume).filter(|id| *id != placement.disk).filter_map(|id| state.disks.get(&id));
    let is_elsewhere = |disk: &&Disk| state.domain_of(disk).is_some_and(|domain| domain.id != placement.domain);
    let Some(Disk { name, .. }) = others.find(|disk| is_elsewhere(disk) && state.is_legal(disk)) else { return Ok(()) };
    let message = format!("placement {} has other data in volume {volume} than disk {name}", placement.id);
    Err(Refusal::new(Class::Precondition, Reason::NotAdoptable, message).hint(format!(
        "release a suspended cluster, and give that disk volumes of its own: sdm disk flatten {name}; then run `sdm backup \
         reconcile` again"
    )))
}

async fn recover(
    core: &Core,
    read_state: &State,
    candidates: &[Candidate],
    found: &Found,
    chosen: &[PlacementId],
    dry_run: bool,
) -> Result<v1::DiskRecovery, Refusal> {
    let view = core.view();
    let Some(newest) = candidates.last() else { return Ok(v1::DiskRecovery::default()) };
    let known = view.state.disks.get(&newest.placement.disk);
    let recorded_name = newest.image.volumes.last().map(|top| top.disk_name.escape_debug().to_string());
    let name = known.map(|disk| disk.name.to_string()).or(recorded_name).filter(|name| !name.is_empty());
    let mut report = v1::DiskRecovery {
        disk_id: newest.placement.disk.to_string(),
        name: name.unwrap_or_else(|| newest.placement.disk.to_string()),
        candidates: candidates.iter().map(|found| found.shown.clone()).collect(),
        ..Default::default()
    };
    // The recorded placement is a candidate too, even if its domain could not be read.
    let unread = newest.recorded.as_ref().filter(|recorded| !found.domains.contains(&recorded.domain));
    let mut possible = candidates.iter().filter(|found| !found.is_ruled_out);
    let only = possible.next().filter(|only| (only.is_automatic || only.shown.in_catalog) && unread.is_none());
    let is_ambiguous = possible.next().is_some();
    let only = if is_ambiguous { None } else { only };
    let Some(choice) = candidates.iter().find(|found| chosen.contains(&found.placement.id)).or(only) else {
        report.state = "undecided".to_owned();
        report.message = match (unread, candidates.len()) {
            (Some(unread), _) => format!("its placement {} in the catalog is in a domain that was not read", unread.id),
            (None, 1) => "its only placement may be left over from a deleted disk or a failed attempt".to_owned(),
            (None, count) => format!("it has {count} placements, and the catalog does not say which is current"),
        };
        report.hint = match (unread, candidates) {
            (Some(_), [only]) => format!(
                "make that domain reachable; if it is lost, detached or deleted, run this before you forget it: sdm backup \
                 reconcile --adopt {}",
                only.placement.id
            ),
            _ => "choose one: sdm backup reconcile --adopt PLACEMENT".to_owned(),
        };
        return Ok(report);
    };
    report.placement_id = choice.placement.id.to_string();
    let adopted = async {
        let adoption = adoption(&view.state, candidates, choice, unread, found)?;
        let name = adoption.disk.name.to_string();
        let note = adoption_note(&view.state, &adoption);
        if !dry_run {
            propose_step(core, step_in(read_state, choice.placement.domain, Reconcile::AdoptDisk(Box::new(adoption))))
                .await?;
        }
        Ok::<_, Refusal>((name, note))
    };
    match adopted.await {
        Ok((name, note)) => {
            let namesake = if known.is_none() { namesake_note(&view.state, &report.name) } else { None };
            (report.message, report.hint) = namesake.or(note).unwrap_or_default();
            (report.state, report.name) = (if dry_run { "adoptable" } else { "adopted" }.to_owned(), name);
        }
        Err(refusal) if matches!(refusal.class, Class::Unavailable | Class::Timeout) => return Err(refusal),
        Err(refusal) => {
            (report.state, report.message, report.hint) =
                ("failed".to_owned(), refusal.message.into(), refusal.hint.into())
        }
    }
    Ok(report)
}

/// The message and the hint for a new disk that has the name of a VM's disk on the storage. It has probably replaced that one.
fn namesake_note(state: &State, name: &str) -> Option<(String, String)> {
    let old = state.disk_named(&name.parse().ok()?)?;
    let vm = runs::definitions_of(state, old.id).next()?;
    let message = format!(
        "it was named {name}, as after `sdm replica restore --replace`, but VM {} has the older disk of that name again",
        runs::vm_label(&vm.name)
    );
    let hint = format!(
        "before the VM starts, compare the disks; after the release, give it this one: sdm vm edit {}",
        runs::definition_word(state, vm)
    );
    Some((message, hint))
}
