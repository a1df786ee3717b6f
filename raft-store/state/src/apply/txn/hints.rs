//! Adds a hint to a worker's refusal. Workers do not know catalog names, so the suggested command is built here.

use crate::state::State;
use crate::tables::domain_catalog::IMPORT_CHAIN_HINT;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Owner;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The disk whose files it reads or changes.
fn disk_of(txn: &Txn) -> Option<DiskId> {
    match &txn.spec {
        Spec::MoveDisk { disk, .. }
        | Spec::ResizeDisk { disk, .. }
        | Spec::ExportDisk { disk }
        | Spec::ExportChain { disk, .. }
        | Spec::ConvertDisk { disk, .. }
        | Spec::FlattenDisk { disk }
        | Spec::CopyDisk { disk, .. }
        | Spec::CloneLinked { disk, .. }
        | Spec::AcceptVolume { disk, .. }
        | Spec::CreateSnapshot { disk, .. }
        | Spec::DeleteSnapshot { disk, .. }
        | Spec::RevertSnapshot { disk, .. } => Some(*disk),
        _ => None,
    }
}

/// Adds the next step for a volume whose file was changed, or has to be changed, outside sdm.
fn with_volume_hint(state: &State, txn: &Txn, refusal: Refusal) -> Refusal {
    let disk = disk_of(txn);
    let Some((disk, domain)) = disk.and_then(|id| state.known_disk(id).ok()) else { return refusal };
    let (disk, domain) = (&disk.name, &domain.name);
    let accept = "sdm volume accept VOLUME --reason TEXT";
    let find = format!("`sdm domain check {domain} --hash` names the volume");
    let hint = match refusal.reason.parse() {
        Ok(Reason::HashMismatch) => format!(
            "{find}; if its file was changed on purpose: {accept}; otherwise check the storage and restore the file \
             from a backup"
        ),
        Ok(Reason::Qcow2Unsupported) => format!(
            "{}; `sdm disk show {disk}` lists the volumes and their files; after you change a file, record the change: \
             {accept}",
            refusal.hint
        ),
        // The worker's hints for these codes are written for a file that is being imported.
        Ok(Reason::Qcow2Corrupt | Reason::Qcow2Invalid | Reason::Qcow2Truncated | Reason::Qcow2BackingFile) => format!(
            "{find}; restore its file from a backup, or save a copy and repair the file with `qemu-img check -r all`; \
             then record the change: {accept}"
        ),
        _ => return refusal,
    };
    refusal.hint(hint)
}

impl State {
    /// A worker's refusal with the way out that only the catalog knows.
    pub(in crate::apply) fn leading_on(&self, txn: TxnId, refusal: Refusal) -> Refusal {
        let Some(txn) = self.txns.get(&txn) else { return refusal };
        match refusal.reason.parse() {
            Ok(Reason::VolumeMissing) => match self.way_of_the_lost(txn) {
                Some(hint) => refusal.hint(hint),
                None => refusal,
            },
            Ok(Reason::DomainPathInUse) => self.name_forgotten(txn, refusal),
            _ => with_volume_hint(self, txn, refusal),
        }
    }

    /// For a disk of which a file is gone.
    fn way_of_the_lost(&self, txn: &Txn) -> Option<String> {
        let disk = self.disks.get(&disk_of(txn)?)?;
        let domain = self.domain_of(disk)?;
        Some(format!(
            "see what lies there, perhaps under another name: sdm domain check {}; put the file back, or bring it from a \
             backup of the storage, and repeat under a new request id; or give the disk up: sdm disk delete {}",
            domain.name, disk.name
        ))
    }

    /// The domain that lies at the path was given up for good: nobody detaches or deletes it any more.
    fn name_forgotten(&self, txn: &Txn, refusal: Refusal) -> Refusal {
        let Spec::CreateDomain { path, .. } = &txn.spec else { return refusal };
        #[expect(clippy::disallowed_methods, reason = "the search only selects a hint")]
        let told = |id: DomainId| refusal.message.as_str().contains(&id.to_string());
        let Some(row) = self.forgotten.values().find(|row| row.path == *path && told(row.domain)) else {
            return refusal;
        };
        let seconds = self.meta.clock_ms.saturating_sub(row.at_ms) / 1000;
        let hint = format!(
            "that one ({}) was forgotten {seconds} s ago ({}), and nothing of it is taken for this cluster's again: save \
             what is still needed ({IMPORT_CHAIN_HINT}), remove its folder {} \
             by hand, then repeat; or choose another path",
            row.name, row.reason, row.domain
        );
        refusal.hint(hint).blocker("transaction", row.txn.to_string(), "forgot it")
    }

    /// A detach whose domain is not there any more, and that nobody else could do: it ends at once, since time alone
    /// brings no storage back.
    pub(in crate::apply) fn lost_before_detach(
        &self,
        owner: Owner,
        worker: WorkerId,
        reason: &str,
        said: &str,
    ) -> Option<Refusal> {
        // An attempt before this one may have written that the domain is released: only time brings its storage back then.
        let is_first = self.work_of(owner).is_some_and(|work| work.pinned.is_none() && work.attempts <= 1);
        if reason != Reason::DomainMissing.as_ref() || !is_first {
            return None;
        }
        let txn = self.txns.get(&self.txn_of(owner)?)?;
        let Spec::Domain(DomainChange::Detach { domain }) = &txn.spec else { return None };
        let name = &self.domains.get(domain)?.name;
        if self.workers.values().any(|row| row.identity.id != worker && row.reaches(*domain)) {
            return None;
        }
        Some(Refusal::new(Class::Precondition, Reason::DomainMissing, said).hint(format!(
            "mount its storage there again, then repeat under a new request id; where it is lost for good: sdm domain forget \
             {name} --confirm {name} --reason TEXT"
        )))
    }
}
