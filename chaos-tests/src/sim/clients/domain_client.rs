//! A client that changes domains during faults. It enables and disables SANLock, extends, repairs and discards block
//! domains, and detaches and attaches a spare domain that no other client uses.

use super::disk_op::DISK_BYTES;
use super::disk_op::Op;
use super::guest::Content;
use super::machine::Machine;
use super::operator::DOMAINS;
use super::operator::POLL_INTERVAL;
use super::operator::committed;
use super::operator::create_domain;
use crate::history::Guarantee;
use crate::sim::invariants::extents::MARKER;
use crate::sim::invariants::extents::files_of;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::verify;
use crate::workload::Endpoints;
use crate::workload::submit;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_client::Link;
use sdm_client::services::domains;
use sdm_proto::wire::v1;
use serde_json::json;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Response;
use tonic::Status;

/// The name of the spare domain, and of its only disk.
pub const SPARE: &str = "spare";

pub(super) const SPARE_PATH: &str = "/srv/spare";

/// The LUNs of a spare block domain, in another order than the domain's.
const SPARE_LUNS: [&str; 2] = ["second", "first"];

const LOCK_WAIT_MS: u64 = 10_000;

/// How long the spare domain may refuse an attach, or a block domain an extension, after the faults have ended.
const RETRY_TIME: Duration = Duration::from_secs(120);

const EXTENT_BYTES: u64 = 1 << 20;

const VOLUME_SLOTS: u32 = 64;

/// The extents that the areas of a domain take on its first LUN, and on each other one.
const FIRST_LUN_OVERHEAD: u32 = 111 + VOLUME_SLOTS;
const LUN_OVERHEAD: u32 = 3;

/// The extents that an extension adds during the faults, and those that the checks of a restored cluster need.
const ADDED_EXTENTS: u32 = 8;
pub(super) const SPARE_EXTENTS: u32 = 64;

/// After one pause in this many, a block domain is extended.
const PAUSES_PER_EXTENSION: u32 = 12;

/// After one pause in this many, the free space of a block domain is discarded.
const PAUSES_PER_DISCARD: u32 = 6;

/// The LUNs that are drained in turn, and the extents that the first LUN has beside them.
const DRAINED_LUNS: [&str; 2] = ["left", "right"];
const UNDRAINED_EXTENTS: u32 = 2;

/// A new partition table overwrites about this much.
const ERASED_BYTES: u64 = 20 << 10;

fn lun_bytes(extents: u32) -> u64 {
    u64::from(extents) * EXTENT_BYTES
}

pub struct DomainClient<'s> {
    pub(super) shared: &'s Shared,
    pub(super) members: Endpoints,
    pub(super) random: StdRng,
}

impl<'s> DomainClient<'s> {
    pub fn new(shared: &'s Shared, members: &Endpoints) -> Self {
        let random = StdRng::seed_from_u64(shared.plan.seed ^ 0x0064_6f6d_6169_6e73);
        Self { shared, members: members.clone(), random }
    }

