//! Emits an event for each change of a row, and reads the events.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Placement;
use crate::tables::cluster::members::Member;
use crate::tables::cluster::workers::Worker;
use crate::tables::events::Event;
use crate::tables::events::Kind;
use crate::tables::events::reason_suffix;
use crate::tables::gc::garbage::Garbage;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::text::Text;

/// Longer event text is truncated. The transaction keeps the full refusal.
const TEXT_BYTES_MAX: usize = 400;

fn cut(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        let mut end = TEXT_BYTES_MAX;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push('…');
    }
    text
}

fn named(noun: &str, id: impl std::fmt::Display) -> String {
    format!("{noun}/{id}")
}

impl State {
    /// Emits an event. Does nothing outside `apply`, because a loaded snapshot already contains its events.
    pub(crate) fn emit_event(&mut self, kind: Kind, object: String, txn: Option<TxnId>, text: impl Into<String>) {
        let Some(ordinal) = self.index.telling else { return };
        self.index.telling = Some(ordinal.saturating_add(1));
        let index = self.meta.applied_index;
        let at_ms = self.meta.clock_ms;
        let unix_ms = if self.meta.feature_level >= LEVEL_8 { self.index.entry_unix_ms } else { 0 };
        self.put_event(Event { index, ordinal, at_ms, unix_ms, kind, object, txn, text: cut(text.into()).into() });
    }

    /// Emits an event if the entry changed the feature level.
    pub(crate) fn emit_level_event(&mut self, before: u32) {
        let level = self.meta.feature_level;
        if level != before {
            self.index.telling = self.index.telling.or(Some(0));
            self.emit_event(Kind::FeatureLevel, "cluster".to_owned(), None, format!("the feature level is {level}"));
        }
    }

    pub(crate) fn put_event(&mut self, event: Event) {
        self.events.put((event.index, event.ordinal), event);
    }

    /// Enables events until `end_events`.
    pub(crate) fn begin_events(&mut self, unix_ms: u64) {
        self.index.entry_unix_ms = unix_ms;
        // The founding entry emits only its feature level.
        self.index.telling = self.meta.cluster_id.map(|_| 0);
    }

    /// Disables events and drops the oldest ones above `events_max`.
    pub(crate) fn end_events(&mut self) {
        self.index.telling = None;
        while self.events.len() as u64 > self.meta.settings.events_max {
            let Some(oldest) = self.events.iter().next().map(|(key, _)| *key) else { return };
            self.events.remove(&oldest);
            self.meta.events_floor = oldest.0;
        }
    }

