//! Plans attaching a disk to a host and detaching it.

use crate::command::SessionRef;
use crate::plan::Plan;
use crate::plan::disk_label;
use crate::plan::plan;
use crate::runs;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::attachments::AttachmentChange;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::sessions::Holder;
use crate::tables::sessions::Session;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn refuse_read_only(host: &Worker, disk: &Disk, domain: &Domain, access: Access) -> Result<(), Refusal> {
    if access == Access::Read || !host.is_read_only(domain.id) {
        return Ok(());
    }
    let name = &host.identity.name;
    let message =
        format!("host {name} has mounted domain {} read-only, so it cannot write disk {}", domain.name, disk.name);
    Err(Refusal::new(Class::Precondition, Reason::MountReadOnly, message).hint(format!(
        "mount it read-write there, choose another host, or attach the disk for reading: sdm disk attach {} --host {name} --read-only",
        disk.name
    )))
}

fn refuse_detach_from_vm(state: &State, attachment: &Attachment, disk: &str) -> Refusal {
    let message = format!("disk {disk} is {}", state.describe_attachment(attachment));
    Refusal::new(Class::Precondition, Reason::VmRunning, message).hint(format!(
        "{}; if the host's libvirt is gone for good and you have verified that the VM does not run: sdm disk detach \
         {disk} --host {} --stopped --reason TEXT",
        state.detach_hint(attachment, disk),
        state.host_to_name(attachment.worker)
    ))
}

/// A disk that several VMs read does not say which VM has stopped, so it must not free a disk that one of them writes.
fn refuse_ambiguous_vm(state: &State, readers: &[&Attachment], disk: &str) -> Result<(), Refusal> {
    let [first, _, ..] = readers else { return Ok(()) };
    let Some(run) = runs::run_of_attachment(state, first) else { return Ok(()) };
    let Some(written) = run.writable_disks().find_map(|id| state.disks.get(&id)) else { return Ok(()) };
    let host = state.host_to_name(first.worker);
    let message = format!("{} VMs on host {host} read disk {disk}", readers.len());
    Err(Refusal::new(Class::Invalid, Reason::Ambiguous, message).hint(format!(
        "name a disk that the stopped VM writes; for VM {}: sdm disk detach {} --host {host} --stopped --reason TEXT",
        runs::vm_label(&run.name),
        written.name
    )))
}

impl State {
    pub(in crate::plan) fn plan_attachment(&self, change: &AttachmentChange) -> Result<Plan, Refusal> {
        let lock = |disk: DiskId| vec![(Resource::Disk(disk), Mode::Exclusive)];
        match change {
            AttachmentChange::Attach { disk, worker, access, session } => {
                let (disk, domain) = self.known_disk(*disk)?;
                let host = self.known_worker(*worker)?;
                self.check_attach_to(host, disk, domain, *access)?;
                crate::plan::domain::block_domains::check_attach(self, host, disk, *access)?;
                if let Some(session) = session {
                    self.client_session(*session)?;
                }
                if let Some(own) = self.attachments_of(disk.id).find(|own| own.worker == *worker && own.vm().is_none())
                {
                    let message = format!("disk {} is already {}", disk.name, self.describe_attachment(own));
                    return Err(Refusal::new(Class::Conflict, Reason::AlreadyAttached, message)
                        .hint(self.detach_hint(own, disk.name.as_str())));
                }
                self.refuse_attached(disk, *access)?;
                self.refuse_full(1)?;
                let summary = format!(
                    "attach disk {} to host {} for {}",
                    disk.name,
                    host.identity.name,
                    if *access == Access::Write { "writing" } else { "reading" }
                );
                Ok(plan(lock(disk.id), summary, &[disk_label(disk), format!("worker/{}", host.identity.name)]))
            }
            AttachmentChange::Detach { disk, worker, stopped } => {
                let (row, _) = self.known_disk(*disk)?;
                let attachment = self.attachment_meant(*disk, *worker, *stopped)?;
                let host = self.worker_label(attachment.worker);
                let objects = [disk_label(row), format!("worker/{host}")];
                // The disk's lock may belong to a transaction that waits for the end of this run.
                if let Some(run) = runs::run_of_attachment(self, attachment) {
                    let vm = runs::vm_label(&run.name);
                    let locks = vec![(Resource::Name(format!("worker/{}", attachment.worker)), Mode::Exclusive)];
                    return Ok(plan(locks, format!("detach all disks of VM {vm} from host {host}"), &objects));
                }
                Ok(plan(lock(*disk), format!("detach disk {} from host {host}", row.name), &objects))
            }
        }
    }

    pub(crate) fn known_worker(&self, id: WorkerId) -> Result<&Worker, Refusal> {
        self.workers.get(&id).ok_or_else(|| {
            Refusal::new(Class::NotFound, Reason::WorkerNotFound, format!("worker {id} does not exist"))
                .hint("sdm worker list")
        })
    }

    /// The session, if it belongs to a client and the reference has its current epoch.
    pub(crate) fn client_session(&self, session: SessionRef) -> Result<&Session, Refusal> {
        let live = self.live_session(session)?;
        match live.holder {
            Holder::Client(_) => Ok(live),
            Holder::Worker(_) => {
                let message = format!("session {} belongs to a worker, not a client", session.id);
                Err(Refusal::new(Class::Denied, Reason::NotAClient, message).hint("open a client session"))
            }
        }
    }

    /// Checks that the host may use the disk, whatever other attachments it has.
    pub(crate) fn check_attach_to(
        &self,
        host: &Worker,
        disk: &Disk,
        domain: &Domain,
        access: Access,
    ) -> Result<(), Refusal> {
        self.check_attachable(disk, domain, access)?;
        self.check_host(host, domain)?;
        refuse_read_only(host, disk, domain, access)
    }

