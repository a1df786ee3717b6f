//! Changes the LUNs of the spare domain during faults. In turn, it replaces the LUN that has the spare disk, has the
//! domain accept its LUNs, mostly under new WWIDs, and restores them to an earlier instant.

use super::disk_op::Op;
use super::domain_client::DomainClient;
use super::domain_client::SPARE;
use super::domain_client::SPARE_EXTENTS;
use super::domain_client::SPARE_PATH;
use super::guest::Content;
use super::operator::TIMEOUT;
use super::restore::reconciled;
use crate::history::Guarantee;
use crate::workload::Answer;
use rand::RngExt;
use sdm_client::services::domains;
use sdm_client::services::garbage;
use sdm_client::services::volumes;
use sdm_proto::wire::v1;
use sdm_state::tables::catalog::Domain;
use std::path::Path;
use tokio::time::Instant;

impl DomainClient<'_> {
    /// Runs until the faults end. The spare disk must then be unchanged.
    pub async fn change_luns(mut self, content: Content) {
        if let Err(why) = self.replace_and_accept().await {
            self.shared.violated(Guarantee::Serves, format!("a change of the spare domain's LUNs does not end: {why}"));
        } else if let Err(why) = self.check_spare(&content, 1..=1).await {
            self.shared.violated(Guarantee::Kept, format!("the spare domain did not survive its LUNs: {why}"));
        }
    }

    async fn replace_and_accept(&mut self) -> Result<(), String> {
        let mut number: u32 = self.random.random_range(0..3);
        while self.pause().await {
            number += 1;
            match number % 3 {
                0 => self.replace_lun(number).await?,
                1 => self.accept_luns().await?,
                _ => self.restore_luns().await?,
            }
        }
        Ok(())
    }

    fn spare_domain(&self) -> Result<Domain, String> {
        let view = self.shared.applied.newest().ok_or("there is no state")?;
        let found = view.state.domains.values().find(|domain| domain.name.as_str() == SPARE);
        found.cloned().ok_or_else(|| "the domain is gone".to_owned())
    }

    pub(super) fn spare_luns(&self) -> Result<Vec<String>, String> {
        let block = self.spare_domain()?.block.ok_or("the domain has no LUNs")?;
        Ok(block.layout.luns.iter().map(|lun| lun.path.clone()).collect())
    }

    async fn replace_lun(&mut self, number: u32) -> Result<(), String> {
        let old = self.spare_luns()?.pop().unwrap_or_default();
        let new = self.add_lun(SPARE_PATH, &format!("added-{number}"), SPARE_EXTENTS)?;
        self.extend(SPARE, vec![new]).await?;
        if self.random.random() { self.drain(&old).await } else { self.drain_by_steps(old).await }
    }

    async fn drain(&mut self, lun: &str) -> Result<(), String> {
        let drain = async |link, header| {
            let request = v1::DrainDomainRequest {
                header,
                domain: SPARE.to_owned(),
                device: lun.to_owned(),
                to_domain: String::new(),
                thin: false,
            };
            domains(link).drain_domain(request).await
        };
        let mut last_fault = Instant::now();
        while self.spare_luns()?.iter().any(|path| path == lun) {
            if let Err(why) = self.perform("lun-drained-by-task", SPARE, drain).await {
                self.wait_to_retry(&mut last_fault, why).await?;
            }
        }
        Ok(())
    }

    /// Does what the command line of release 0.4 does.
    async fn drain_by_steps(&mut self, old: String) -> Result<(), String> {
        let mark = |link, header| {
            let request = v1::DrainLunRequest { header, domain: SPARE.to_owned(), device: old.clone(), cancel: false };
            async move { domains(link).drain_lun(request).await }
        };
        self.insist("lun-marked", SPARE, mark).await?;

        let relocate = Op::Move { disk: SPARE.to_owned(), to: SPARE.to_owned(), keep_sharing: true };
        let reduce = |link, header| {
            let request =
                v1::ReduceDomainRequest { header, domain: SPARE.to_owned(), device: old.clone(), lost: false };
            async move { domains(link).reduce_domain(request).await }
        };
        let mut last_fault = Instant::now();
        while self.spare_luns()?.contains(&old) {
            // The move is refused once the disk has left the LUN, and the removal until the old copy is collected.
            _ = self.perform(relocate.done(), SPARE, |link, header| relocate.clone().ask(link, header)).await;
            if let Err(why) = self.perform("lun-removed", SPARE, reduce).await {
                self.wait_to_retry(&mut last_fault, why).await?;
            }
        }
        Ok(())
    }

    async fn accept_luns(&mut self) -> Result<(), String> {
        self.set_active(false).await?;
        let has_new_wwids = self.random.random_ratio(2, 3);
        if has_new_wwids {
            for lun in self.spare_luns()? {
                self.shared.storage.files.replace_lun_with_copy(Path::new(&lun)).map_err(|error| error.to_string())?;
            }
        }
        let mut last_fault = Instant::now();
        while let Err(why) = self.accept_and_reconcile().await {
            self.wait_to_retry(&mut last_fault, why).await?;
        }
        self.shared.coverage().add("new-wwids-accepted", u64::from(has_new_wwids));
        self.set_active(true).await?;
        self.release_garbage().await?;
        self.repair_records().await
    }

    /// Both repairs are tasks that wait for a worker's rewrites.
    async fn repair_records(&mut self) -> Result<(), String> {
        if self.random.random() {
            let repair = |link, header| {
                let request = v1::RepairDomainRequest { header, domain: SPARE.to_owned(), trust_catalog: true };
                async move { domains(link).repair_domain(request).await }
            };
            return self.insist("catalog-trusted", SPARE, repair).await;
        }
        let repair = |link, header| {
            let request = v1::RepairProjectionRequest { header, disk: SPARE.to_owned() };
            async move { volumes(link).repair_projection(request).await }
        };
        self.insist("disk-repaired", SPARE, repair).await
    }

    /// Either a task reconciles the domain, or the client does, like the command line of release 0.4.
    async fn accept_and_reconcile(&mut self) -> Result<(), String> {
        let reconcile = self.random.random();
        let accept = |link, header| {
            let request = v1::AcceptLunsRequest { header, domain: SPARE.to_owned(), reconcile, ..Default::default() };
            async move { domains(link).accept_luns(request).await }
        };
        if reconcile {
            return self.perform("luns-accepted-by-task", SPARE, accept).await;
        }
        self.perform("luns-accepted", SPARE, accept).await?;
        let (answer, _) = self.members.call(TIMEOUT, reconciled).await;
        if matches!(&answer, Answer::Done((summary, _)) if summary.failed == 0) {
            return Ok(());
        }
        self.shared.coverage().count("acceptance-interrupted");
        Err(format!("the reconcile failed: {answer:?}"))
    }

    /// Brings the spare domain back in a restored cluster, whose backup may have other LUNs or WWIDs.
    pub(super) async fn accept_after_restore(&mut self, devices: Vec<String>) -> Result<(), String> {
        if self.spare_domain()?.adopted_epoch.is_none() {
            self.set_active(false).await?;
            let accept = |link, header| {
                let (domain, devices) = (SPARE.to_owned(), devices.clone());
                let request = v1::AcceptLunsRequest { header, domain, devices, reconcile: true, ..Default::default() };
                async move { domains(link).accept_luns(request).await }
            };
            self.insist("luns-accepted-after-restore", SPARE, accept).await?;
        }
        self.set_active(true).await
    }

    pub(super) async fn set_active(&mut self, is_active: bool) -> Result<(), String> {
        let activate = |link, header| {
            let request = v1::ActivateDomainRequest { header, domain: SPARE.to_owned() };
            async move { domains(link).activate_domain(request).await }
        };
        let maintain = |link, header| {
            let request = v1::MaintainDomainRequest { header, domain: SPARE.to_owned() };
            async move { domains(link).maintain_domain(request).await }
        };
        let mut last_fault = Instant::now();
        while self.spare_domain()?.state.is_active() != is_active {
            let outcome = if is_active {
                self.perform("domain-activated", SPARE, activate).await
            } else {
                self.perform("domain-in-maintenance", SPARE, maintain).await
            };
            if let Err(why) = outcome {
                self.wait_to_retry(&mut last_fault, why).await?;
            }
        }
        Ok(())
    }

    /// An acceptance holds the placements that were garbage before it.
    pub(super) async fn release_garbage(&mut self) -> Result<(), String> {
        let domain = self.spare_domain()?.id;
        let mut last_fault = Instant::now();
        loop {
            let view = self.shared.applied.newest().ok_or("there is no state")?;
            let held = view.state.garbage_in(domain).find(|row| row.held.is_some()).map(|row| row.id);
            let Some(id) = held else { return Ok(()) };
            let release = |link, header| {
                let request = v1::UnholdGarbageRequest { header, id: id.to_string() };
                async move { garbage(link).unhold_garbage(request).await }
            };
            if let Err(why) = self.perform("garbage-released", SPARE, release).await {
                self.wait_to_retry(&mut last_fault, why).await?;
            }
        }
    }
}