    /// Events after this entry, in their order.
    pub fn events_after(&self, index: u64) -> impl Iterator<Item = &Event> + '_ {
        self.events.from_key(&(index.saturating_add(1), 0)).map(|(_, event)| event)
    }

    /// The last entry with a dropped event. A watcher that has seen this entry has missed nothing.
    #[must_use]
    pub fn events_floor(&self) -> u64 {
        self.meta.events_floor
    }

    /// The disk's name, or its id if the disk no longer exists.
    #[must_use]
    pub fn disk_label(&self, id: sdm_proto::ids::DiskId) -> String {
        self.disks.get(&id).map_or_else(|| named("disk", id), |disk| named("disk", &disk.name))
    }

    pub(crate) fn emit_txn_event(&mut self, txn: &Txn) {
        if self.index.telling.is_none() || matches!(txn.spec, Spec::Noop { .. }) {
            return;
        }
        let old = self.txns.get(&txn.id).map(|old| old.phase.is_final());
        let by = if txn.initiator.is_empty() { String::new() } else { format!(", by {}", txn.initiator) };
        let reason = reason_suffix(&txn.reason);
        let (kind, text) = match (&txn.phase, old) {
            (Phase::Committed(_), None | Some(false)) => {
                (Kind::TxnFinished, format!("committed: {}{reason}", txn.summary))
            }
            (Phase::Aborted(refusal) | Phase::Refused(refusal), None | Some(false)) => {
                let message =
                    format!("{}: {}: {} [{}]", txn.phase.as_str(), txn.summary, refusal.message, refusal.reason);
                (Kind::TxnFinished, message)
            }
            (Phase::Waiting { .. }, None) => {
                (Kind::TxnBegun, format!("{}{by}{reason}: waiting for locks", txn.summary))
            }
            (_, None) => (Kind::TxnBegun, format!("{}{by}{reason}", txn.summary)),
            _ => return,
        };
        self.emit_event(kind, named("txn", txn.id), Some(txn.id), text);
    }

    /// Must be called before the row of the step's transaction is updated.
    #[expect(clippy::disallowed_methods, reason = "events are only displayed, and the state hash skips them")]
    pub(crate) fn emit_work_event(&mut self, owner: Owner, old: Option<&Work>, new: &Work) {
        if self.index.telling.is_none() || self.is_noop(owner) {
            return;
        }
        let token = |work: &Work| work.attempt.as_ref().map(|attempt| attempt.token);
        let object = match owner {
            Owner::Step(id) => named("txn", id),
            Owner::Job(id) => named("job", id),
            Owner::Deletion(id) => named("garbage", id),
            Owner::Projection(id) => named("placement", id),
            Owner::Describe(id) => named("domain", id),
        };
        let txn = self.txn_of(owner);
        if let Some(attempt) = new.attempt.as_ref().filter(|attempt| old.and_then(token) != Some(attempt.token)) {
            let number = attempt.number;
            let token = attempt.token;
            let text = format!("attempt {number} ({token}) assigned to worker {}", self.worker_label(attempt.worker));
            self.emit_event(Kind::AttemptAssigned, object, txn, text);
        } else if let Some(error) = new.last_error.as_ref()
            && old.and_then(|old| old.last_error.as_ref()).map(Text::as_str) != Some(error.as_str())
        {
            self.emit_event(Kind::AttemptFailed, object, txn, error.clone());
        }
    }

    fn is_noop(&self, owner: Owner) -> bool {
        let Owner::Step(id) = owner else { return false };
        self.txns.get(&id).is_some_and(|txn| matches!(txn.spec, Spec::Noop { .. }))
    }

    pub(crate) fn emit_domain_event(&mut self, domain: &Domain) {
        if self.index.telling.is_none() {
            return;
        }
        let size = |row: &Domain| row.block.as_ref().map_or(0, |block| block.layout.bytes_of(block.layout.extents));
        let (kind, text) = match self.domains.get(&domain.id) {
            None => (Kind::DomainMade, format!("created at {}", domain.location)),
            // An audit has its own event.
            Some(old) if old == domain || old.last_audit != domain.last_audit => return,
            Some(old) if old.last_probe != domain.last_probe => return,
            Some(old) if old.name != domain.name => (Kind::DomainChanged, format!("renamed from {}", old.name)),
            Some(old) if old.sanlock != domain.sanlock => {
                (Kind::DomainChanged, format!("SANLock is {}", if domain.sanlock.is_some() { "on" } else { "off" }))
            }
            Some(old) if size(old) != size(domain) => {
                (Kind::DomainChanged, format!("extended to {} bytes", size(domain)))
            }
            Some(_) => (Kind::DomainChanged, "changed".to_owned()),
        };
        self.emit_event(kind, named("domain", &domain.name), None, text);
    }

    pub(crate) fn emit_disk_event(&mut self, disk: &Disk) {
        if self.index.telling.is_none() {
            return;
        }
        let (kind, text) = match self.disks.get(&disk.id) {
            None => (Kind::DiskMade, format!("created, id {}", disk.id)),
            Some(old) if old == disk => return,
            Some(old) if old.name != disk.name => (Kind::DiskChanged, format!("renamed from {}", old.name)),
            Some(old) if old.placement != disk.placement => (Kind::DiskChanged, chain_change_text(self, disk)),
            // The code that changes a foreign chain emits its own event, with the cause.
            Some(old) if old.foreign_chain != disk.foreign_chain => return,
            Some(old) if old.unmeasured_since != disk.unmeasured_since => return,
            Some(_) => (Kind::DiskChanged, "changed".to_owned()),
        };
        self.emit_event(kind, named("disk", &disk.name), None, text);
    }

    pub(crate) fn emit_disk_gone_event(
        &mut self,
        name: &sdm_proto::names::Name,
        id: sdm_proto::ids::DiskId,
        reason: &str,
    ) {
        self.emit_event(
            Kind::DiskGone,
            named("disk", name),
            None,
            format!("removed, id {id}{}", reason_suffix(reason)),
        );
    }

    pub(crate) fn emit_placement_event(&mut self, placement: &Placement, made: bool) {
        if self.index.telling.is_none() || (made && self.placements.contains(&placement.id)) {
            return;
        }
        let kind = if made { Kind::PlacementMade } else { Kind::PlacementGone };
        let domain = self.domains.get(&placement.domain).map(|domain| domain.name.to_string());
        let place = domain.unwrap_or_else(|| placement.domain.to_string());
        let text = format!("of {} in {place}", self.disk_label(placement.disk));
        self.emit_event(kind, named("placement", placement.id), Some(placement.txn), text);
    }

    pub(crate) fn emit_garbage_event(&mut self, garbage: &Garbage) {
        if self.index.telling.is_none() || self.garbage.contains(&garbage.id) {
            return;
        }
        let text = format!("{}: {}", garbage.kind.as_str(), garbage.evidence);
        self.emit_event(Kind::GarbageMade, named("garbage", garbage.id), Some(garbage.txn), text);
    }

    pub(crate) fn emit_worker_event(&mut self, worker: &Worker) {
        if self.index.telling.is_none() {
            return;
        }
        let before = self.workers.get(&worker.identity.id).and_then(|old| old.session);
        let (kind, text) = match (before, worker.session) {
            (old, Some(now)) if old != Some(now) => {
                (Kind::WorkerLive, format!("live at {}, session {now}", worker.identity.address))
            }
            (Some(old), None) => (Kind::WorkerLost, format!("lost: session {old} ended")),
            _ => return,
        };
        self.emit_event(kind, named("worker", &worker.identity.name), None, text);
    }

    pub(crate) fn emit_member_event(&mut self, member: &Member) {
        if self.index.telling.is_none() {
            return;
        }
        let (kind, text) = match self.members.get(&member.id) {
            None => (Kind::MemberAdded, format!("added, id {}, at {}", member.id, member.address)),
            Some(old) if old.address != member.address && self.meta.feature_level >= LEVEL_9 => {
                (Kind::MemberChanged, format!("moved from {} to {}", old.address, member.address))
            }
            Some(_) => return,
        };
        self.emit_event(kind, named("member", &member.name), None, text);
    }
}