    fn check_attachable(&self, disk: &Disk, domain: &Domain, access: Access) -> Result<(), Refusal> {
        self.refuse_illegal(disk)?;
        self.refuse_maintenance(domain)?;
        if access == Access::Write {
            crate::plan::replicas::refuse_replica(self, disk)?;
        }
        if disk.template && access == Access::Write {
            let message = format!("disk {} is a template and is read-only", disk.name);
            return Err(Refusal::new(Class::Precondition, Reason::TemplateReadOnly, message)
                .hint(format!("attach it with --read-only, or clone it: sdm disk clone {} NAME", disk.name)));
        }
        Ok(())
    }

    fn check_host(&self, host: &Worker, domain: &Domain) -> Result<(), Refusal> {
        let name = &host.identity.name;
        if !host.is_live() {
            let message = format!("worker {name} is lost{}", self.since(host.since_ms));
            return Err(Refusal::new(Class::Precondition, Reason::WorkerLost, message)
                .hint("start the worker with its data directory, or choose another host: sdm worker list"));
        }
        if let Some(draining) = &host.draining {
            let why = if draining.reason.is_empty() { String::new() } else { format!(" ({})", draining.reason) };
            let seconds = self.meta.clock_ms.saturating_sub(draining.since_ms) / 1000;
            let long = format!(" for {seconds} s");
            let message = format!("worker {name} is drained{long} by {}{why}", draining.by);
            return Err(Refusal::new(Class::Precondition, Reason::WorkerDraining, message)
                .hint(format!("sdm worker undrain {name}, or choose another host")));
        }
        if !host.reaches(domain.id) {
            let why = host.domains.get(&domain.id).and_then(|probe| probe.error.clone());
            let message = format!(
                "host {name} cannot reach domain {}{}",
                domain.name,
                why.map(|why| format!(": {why}")).unwrap_or_default()
            );
            return Err(Refusal::new(Class::Precondition, Reason::DomainUnreachable, message)
                .hint(format!("`sdm domain show {}` lists the workers that reach the domain", domain.name)));
        }
        Ok(())
    }

    /// Refuses if the cluster has no room for `more` attachments.
    pub(crate) fn refuse_full(&self, more: usize) -> Result<(), Refusal> {
        let most = self.meta.settings.attachments_max;
        if (self.attachments.len() + more) as u64 <= most {
            return Ok(());
        }
        let message = format!("the limit of {} is reached", plural(most, "attachment"));
        Err(Refusal::new(Class::Exhausted, Reason::TooManyAttachments, message).hint("detach unused disks"))
    }

    /// The attachment that a detach refers to, if it may be removed now.
    pub(crate) fn attachment_meant(
        &self,
        disk: DiskId,
        worker: Option<WorkerId>,
        stopped: bool,
    ) -> Result<&Attachment, Refusal> {
        let name = self.disks.get(&disk).map_or_else(|| disk.to_string(), |row| row.name.to_string());
        let mut fitting: Vec<&Attachment> =
            self.attachments_of(disk).filter(|at| worker.is_none_or(|worker| at.worker == worker)).collect();
        if fitting.iter().any(|at| at.vm().is_none()) {
            fitting.retain(|at| at.vm().is_none());
        } else if !stopped && let Some(first) = fitting.first() {
            return Err(refuse_detach_from_vm(self, first, &name));
        } else if worker.is_some() {
            // Several VMs on one host can read a disk. Each request ends one of them.
            refuse_ambiguous_vm(self, &fitting, &name)?;
            fitting.truncate(1);
        }
        let attachment = match fitting[..] {
            [one] => one,
            [] => {
                let host = worker.map(|id| format!(" to host {}", self.worker_label(id))).unwrap_or_default();
                return Err(Refusal::new(
                    Class::Precondition,
                    Reason::NotAttached,
                    format!("disk {name} is not attached{host}"),
                )
                .hint(format!("sdm disk attachments {name}")));
            }
            _ => {
                let message = format!("disk {name} is attached to {} hosts", fitting.len());
                let refusal =
                    Refusal::new(Class::Invalid, Reason::HostNeeded, message).hint("specify the host: --host WORKER");
                let named = fitting.iter().take(BLOCKERS_SHOWN);
                return Err(named.fold(refusal, |refusal, at| {
                    refusal.blocker("attachment", at.token.to_string(), self.describe_attachment(at))
                }));
            }
        };
        let live = self.workers.get(&attachment.worker).is_some_and(Worker::is_live);
        let proved =
            if attachment.is_unfenced() { stopped && live } else { stopped || !self.may_write_lost(attachment) };
        if !proved {
            let message =
                format!("disk {name} is {}: the host may still be writing", self.describe_attachment(attachment));
            return Err(Refusal::new(Class::Precondition, Reason::FenceRequired, message)
                .hint(self.detach_hint(attachment, &name))
                .blocker(
                    "worker",
                    self.worker_label(attachment.worker),
                    if live { "live" } else { "lost, not fenced" },
                ));
        }
        Ok(attachment)
    }
}

impl State {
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

    /// Whether the attachment is read-write and its host is lost but not fenced, so a guest may still be writing.
    pub(crate) fn may_write_lost(&self, attachment: &Attachment) -> bool {
        attachment.access == Access::Write
            && self.workers.get(&attachment.worker).is_some_and(|host| {
                !host.is_live() && !self.fenced(attachment.worker, host.last_session().unwrap_or_default())
            })
    }
}