    /// Runs a transaction to its end, and counts `what` as a coverage point if it commits.
    pub(super) async fn perform<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
        &mut self,
        what: &str,
        domain: &str,
        call: impl Fn(Link, Option<v1::MutationHeader>) -> F + Sync,
    ) -> Result<(), String> {
        let call = |link, header: Option<v1::MutationHeader>| {
            let reason = "simulated".to_owned();
            call(link, header.map(|header| v1::MutationHeader { lock_wait_ms: LOCK_WAIT_MS, reason, ..header }))
        };
        let outcome = match submit(&mut self.members, &self.shared.history, call).await {
            Ok(id) => committed(&mut self.members, &id).await,
            Err(why) => Err(why),
        };
        self.shared.history.event("info", "operator", what, domain, json!(outcome.as_ref().err()));
        self.shared.coverage().add(what, u64::from(outcome.is_ok()));
        outcome
    }

    /// Waits for a random time, and returns whether the clients still work.
    pub(super) async fn pause(&mut self) -> bool {
        let pause = Duration::from_millis(self.random.random_range(300..3_000));
        tokio::time::timeout(pause, self.shared.wait_for(Phase::Healing)).await.is_err()
    }

    pub async fn enable_sanlock(&mut self, domain: &str) -> Result<(), String> {
        let io_timeout_s = self.shared.plan.io_timeout_s;
        let enable = |link, header| {
            let request = v1::EnableSanlockRequest { header, domain: domain.to_owned(), io_timeout_s };
            async move { domains(link).enable_sanlock(request).await }
        };
        self.perform("sanlock-enabled", domain, enable).await
    }

    pub async fn enable_fencing(&mut self) -> Result<(), String> {
        for (domain, _) in self.block_domains() {
            let enable = |link, header| {
                let request = v1::SetFencingRequest { header, domain: domain.to_owned(), enabled: true };
                async move { domains(link).set_fencing(request).await }
            };
            self.perform("fencing-enabled", domain, enable).await?;
        }
        Ok(())
    }

    /// Enables SANLock on a domain without it, and sometimes disables it again. Both may be refused.
    pub async fn switch_sanlock(mut self) {
        let plan = &self.shared.plan;
        let all = plan.domains();
        let mut is_on = vec![plan.sanlock; all.len()];
        while plan.switches_sanlock && self.pause().await {
            let number = is_on.iter().position(|is_on| !is_on).unwrap_or(self.random.random_range(0..all.len()));
            let (domain, _) = all[number];
            if !is_on[number] {
                is_on[number] = self.enable_sanlock(domain).await.is_ok();
                self.shared.coverage().add("sanlock-enabled-midway", u64::from(is_on[number]));
            } else if self.random.random_ratio(1, 4) {
                let disable = |link, header| {
                    let request = v1::DisableSanlockRequest { header, domain: domain.to_owned() };
                    async move { domains(link).disable_sanlock(request).await }
                };
                is_on[number] = self.perform("sanlock-disabled", domain, disable).await.is_err();
            }
        }
    }

    /// Retries until a worker has registered and created the domain on LUNs in this directory.
    pub async fn create_block_domain(&mut self, name: &str, directory: &str) -> Result<(), String> {
        let plan = &self.shared.plan;
        let drains = plan.drains() && name != SPARE;
        let first_extents = if drains {
            UNDRAINED_EXTENTS
        } else if plan.changes_luns() && name == SPARE {
            // The spare disk has two volumes, so one is on the LUN that is replaced.
            1
        } else {
            plan.extents
        };
        let mut devices = vec![self.add_lun(directory, "first", FIRST_LUN_OVERHEAD + first_extents)?];
        if drains {
            for lun in DRAINED_LUNS {
                devices.push(self.add_lun(directory, lun, LUN_OVERHEAD + plan.extents)?);
            }
        }
        let request = v1::CreateBlockDomainRequest {
            header: None,
            name: name.to_owned(),
            devices,
            extent_bytes: EXTENT_BYTES,
            volumes: Some(VOLUME_SLOTS),
            no_sanlock: !plan.sanlock,
            io_timeout_s: plan.io_timeout_s,
        };
        let create = |link, header| {
            let request = v1::CreateBlockDomainRequest { header, ..request.clone() };
            async move { domains(link).create_block_domain(request).await }
        };
        while self.perform("block-domain-created", name, create).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) fn add_lun(&self, directory: &str, name: &str, extents: u32) -> Result<String, String> {
        let path = format!("{directory}/{name}");
        let added = self.shared.storage.files.add_lun(Path::new(&path), lun_bytes(extents), MARKER);
        added.map(|()| path).map_err(|error| error.to_string())
    }

    fn block_domains(&self) -> Vec<(&'static str, &'static str)> {
        self.shared.plan.domains().into_iter().filter(|(name, _)| self.shared.plan.is_block(name)).collect()
    }

    /// Retries until the domain has these LUNs, and uses all of its LUNs in full.
    pub(super) async fn extend(&mut self, domain: &str, devices: Vec<String>) -> Result<(), String> {
        let extend = |link, header| {
            let request = v1::ExtendDomainRequest { header, domain: domain.to_owned(), devices: devices.clone() };
            async move { domains(link).extend_domain(request).await }
        };
        self.insist("domain-extended", domain, extend).await
    }

    /// Repeats a transaction until it commits. That must happen soon after the faults have ended.
    pub(super) async fn insist<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
        &mut self,
        what: &str,
        domain: &str,
        call: impl Fn(Link, Option<v1::MutationHeader>) -> F + Sync,
    ) -> Result<(), String> {
        let mut last_fault = Instant::now();
        while let Err(why) = self.perform(what, domain, &call).await {
            self.wait_to_retry(&mut last_fault, format!("{what} does not commit for domain {domain}: {why}")).await?;
        }
        Ok(())
    }

    /// Fails with `why` if the faults have ended too long ago.
    pub(super) async fn wait_to_retry(&self, last_fault: &mut Instant, why: String) -> Result<(), String> {
        if self.shared.works() {
            *last_fault = Instant::now();
        } else if last_fault.elapsed() >= RETRY_TIME {
            return Err(why);
        }
        tokio::time::sleep(POLL_INTERVAL * 5).await;
        Ok(())
    }

    /// Sometimes gives a block domain another LUN, or enlarges its first one, and sometimes damages it, until the faults end.
    pub async fn extend_meanwhile(mut self) {
        let (all, mut number) = (self.block_domains(), 0);
        while !all.is_empty() && self.pause().await {
            if self.random.random_ratio(1, PAUSES_PER_EXTENSION) {
                number += 1;
                let (domain, directory) = all[self.random.random_range(0..all.len())];
                let mut outcome = self.enlarge(domain, directory, number).await;
                if outcome.is_ok() && number % 2 == 1 {
                    outcome = self.damage_and_repair(domain, directory).await;
                }
                if let Err(why) = outcome {
                    self.shared.violated(Guarantee::Serves, why);
                }
            }
        }
    }

    /// Sometimes changes what a block domain does with deleted data, and discards its free space. Both may fail during faults.
    pub async fn discard_meanwhile(mut self) {
        let all = self.block_domains();
        while !all.is_empty() && self.pause().await {
            if !self.random.random_ratio(1, PAUSES_PER_DISCARD) {
                continue;
            }
            let (domain, _) = all[self.random.random_range(0..all.len())];
            let discard = Some(self.random.random_ratio(2, 3));
            let erase = Some(self.random.random_ratio(1, 3));
            let set = |link, header| {
                let request =
                    v1::SetDomainRequest { header, domain: domain.to_owned(), retention: None, discard, erase };
                async move { domains(link).set_domain(request).await }
            };
            _ = self.perform("disposal-set", domain, set).await;
            let discard = |link, header| {
                let request = v1::DiscardDomainRequest { header, domain: domain.to_owned() };
                async move { domains(link).discard_domain(request).await }
            };
            _ = self.perform("free-space-discarded", domain, discard).await;
        }
    }

    /// Marks one LUN after the other as draining. The clients that own the disks move them.
    pub async fn drain_meanwhile(mut self) {
        if !self.shared.plan.drains() {
            return;
        }
        for lun in DRAINED_LUNS.into_iter().cycle() {
            self.mark_luns(lun, false).await;
            let works = self.pause().await && self.pause().await;
            self.mark_luns(lun, true).await;
            if !works {
                return;
            }
        }
    }

    async fn mark_luns(&mut self, lun: &str, cancel: bool) {
        for (domain, directory) in self.block_domains() {
            let mark = |link, header| {
                let device = format!("{directory}/{lun}");
                let request = v1::DrainLunRequest { header, domain: domain.to_owned(), device, cancel };
                async move { domains(link).drain_lun(request).await }
            };
            _ = self.perform("lun-marked", domain, mark).await;
        }
    }

    /// Erases the label of a block domain's first LUN, and retries until the domain is repaired.
    async fn damage_and_repair(&mut self, domain: &str, directory: &str) -> Result<(), String> {
        let erased = self.shared.storage.files.erase_lun_start(&Path::new(directory).join("first"), ERASED_BYTES);
        erased.map_err(|error| error.to_string())?;
        let repair = |link, header| {
            let request = v1::RepairDomainRequest { header, domain: domain.to_owned(), trust_catalog: false };
            async move { domains(link).repair_domain(request).await }
        };
        self.insist("domain-repaired", domain, repair).await
    }

    /// Runs the extension with this number, counted from 1.
    async fn enlarge(&mut self, domain: &str, directory: &str, number: u32) -> Result<(), String> {
        if self.random.random_ratio(2, 3) {
            let lun = self.add_lun(directory, &format!("added-{number}"), LUN_OVERHEAD + ADDED_EXTENTS)?;
            return self.extend(domain, vec![lun]).await;
        }
        let bytes = lun_bytes(FIRST_LUN_OVERHEAD + self.shared.plan.extents + number * ADDED_EXTENTS);
        let resized = self.shared.storage.files.resize_lun(&Path::new(directory).join("first"), bytes);
        resized.map_err(|error| error.to_string())?;
        self.extend(domain, Vec::new()).await
    }

    /// Gives each block domain a large LUN.
    pub async fn extend_all(&mut self) -> Result<(), String> {
        for (domain, directory) in self.block_domains() {
            let lun = self.add_lun(directory, "last", SPARE_EXTENTS)?;
            self.extend(domain, vec![lun]).await?;
        }
        Ok(())
    }

    /// Creates the spare domain with a disk that has a snapshot, and returns what guests wrote to the disk.
    pub async fn create_spare(&mut self) -> Result<Content, String> {
        create_domain(self.shared, &mut self.members, SPARE, SPARE_PATH).await?;
        let (disk, mut content) = (SPARE.to_owned(), Content::of_zeros(DISK_BYTES));
        // Guests write only in a file domain.
        let is_block = self.shared.plan.is_block(SPARE);
        let domain = if is_block { DOMAINS[0].0 } else { SPARE }.to_owned();
        let create = Op::Create { name: disk.clone(), domain, qcow2: self.random.random() };
        for op in [create, Op::Snapshot { disk, name: "s1".to_owned() }] {
            self.perform(op.done(), SPARE, |link, header| op.clone().ask(link, header)).await?;
            let disk = self.spare_disk().await?;
            let machine = Machine { disk: disk.id, worker: self.shared.plan.worker_names().swap_remove(0) };
            if machine.start(&mut self.members, &self.shared.history).await {
                let written = content.write(&self.shared.storage.files, &disk.volumes, self.random.random(), false);
                content = written.await.map_err(|error| format!("{error:?}"))?;
            }
            while !machine.stop(&mut self.members, &self.shared.history).await {}
        }
        if is_block {
            let extents = if self.shared.plan.changes_luns() { SPARE_EXTENTS } else { LUN_OVERHEAD + ADDED_EXTENTS };
            let lun = self.add_lun(SPARE_PATH, SPARE_LUNS[0], extents)?;
            self.extend(SPARE, vec![lun]).await?;
            let op = Op::Move { disk: SPARE.to_owned(), to: SPARE.to_owned(), keep_sharing: false };
            self.perform(op.done(), SPARE, |link, header| op.clone().ask(link, header)).await?;
        }
        Ok(content)
    }

    async fn spare_disk(&mut self) -> Result<v1::Disk, String> {
        let disks = verify::all_disks(&mut self.members).await?;
        disks.into_iter().find(|disk| disk.name == SPARE).ok_or_else(|| "the spare disk is not listed".to_owned())
    }

    /// Detaches and attaches the spare domain until the faults end. Its disk must then come back unchanged.
    pub async fn reattach(mut self, content: Content) {
        let mut snapshots = 1..=1;
        while self.pause().await {
            let detach = |link, header| {
                let request = v1::DetachDomainRequest { header, domain: SPARE.to_owned() };
                async move { domains(link).detach_domain(request).await }
            };
            let maintain = |link, header| {
                let request = v1::MaintainDomainRequest { header, domain: SPARE.to_owned() };
                async move { domains(link).maintain_domain(request).await }
            };
            // Each may fail during faults.
            _ = self.perform("domain-in-maintenance", SPARE, maintain).await;
            _ = self.perform("domain-detached", SPARE, detach).await;
            // A snapshot takes extents and slots of the layout that the attach has derived.
            if self.attach().await.is_ok() && self.shared.plan.is_block(SPARE) && self.random.random_ratio(1, 3) {
                let op = Op::Snapshot { disk: SPARE.to_owned(), name: format!("s{}", snapshots.end() + 1) };
                let taken = self.perform(op.done(), SPARE, |link, header| op.clone().ask(link, header)).await;
                snapshots = snapshots.start() + usize::from(taken.is_ok())..=snapshots.end() + 1;
            }
        }
        if let Err(why) = self.check_spare(&content, snapshots).await {
            self.shared.violated(Guarantee::Kept, format!("the spare domain did not survive a detach: {why}"));
        }
    }

    async fn attach(&mut self) -> Result<(), String> {
        let mut request = v1::AttachDomainRequest::default();
        if self.shared.plan.is_block(SPARE) {
            request.devices = SPARE_LUNS.map(|lun| format!("{SPARE_PATH}/{lun}")).into();
        } else {
            SPARE_PATH.clone_into(&mut request.path);
        }
        let attach = |link, header| {
            let request = v1::AttachDomainRequest { header, ..request.clone() };
            async move { domains(link).attach_domain(request).await }
        };
        self.perform("domain-attached", SPARE, attach).await
    }

    /// Compares the spare disk and deletes it, because the final checks expect only the other clients' disks.
    pub(super) async fn check_spare(
        &mut self,
        content: &Content,
        snapshots: RangeInclusive<usize>,
    ) -> Result<(), String> {
        let begun = Instant::now();
        let delete = Op::Delete { disk: SPARE.to_owned() };
        let activate = |link, header| {
            let request = v1::ActivateDomainRequest { header, domain: SPARE.to_owned() };
            async move { domains(link).activate_domain(request).await }
        };
        loop {
            let outcome = match self.spare_disk().await {
                Ok(disk) => {
                    if !snapshots.contains(&disk.snapshots.len()) || disk.volumes.iter().any(|volume| !volume.legal) {
                        return Err(format!("its disk changed: {disk:?}"));
                    }
                    let view = self.shared.applied.newest();
                    let (files, chain) = files_of(self.shared, view.as_ref().map(|view| &view.state), &disk).await?;
                    content.compare(&files, &chain).await?;
                    // It is refused if the domain is active.
                    _ = self.perform("domain-activated", SPARE, activate).await;
                    self.perform(delete.done(), SPARE, |link, header| delete.clone().ask(link, header)).await
                }
                Err(why) => self.attach().await.and(Err(why)),
            };
            if outcome.is_ok() || begun.elapsed() >= RETRY_TIME {
                return outcome;
            }
            tokio::time::sleep(POLL_INTERVAL * 10).await;
        }
    }
}
