//! Attachments: a host's right to use a disk. While one exists, conflicting operations on the disk's data are refused.
//!
//! ```text
//!                    its session ended, for writing           resumed
//! attach ──▶ Attached ─────────────────────────────▶ Unfenced ───────▶ Attached
//!               │ detach, or the session ended (reading)  │ the host is fenced, confirmed down, or looked at
//!               ▼                                         ▼
//!             gone                                      gone
//! ```

use crate::command::SessionRef;
use crate::runs;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Placement;
use crate::tables::events::Kind;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::runs::Uuid;
use crate::tables::workers::Worker;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// How a disk is used: by a host, or by an operation on its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// The data is only read.
    Read,
    /// The data may be modified.
    Write,
}

impl Access {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// The owner determines how long an attachment lasts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AttachmentOwner {
    /// A client session. A new session with the same nonce resumes the attachment.
    Session {
        id: u64,
        /// The client's nonce.
        nonce: String,
    },
    /// No lease: the attachment lasts until it is detached.
    Durable,
    /// A running VM: the attachment lasts until the VM leaves the host or the disk is unplugged.
    Run { vm: Uuid },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachmentState {
    /// The host may use the disk.
    Attached,
    /// The owner is gone, and the host may still be writing.
    Unfenced {
        /// Since when, on the cluster's clock.
        since_ms: u64,
    },
}

impl AttachmentState {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Attached => "attached",
            Self::Unfenced { .. } => "unfenced",
        }
    }
}

/// A host's right to use a disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its id, and the fencing token of its grant.
    pub token: Token,
    pub disk: DiskId,
    /// The host's worker.
    pub worker: WorkerId,
    pub access: Access,
    pub owner: AttachmentOwner,
    pub state: AttachmentState,
    /// When it was granted, on the cluster's clock.
    pub since_ms: u64,
    /// The purpose, for display.
    pub why: String,
    /// Who asked, for display.
    pub by: String,
    /// The transaction that granted it. Nil if the start of a VM did.
    pub txn: TxnId,
}

impl Attachment {
    /// The client session that owns the attachment, if any.
    #[must_use]
    pub fn session(&self) -> Option<u64> {
        match self.owner {
            AttachmentOwner::Session { id, .. } => Some(id),
            AttachmentOwner::Durable | AttachmentOwner::Run { .. } => None,
        }
    }

    /// The transaction that granted it, unless the start of a VM did.
    #[must_use]
    pub fn granted_by(&self) -> Option<TxnId> {
        Some(self.txn).filter(|txn| *txn != TxnId::default())
    }

    /// The VM whose run owns the attachment, if any.
    #[must_use]
    pub fn vm(&self) -> Option<Uuid> {
        match self.owner {
            AttachmentOwner::Run { vm } => Some(vm),
            AttachmentOwner::Session { .. } | AttachmentOwner::Durable => None,
        }
    }

    /// Whether the owner is gone while the host may still be writing.
    #[must_use]
    pub fn is_unfenced(&self) -> bool {
        matches!(self.state, AttachmentState::Unfenced { .. })
    }
}

/// A change of a disk's attachments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AttachmentChange {
    /// Gives a host the right to use a disk.
    Attach {
        disk: DiskId,
        /// The host's worker.
        worker: WorkerId,
        access: Access,
        /// The owning client session; `None` for a persistent attachment.
        session: Option<SessionRef>,
    },
    /// Removes an attachment.
    Detach {
        disk: DiskId,
        /// The host's worker; may be `None` if the disk has only one attachment.
        worker: Option<WorkerId>,
        /// An operator verified that the host no longer uses the disk. Required for an unfenced attachment.
        stopped: bool,
    },
}