/// What the transaction that built the disk's new placement has done.
fn chain_change_text(state: &State, new: &Disk) -> String {
    let Some(txn) = state.placements.get(&new.placement).and_then(|placement| state.txns.get(&placement.txn)) else {
        return "its files were found in another directory".to_owned();
    };
    let snapshot = |id: &VolumeId| state.volumes.get(id)?.snapshot.as_ref();
    let newest = new.volumes.iter().rev().nth(1).and_then(snapshot);
    if txn.adds_leaf() {
        "an empty leaf was added".to_owned()
    } else if let Some(created) = newest.filter(|snapshot| snapshot.txn == txn.id) {
        format!("snapshot {} created", created.name)
    } else if let (Spec::RevertSnapshot { .. } | Spec::RevertVm { .. }, Some(newest)) = (&txn.spec, newest) {
        format!("reverted to snapshot {}", newest.name)
    } else if let (Spec::MoveDisk { .. }, Some(domain)) = (&txn.spec, state.domain_of(new)) {
        format!("moved to domain {}", domain.name)
    } else if let Spec::DeleteSnapshot { volume, .. } = &txn.spec
        && !new.volumes.contains(volume)
        && let Some(deleted) = snapshot(volume)
    {
        format!("snapshot {} deleted", deleted.name)
    } else {
        format!("done: {}", txn.summary)
    }
}
