//! Adds a hint to a worker's refusal. Workers do not know catalog names, so the suggested command is built here.

use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::replicas::Replica;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::Transfer;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Owner;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::means_damage;

/// Adds the next step for a volume whose file was changed, or has to be changed, outside sdm.
fn with_volume_hint(state: &State, txn: &Txn, refusal: Refusal) -> Refusal {
    let disk = txn.spec.describe().disk;
    let Some((disk, domain)) = disk.and_then(|id| state.known_disk(id).ok()) else { return refusal };
    let disk = &disk.name;
    let domain = &domain.name;
    let accept = "sdm volume accept VOLUME --reason TEXT";
    let find = format!("`sdm domain check {domain} --hash` names the volume");
    let hint = match refusal.reason.parse() {
        Ok(Reason::HashMismatch) => format!(
            "{find}; if its file was changed on purpose: {accept}; otherwise check the storage and restore the file \
             from a backup"
        ),
        Ok(Reason::WrittenSinceBase) => {
            format!("to discard those writes, revert to the newest snapshot: sdm snapshot list {disk}")
        }
        _ if txn.spec.describe().transfer == Some(Transfer::Import) => return refusal,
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
    /// Adds a hint that needs catalog data to a worker's refusal.
    pub(in crate::apply) fn with_catalog_hint(&self, txn: TxnId, refusal: Refusal) -> Refusal {
        let Some(txn) = self.txns.get(&txn) else { return refusal };
        let replica = txn.spec.describe().disk.and_then(|disk| holding_replica(self, disk));
        if let Some(Replica { name, .. }) = replica
            && means_damage(&refusal)
        {
            return refusal.hint(format!(
                "`sdm replica verify {name}` names the newest sound point, and the ways to repair the others"
            ));
        }
        match refusal.reason.parse() {
            Ok(Reason::VolumeMissing) => match self.missing_volume_hint(txn) {
                Some(hint) => refusal.hint(hint),
                None => refusal,
            },
            Ok(Reason::DomainPathInUse) => self.with_forgotten_domain_hint(txn, refusal),
            _ => with_volume_hint(self, txn, refusal),
        }
    }

    /// The hint for a disk with a missing file.
    fn missing_volume_hint(&self, txn: &Txn) -> Option<String> {
        let disk = self.disks.get(&txn.spec.describe().disk?)?;
        let domain = self.domain_of(disk)?;
        Some(format!(
            "check whether the file was renamed: sdm domain check {}; move it back or restore it from a \
                 storage backup, then repeat under a new request id; or delete the disk: sdm disk delete {}",
            domain.name, disk.name
        ))
    }

    /// Explains that the domain at the path was forgotten, so it can no longer be detached or deleted.
    fn with_forgotten_domain_hint(&self, txn: &Txn, refusal: Refusal) -> Refusal {
        let Spec::CreateDomain { path, .. } = &txn.spec else { return refusal };
        #[expect(clippy::disallowed_methods, reason = "the search only selects a hint")]
        let is_mentioned = |id: DomainId| refusal.message.as_str().contains(&id.to_string());
        let Some(row) = self.forgotten.values().find(|row| row.path == *path && is_mentioned(row.domain)) else {
            return refusal;
        };
        let seconds = self.meta.clock_ms.saturating_sub(row.at_ms) / 1000;
        let hint = format!(
            "that domain ({}) was forgotten {seconds} s ago ({}), and this cluster cannot use it again: save \
                 the data that you need ({IMPORT_CHAIN_HINT}), remove its directory {} manually, then retry; or \
                 choose another path",
            row.name, row.reason, row.domain
        );
        refusal.hint(hint).blocker("transaction", row.txn.to_string(), "forgot the domain")
    }

    /// Fails a detach immediately if the domain is missing and no other worker reaches it.
    pub(in crate::apply) fn lost_before_detach(
        &self,
        owner: Owner,
        worker: WorkerId,
        reason: &str,
        message: &str,
    ) -> Option<Refusal> {
        // An earlier attempt may have marked the domain released. In that case, wait for the storage.
        let is_first = self.work_of(owner).is_some_and(|work| !work.is_unsettled() && work.attempts <= 1);
        if reason != Reason::DomainMissing.as_ref() || !is_first {
            return None;
        }
        let txn = self.txns.get(&self.txn_of(owner)?)?;
        let Spec::Domain(DomainChange::Detach { domain }) = &txn.spec else { return None };
        let name = &self.domains.get(domain)?.name;
        if self.workers.values().any(|row| row.identity.id != worker && row.reaches(*domain)) {
            return None;
        }
        Some(Refusal::new(Class::Precondition, Reason::DomainMissing, message).hint(format!(
            "remount the storage, then repeat under a new request id; if it is permanently lost: sdm domain \
                 forget {name} --confirm {name} --reason TEXT"
        )))
    }
}
