//! Attaches and detaches disks, and handles attachments whose session ends or resumes.

use crate::apply::ApplyContext;
use crate::apply::vm::runs::end_side;
use crate::command::SessionRef;
use crate::state::State;
use crate::state::runs::forget_saves;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::attachments::AttachmentChange;
use crate::tables::attachments::AttachmentOwner;
use crate::tables::attachments::AttachmentState;
use crate::tables::sessions::Session;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

impl State {
    /// Commits in this entry; no worker is involved.
    pub(in crate::apply) fn commit_attachment(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        change: &AttachmentChange,
    ) {
        let outcome = match change {
            AttachmentChange::Attach { disk, worker, access, session } => {
                self.attach(context, &txn, *disk, (*worker, *access, *session))
            }
            AttachmentChange::Detach { disk, worker, stopped } => self.detach(context, *disk, *worker, *stopped),
        };
        let phase = match outcome {
            Ok(outcome) => Phase::Committed(outcome),
            Err(refusal) => {
                self.note(&mut txn, format!("refused: {refusal}"));
                Phase::Refused(refusal)
            }
        };
        self.end(context, txn, phase);
    }

    fn attach(
        &mut self,
        context: &mut ApplyContext,
        txn: &Txn,
        disk: DiskId,
        (worker, access, session): (WorkerId, Access, Option<SessionRef>),
    ) -> Result<Outcome, Refusal> {
        let owner = match session {
            Some(session) => {
                let live = self.client_session(session)?;
                AttachmentOwner::Session { id: live.id, nonce: live.nonce.clone() }
            }
            None => AttachmentOwner::Durable,
        };
        let domain = Some(self.known_disk(disk)?.1.id);
        let token = context.next_token(self);
        self.grant_attachment(Attachment {
            token,
            disk,
            worker,
            access,
            owner,
            state: AttachmentState::Attached,
            since_ms: self.meta.clock_ms,
            why: txn.reason.clone(),
            by: txn.initiator.clone(),
            txn: txn.id,
        });
        Ok(Outcome { disk: Some(disk), domain, attachment: Some(token), worker: Some(worker), ..Outcome::default() })
    }

    /// Stores a new attachment. Guest writes invalidate the leaf's recorded hash, and the saved memory of other VMs.
    pub(in crate::apply) fn grant_attachment(&mut self, attachment: Attachment) {
        let disk = attachment.disk;
        let access = attachment.access;
        self.put_attachment(attachment);
        if access == Access::Read {
            return;
        }
        forget_saves(self, disk);
        if let Some(leaf) = self.chain(disk).last().filter(|leaf| leaf.has_known_data()).cloned() {
            self.put_volume(leaf.without_checksums());
        }
    }

    fn detach(
        &mut self,
        context: &mut ApplyContext,
        disk: DiskId,
        worker: Option<WorkerId>,
        stopped: bool,
    ) -> Result<Outcome, Refusal> {
        let attachment = self.attachment_meant(disk, worker, stopped)?;
        let token = attachment.token;
        let worker = attachment.worker;
        match attachment.vm() {
            Some(vm) => end_side(self, context, vm, worker, "an operator verified that it has stopped"),
            None => self.remove_attachment(token),
        }
        Ok(Outcome { disk: Some(disk), attachment: Some(token), worker: Some(worker), ..Outcome::default() })
    }

    /// Removes an ended session's read-only attachments. Read-write ones remain until their host is fenced.
    pub(in crate::apply) fn leave_attachments(&mut self, session: u64) {
        for mut attachment in self.attachments_for(session) {
            if attachment.access == Access::Read {
                self.remove_attachment(attachment.token);
            } else {
                attachment.state = AttachmentState::Unfenced { since_ms: self.meta.clock_ms };
                self.put_attachment(attachment);
            }
        }
    }

    fn attachments_for(&self, session: u64) -> Vec<Attachment> {
        let from = (session, Token::default());
        let own = self.index.attachments_by_session.range(from..).take_while(|(of, _)| *of == session);
        own.filter_map(|(_, token)| self.attachments.get(token)).cloned().collect()
    }

    /// Returns unfenced attachments to a new session with the same nonce, which identifies the same client.
    pub(in crate::apply) fn resume_attachments(&mut self, session: &Session) {
        let from = (session.nonce.clone(), Token::default());
        let own = self.index.unfenced_by_nonce.range(from.clone()..).take_while(|(of, _)| *of == from.0);
        let own: Vec<Attachment> = own.filter_map(|(_, token)| self.attachments.get(token)).cloned().collect();
        for mut attachment in own {
            attachment.owner = AttachmentOwner::Session { id: session.id, nonce: session.nonce.clone() };
            attachment.state = AttachmentState::Attached;
            self.put_attachment(attachment);
        }
    }

    /// Removes the unfenced attachments of a host that has been fenced.
    pub(in crate::apply) fn free_unfenced_attachments(&mut self, worker: WorkerId) {
        let unfenced: Vec<Token> =
            self.attachments_at(worker).filter(|at| at.is_unfenced()).map(|at| at.token).collect();
        for token in unfenced {
            self.remove_attachment(token);
        }
    }
}
