//! Stores and finds attachments.

use crate::state::State;
use crate::state::extents::mark_changed;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::attachments::AttachmentOwner;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Placement;
use crate::tables::cluster::workers::Worker;
use crate::tables::events::Kind;
use crate::tables::runs::vm_label;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;

impl State {
    /// A disk's attachments, by rising token.
    pub fn attachments_of(&self, disk: DiskId) -> impl Iterator<Item = &Attachment> + '_ {
        let from = (disk, Token::default());
        let own = self.index.attachments_by_disk.range(from..).take_while(move |(of, _)| *of == disk);
        own.filter_map(|(_, token)| self.attachments.get(token))
    }

    /// The attachments at a host, by rising token.
    pub fn attachments_at(&self, worker: WorkerId) -> impl Iterator<Item = &Attachment> + '_ {
        let from = (worker, Token::default());
        let own = self.index.attachments_by_worker.range(from..).take_while(move |(at, _)| *at == worker);
        own.filter_map(|(_, token)| self.attachments.get(token))
    }

    /// Attachments that are unfenced, by rising token.
    pub fn unfenced_attachments(&self) -> impl ExactSizeIterator<Item = &Token> + '_ {
        self.index.unfenced_attachments.iter()
    }

    pub(crate) fn put_attachment(&mut self, attachment: Attachment) {
        self.emit_attachment_event(&attachment);
        mark_changed(self, attachment.disk);
        self.unindex_attachment(attachment.token);
        if let Some(domain) = self.domain_of_attached(attachment.disk) {
            self.index_attachment_in(domain, attachment.token);
        }
        let token = attachment.token;
        let index = &mut self.index;
        index.attachments_by_disk.insert((attachment.disk, token));
        index.attachments_by_worker.insert((attachment.worker, token));
        if attachment.is_unfenced() {
            index.unfenced_attachments.insert(token);
            if let AttachmentOwner::Session { nonce, .. } = &attachment.owner {
                index.unfenced_by_nonce.insert((nonce.clone(), token));
            }
        } else if let AttachmentOwner::Session { id, .. } = attachment.owner {
            index.attachments_by_session.insert((id, token));
        }
        self.attachments.put(token, attachment);
    }

    pub(crate) fn remove_attachment(&mut self, token: Token) {
        let Some(old) = self.attachments.get(&token).cloned() else { return };
        self.unindex_attachment(token);
        self.attachments.remove(&token);
        mark_changed(self, old.disk);
        if old.access == Access::Write
            && !self.is_level_7()
            && let Some(disk) = self.disks.get(&old.disk).cloned()
        {
            self.put_disk(Disk { unmeasured_since: Some(self.meta.applied_index), ..disk });
        }
        let text = format!("detached from host {}", self.worker_label(old.worker));
        self.emit_event(Kind::Detached, self.disk_label(old.disk), None, text);
    }

    pub(crate) fn unindex_attachment(&mut self, token: Token) {
        let Some(old) = self.attachments.get(&token) else { return };
        let index = &mut self.index;
        if let Some(domain) = index.attachment_domains.remove(&token) {
            index.attachments_in.remove(&(domain, token));
        }
        index.attachments_by_disk.remove(&(old.disk, token));
        index.attachments_by_worker.remove(&(old.worker, token));
        index.unfenced_attachments.remove(&token);
        if let AttachmentOwner::Session { id, nonce } = &old.owner {
            index.attachments_by_session.remove(&(*id, token));
            index.unfenced_by_nonce.remove(&(nonce.clone(), token));
        }
    }

    fn index_attachment_in(&mut self, domain: DomainId, token: Token) {
        if let Some(old) = self.index.attachment_domains.insert(token, domain) {
            self.index.attachments_in.remove(&(old, token));
        }
        self.index.attachments_in.insert((domain, token));
    }

    /// Indexes a disk's attachments under the domain of its new placement.
    pub(crate) fn reindex_attachments(&mut self, placement: &Placement) {
        for token in self.attachments_of(placement.disk).map(|row| row.token).collect::<Vec<_>>() {
            self.index_attachment_in(placement.domain, token);
            mark_changed(self, placement.disk);
        }
    }

    fn domain_of_attached(&self, disk: DiskId) -> Option<DomainId> {
        Some(self.placements.get(&self.disks.get(&disk)?.placement)?.domain)
    }

    /// The attachments of disks in a domain, by rising token.
    pub fn attachments_in(&self, domain: DomainId) -> impl Iterator<Item = &Attachment> + '_ {
        let from = (domain, Token::default());
        let own = self.index.attachments_in.range(from..).take_while(move |(of, _)| *of == domain);
        own.filter_map(|(_, token)| self.attachments.get(token))
    }

    fn emit_attachment_event(&mut self, attachment: &Attachment) {
        let known = self.attachments.get(&attachment.token);
        if known == Some(attachment) {
            return;
        }
        let text = self.describe_attachment(attachment);
        self.emit_event(Kind::Attached, self.disk_label(attachment.disk), attachment.granted_by(), text);
    }

    /// Describes an attachment's host, access, age, owner and purpose.
    #[must_use]
    pub fn describe_attachment(&self, attachment: &Attachment) -> String {
        let seconds = self.meta.clock_ms.saturating_sub(attachment.since_ms) / 1000;
        let whose = match &attachment.owner {
            AttachmentOwner::Session { id, .. } => format!("for session {id}"),
            AttachmentOwner::Durable => "persistent".to_owned(),
            AttachmentOwner::Run { vm } => {
                format!("for VM {}", self.runs.get(vm).map_or_else(|| vm.to_string(), |run| vm_label(&run.name)))
            }
        };
        let why = if attachment.why.is_empty() { String::new() } else { format!(", reason: {}", attachment.why) };
        let by = if attachment.by.is_empty() { String::new() } else { format!(", by {}", attachment.by) };
        let unfenced = if attachment.is_unfenced() { ", unfenced since that session ended" } else { "" };
        format!(
            "attached to host {} ({}, {whose}{by}, {seconds} s ago{why}{unfenced})",
            self.worker_label(attachment.worker),
            if attachment.access == Access::Write { "read-write" } else { "read-only" },
        )
    }

    /// Returns the worker's name, or its id if the name is ambiguous, as after a host was reinstalled.
    #[must_use]
    pub fn host_to_name(&self, id: WorkerId) -> String {
        let name = self.worker_label(id);
        let is_namesake = |other: &Worker| other.identity.id != id && other.identity.name.as_str() == name;
        let is_ambiguous = self.workers.values().any(is_namesake);
        if is_ambiguous { id.to_string() } else { name }
    }
}
