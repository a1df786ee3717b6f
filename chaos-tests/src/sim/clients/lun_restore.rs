//! Restores the LUNs of the spare domain during faults. Since their snapshot, the spare disk's leaf has changed and has
//! become the base of a clone in another domain. So the LUNs have other data under an id that is still in use.

use super::disk_op::GROWTH_BYTES;
use super::disk_op::Op;
use super::domain_client::DomainClient;
use super::domain_client::SPARE;
use super::operator::DOMAINS;
use super::operator::TIMEOUT;
use crate::history::Guarantee;
use crate::sim::invariants::volume_ids;
use crate::verify;
use sdm_client::services::domains;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;
use std::path::Path;
use tokio::time::Instant;
use tonic::Response;

const CLONE: &str = "spare-clone";

fn named<'s>(state: &'s State, name: &str) -> Option<&'s Disk> {
    state.disk_named(&name.parse().ok()?)
}

fn spare_bytes(state: &State) -> Option<u64> {
    Some(state.chain(named(state, SPARE)?.id).last()?.virtual_size)
}

impl DomainClient<'_> {
    pub(super) async fn restore_luns(&mut self) -> Result<(), String> {
        let files = self.shared.storage.files.clone();
        let mut snapshots = Vec::new();
        for lun in self.spare_luns()? {
            snapshots.push((files.snapshot_lun(Path::new(&lun)).map_err(|error| error.to_string())?, lun));
        }
        self.clone_changed_leaf().await?;
        self.set_active(false).await?;
        for (snapshot, lun) in snapshots {
            files.restore_lun(Path::new(&lun), snapshot).map_err(|error| error.to_string())?;
        }
        let accept = |link, header| {
            let request =
                v1::AcceptLunsRequest { header, domain: SPARE.to_owned(), reconcile: true, ..Default::default() };
            async move { domains(link).accept_luns(request).await }
        };
        self.insist("restored-luns-accepted", SPARE, accept).await?;
        self.compare_copies().await?;
        self.set_active(true).await?;
        self.repeat_until(Op::Delete { disk: CLONE.to_owned() }, |state| named(state, CLONE).is_none()).await?;
        self.release_garbage().await
    }

    async fn clone_changed_leaf(&mut self) -> Result<(), String> {
        let bytes = self.shared.applied.newest().and_then(|view| spare_bytes(&view.state));
        let grow = Op::Grow { disk: SPARE.to_owned(), bytes: GROWTH_BYTES };
        self.repeat_until(grow, |state| spare_bytes(state) > bytes).await?;
        let clone = Op::Clone { disk: SPARE.to_owned(), name: CLONE.to_owned(), domain: SPARE.to_owned() };
        self.repeat_until(clone, |state| named(state, CLONE).is_some()).await?;
        let (to, _) = DOMAINS[0];
        let has_moved = |state: &State| {
            named(state, CLONE).and_then(|disk| state.domain_of(disk)).is_some_and(|domain| domain.name.as_str() == to)
        };
        self.repeat_until(Op::Move { disk: CLONE.to_owned(), to: to.to_owned(), keep_sharing: true }, has_moved).await
    }

    async fn repeat_until(&mut self, op: Op, is_done: impl Fn(&State) -> bool) -> Result<(), String> {
        let mut last_fault = Instant::now();
        while !self.shared.applied.newest().is_some_and(|view| is_done(&view.state)) {
            if let Err(why) = self.perform(op.done(), SPARE, |link, header| op.clone().ask(link, header)).await {
                self.confirm_volumes().await;
                self.wait_to_retry(&mut last_fault, why).await?;
            }
        }
        Ok(())
    }

    /// After an acceptance, a clone needs that. It may fail during faults.
    async fn confirm_volumes(&mut self) {
        let check = |link| async move {
            let request = v1::CheckDomainRequest { domain: SPARE.to_owned(), hash: true, ..Default::default() };
            let mut stream = domains(link).check_domain(request).await?.into_inner();
            while stream.message().await?.is_some() {}
            Ok(Response::new(()))
        };
        _ = self.members.call(TIMEOUT, check).await;
    }

    async fn compare_copies(&mut self) -> Result<(), String> {
        let mut last_fault = Instant::now();
        let mut disks = loop {
            match verify::all_disks(&mut self.members).await {
                Ok(disks) => break disks,
                Err(why) => self.wait_to_retry(&mut last_fault, why).await?,
            }
        };
        disks.retain(|disk| [SPARE, CLONE].contains(&disk.name.as_str()));
        if disks.len() < 2 || disks.iter().flat_map(|disk| &disk.volumes).any(|volume| !volume.legal) {
            self.shared.violated(Guarantee::Kept, format!("a restore of LUNs has cost a disk: {disks:?}"));
        }
        volume_ids::check(self.shared, &disks).await;
        Ok(())
    }
}