impl AttachmentChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Attach { .. } => "disk-attach",
            Self::Detach { .. } => "disk-detach",
        }
    }
}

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
        self.unindex_attachment(attachment.token);
        if let Some(domain) = self.domain_of_attached(attachment.disk) {
            self.index_attachment_in(domain, attachment.token);
        }
        let (token, index) = (attachment.token, &mut self.index);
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
        if old.access == Access::Write
            && !self.is_level_7()
            && let Some(disk) = self.disks.get(&old.disk).cloned()
        {
            self.put_disk(Disk { unmeasured_since: Some(self.meta.applied_index), ..disk });
        }
        let text = format!("detached from host {}", self.worker_label(old.worker));
        self.emit_event(Kind::Detached, self.disk_object(old.disk), None, text);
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
        self.emit_event(Kind::Attached, self.disk_object(attachment.disk), attachment.granted_by(), text);
    }

    pub(crate) fn disk_object(&self, disk: DiskId) -> String {
        self.disks.get(&disk).map_or_else(|| format!("disk/{disk}"), |row| format!("disk/{}", row.name))
    }

    /// Returns `ATTACHED` if an attachment conflicts with `wanted`. Only two reads do not conflict.
    pub fn refuse_attached(&self, disk: &Disk, wanted: Access) -> Result<(), Refusal> {
        let in_the_way = |at: &&Attachment| wanted == Access::Write || at.access == Access::Write;
        let mut found = self.attachments_of(disk.id).filter(in_the_way).peekable();
        let Some(first) = found.peek() else { return Ok(()) };
        if let Some(run) = runs::run_of_attachment(self, first) {
            runs::refuse_migrating(self, run)?;
        }
        let message = format!("disk {} is {}", disk.name, self.describe_attachment(first));
        let hint = self.detach_hint(first, disk.name.as_str());
        let mut refusal = Refusal::new(Class::Precondition, Reason::Attached, message).hint(hint);
        for attachment in found.take(BLOCKERS_SHOWN) {
            let words = self.describe_attachment(attachment);
            refusal = refusal.blocker("attachment", attachment.token.to_string(), words);
        }
        Err(refusal)
    }

    /// Describes an attachment's host, access, age, owner and purpose.
    #[must_use]
    pub fn describe_attachment(&self, attachment: &Attachment) -> String {
        let seconds = self.meta.clock_ms.saturating_sub(attachment.since_ms) / 1000;
        let whose = match &attachment.owner {
            AttachmentOwner::Session { id, .. } => format!("for session {id}"),
            AttachmentOwner::Durable => "persistent".to_owned(),
            AttachmentOwner::Run { vm } => {
                format!("for VM {}", self.runs.get(vm).map_or_else(|| vm.to_string(), |run| runs::vm_label(&run.name)))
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

    /// Returns the hint for ending an attachment. Callers split it: "condition: command; condition: command".
    #[must_use]
    pub fn detach_hint(&self, attachment: &Attachment, disk: &str) -> String {
        if let Some(run) = runs::run_of_attachment(self, attachment) {
            return runs::detach_hint(self, run, disk);
        }
        let host = self.host_to_name(attachment.worker);
        let detach = format!("sdm disk detach {disk} --host {host}");
        let looked = format!("{detach} --stopped --reason TEXT");
        if !attachment.is_unfenced() && !self.may_write_lost(attachment) {
            return format!("when the host no longer uses the disk: {detach}");
        }
        match self.workers.get(&attachment.worker) {
            Some(worker) if !worker.is_live() => {
                let session = worker.last_session().unwrap_or_default();
                let down = format!(
                    "when you have verified that the host is down: sdm worker confirm-down {host} --session \
                         {session} --reason TEXT"
                );
                if attachment.is_unfenced() {
                    return down;
                }
                format!(
                    "{down}; after that: {detach}; when the host is running and you have verified that it does not use the disk: {looked}"
                )
            }
            _ => format!("when you have verified that the host no longer uses the disk: {looked}"),
        }
    }

    /// Returns the worker's name, or its id if the name is ambiguous, as after a host was reinstalled.
    #[must_use]
    pub fn host_to_name(&self, id: WorkerId) -> String {
        let name = self.worker_label(id);
        let is_namesake = |other: &Worker| other.identity.id != id && other.identity.name.as_str() == name;
        let is_ambiguous = self.workers.values().any(is_namesake);
        if is_ambiguous { id.to_string() } else { name }
    }

    /// Whether the attachment is read-write and its host is lost but not fenced, so a guest may still be writing.
    pub(crate) fn may_write_lost(&self, attachment: &Attachment) -> bool {
        attachment.access == Access::Write
            && self.workers.get(&attachment.worker).is_some_and(|host| {
                !host.is_live() && !self.fenced(attachment.worker, host.last_session().unwrap_or_default())
            })
    }
}
