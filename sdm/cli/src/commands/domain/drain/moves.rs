//! Moves the disks of a domain or of one of its LUNs, one at a time. A disk that cannot move does not stop the others.

use super::report::DrainReport;
use super::report::Left;
use super::report::MovedDisk;
use crate::commands::common::Mutation;
use crate::commands::common::list_all;
use crate::commands::common::submit::Change;
use crate::commands::common::wait_for_outcome;
use crate::commands::disk::disk_of;
use crate::commands::gc::collect_domain;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use sdm_client::new_request_id;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;

/// How often the disks are listed and moved. Other clients may keep creating disks.
const ROUNDS_MAX: usize = 3;

/// The reasons for which the next round tries a move again.
const TEMPORARY: [Reason; 3] = [Reason::ChangedWhileWaiting, Reason::VmNotRunning, Reason::VmMigrating];

pub(super) struct Moves<'m> {
    pub context: &'m Context,
    pub header: &'m v1::MutationHeader,
    pub from: &'m v1::Domain,
    pub to: &'m v1::Domain,
    /// Empty if the whole domain is drained.
    pub device: &'m str,
}

/// Whether the failure would be the same for every disk.
fn is_fatal(failure: &Failure) -> bool {
    let is_of_cluster = matches!(failure.exit_code, ExitCode::Unavailable | ExitCode::TimedOut | ExitCode::Denied);
    is_of_cluster || failure.refusal.is_any(&[Reason::DomainInMaintenance, Reason::DomainNotFound])
}

impl Moves<'_> {
    pub async fn run(&self) -> Result<DrainReport, Failure> {
        let mut report = DrainReport {
            domain: self.from.name.clone(),
            to: self.to.name.clone(),
            device: self.device.to_owned(),
            dry_run: self.header.dry_run,
            ..DrainReport::default()
        };
        if self.header.dry_run {
            self.plan_all(&mut report).await?;
        } else {
            self.await_open_moves().await?;
            self.move_all(&mut report).await?;
        }
        Ok(report)
    }

    /// Templates come first, so that their clones link the template's files.
    async fn disks(&self) -> Result<Vec<v1::Disk>, Failure> {
        let request =
            v1::ListDisksRequest { domain: self.from.id.clone(), device: self.device.to_owned(), ..Default::default() };
        let listed = list_all(self.context, async |link, page| {
            services::disks(link).list_disks(v1::ListDisksRequest { page, ..request.clone() }).await
        });
        let mut disks = listed.await?.items;
        disks.sort_by_cached_key(|disk| (!disk.template, disk.name.clone()));
        Ok(disks)
    }

    /// Follows the move that an interrupted command has left running. It can outlast a wait for its locks.
    async fn await_open_moves(&self) -> Result<(), Failure> {
        let request = v1::ListTransactionsRequest {
            open_only: true,
            kind: "disk-move".to_owned(),
            object: format!("domain/{}", self.from.name),
            ..Default::default()
        };
        let list = async |link| services::transactions(link).list_transactions(request.clone()).await;
        for txn in self.context.cluster.call(list).await?.items {
            self.context.in_flight.set(Begun::Transaction(txn.id.clone()));
            let label = txn.summary.clone();
            // After a failure, its disk is listed again.
            _ = wait_for_outcome(&self.context.cluster, txn, &label, self.context.printer.format).await;
        }
        Ok(())
    }

    fn request(&self, disk: &v1::Disk, header: &v1::MutationHeader) -> v1::MoveDiskRequest {
        let header = Some(header.clone());
        v1::MoveDiskRequest { header, disk: disk.id.clone(), to_domain: self.to.id.clone(), keep_sharing: true }
    }

    fn new_header(&self) -> v1::MutationHeader {
        v1::MutationHeader { request_id: new_request_id(), ..self.header.clone() }
    }

    async fn plan_all(&self, report: &mut DrainReport) -> Result<(), Failure> {
        let mut volume_bytes = BTreeMap::new();
        for disk in self.disks().await? {
            let request = self.request(&disk, &self.new_header());
            let plan = async |link| services::disks(link).move_disk(request.clone()).await;
            match self.context.cluster.call(plan).await.map_err(Failure::from) {
                Err(failure) if is_fatal(&failure) => return Err(failure),
                // A dry run does not mark the LUN, so the cluster may find nothing to move.
                Err(failure) if failure.refusal.reason != Reason::AlreadyThere => {
                    report.left.push(Left::disk(&disk, &failure.refusal));
                }
                Ok(_) | Err(_) => {
                    volume_bytes.extend(disk.volumes.iter().map(|volume| (volume.id.clone(), volume.allocated_bytes)));
                    report.moved.push(MovedDisk::new(&disk, None));
                }
            }
        }
        report.bytes = volume_bytes.into_values().fold(0, u64::saturating_add);
        Ok(())
    }

    async fn move_all(&self, report: &mut DrainReport) -> Result<(), Failure> {
        let mut refusals = BTreeMap::<String, Refusal>::new();
        for _ in 0..ROUNDS_MAX {
            let mut disks = self.disks().await?;
            disks.retain(|disk| refusals.get(&disk.id).is_none_or(|refusal| refusal.is_any(&TEMPORARY)));
            if disks.is_empty() {
                break;
            }
            for disk in disks {
                refusals.remove(&disk.id);
                match self.move_with_space(&disk).await {
                    Ok(Some(txn)) => report.add_move(&disk, &txn),
                    Ok(None) => {}
                    Err(failure) if is_fatal(&failure) => return Err(failure),
                    Err(failure) => _ = refusals.insert(disk.id, *failure.refusal),
                }
            }
        }
        self.collect().await?;
        for disk in self.disks().await? {
            report.left.push(match refusals.get(&disk.id) {
                Some(refusal) => Left::disk(&disk, refusal),
                None => Left::new("disk", &disk.name, "got data there during the drain", ""),
            });
        }
        Ok(())
    }

    /// The old copies of earlier moves may still take the space that this one needs.
    async fn move_with_space(&self, disk: &v1::Disk) -> Result<Option<v1::Transaction>, Failure> {
        match self.move_disk(disk).await {
            Err(failure) if failure.refusal.reason == Reason::NoSpace => {
                self.collect().await?;
                self.move_disk(disk).await
            }
            moved => moved,
        }
    }

    /// Returns `None` if another client has moved the disk since it was listed.
    async fn move_disk(&self, disk: &v1::Disk) -> Result<Option<v1::Transaction>, Failure> {
        if disk_of(self.context, &disk.id).await?.domain_id != self.from.id {
            return Ok(None);
        }
        let header = self.new_header();
        let request = self.request(disk, &header);
        let start = async |link| services::disks(link).move_disk(request.clone()).await;
        let label = format!("move {}", disk.name);
        let txn = Change::<Mutation>::default().submit(self.context, &header, &label, start).await?;
        let request = v1::RunCollectionRequest { domain: self.from.id.clone() };
        // The old copy is deleted during the next move. If this call fails, the last collection deletes it.
        _ = self.context.cluster.call(async |link| services::garbage(link).run_collection(request.clone()).await).await;
        Ok(txn)
    }

    /// Garbage that cannot be deleted is reported with all else that is left.
    async fn collect(&self) -> Result<(), Failure> {
        match collect_domain(self.context, &self.from.id).await {
            Err(failure) if failure.exit_code == ExitCode::Unavailable => Err(failure),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}
