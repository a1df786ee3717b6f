//! Compares each anchor with the leaf that QEMU has committed into it, before the cluster releases that leaf.
//!
//! Both are frozen once the guest writes a new leaf, and they are from one instant if the switch had no gap. The comparison
//! does not depend on the table of QEMU's faults, so it also finds an unknown fault and a wrongly declared backport.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sdm_proto::human::bytes_text;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::report::LeafDifference;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::Live;
use super::cause;
use super::guest::note_failed;
use super::new_chain;
use super::step;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::failed;
use crate::execute::classify_error::invalid;
use crate::execute::volumes::open_unlocked;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::flatten::FlattenError;
use crate::flatten::LayerFormat;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::order::Failure;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::LiveReport;
use sdm_host_io::order::Refusal;
use sdm_host_io::runs::NoteKind;

/// The attempts after which volumes that cannot be read are reported. Their delays add up to about five minutes. The
/// storage can fail for a while, and an order can lack the newest extents of a thin volume.
const READ_ATTEMPTS: u32 = 10;

const SECTOR_BYTES: usize = 512;

/// The content of a [`NoteKind::Switched`].
#[derive(Debug, Serialize, Deserialize)]
struct SwitchedNote {
    /// The new placement of the first disk, which only one transaction has.
    placement: Uuid,
    frozen: bool,
    /// The attempts that could not read the volumes of a disk.
    failed_reads: u32,
    /// The bytes that differ, for each disk that has been compared.
    compared: BTreeMap<Uuid, u64>,
}

impl Live<'_> {
    /// Records that the old leaves and the anchors are from one instant, so that a later attempt compares them too.
    pub(super) fn note_gapless_switch(&self, frozen: bool) -> Result<(), OrderError> {
        let placement = self.first_placement()?;
        self.write_switched_note(&SwitchedNote { placement, frozen, failed_reads: 0, compared: BTreeMap::new() })
    }

    /// Completes the report of a switch.
    pub(super) async fn compare_leaves(&self, mut report: LiveReport) -> Result<LiveReport, OrderError> {
        let switched = report.switched.get_or_insert_default();
        // After a gap the guest may have written into the anchors, so a difference would prove nothing.
        let note = if report.outcome == LiveOutcome::Applied { self.switched_note()? } else { None };
        let Some(mut note) = note else {
            if !switched.disks.is_empty() && report.note.is_empty() {
                "the switch was interrupted, so the anchors were not compared with the old leaves"
                    .clone_into(&mut report.note);
            }
            return Ok(report);
        };
        step("live.leaves.comparing")?;
        let differences = self.differences(&mut note).await?;
        // A proven loss is reported at once, because the note does not outlive the run.
        let loss = differences.iter().find(|difference| difference.bytes.is_some());
        if let Some(difference) = loss.or(differences.first()) {
            let finding = self.writes_lost(difference);
            if loss.is_none() && note.failed_reads < READ_ATTEMPTS && !self.order.run_ended {
                return Err(OrderError::Failed(Failure { message: finding.message, hint: String::new() }));
            }
            tracing::error!(vm = self.order.vm_name, "{}", finding.message);
            // An unknown chain makes an older cluster keep the old leaves and tell an operator. The run's end does too.
            if !self.order.holds_leaves && !self.order.run_ended {
                return Ok(LiveOutcome::Unknown(finding).into());
            }
            report.note = finding.message;
        }
        switched.has_no_gap = true;
        if self.order.holds_leaves {
            switched.differences = differences;
        }
        report.frozen = note.frozen;
        Ok(report)
    }

    fn first_placement(&self) -> Result<Uuid, OrderError> {
        let first = self.order.disks.first().ok_or_else(|| invalid("the order has no disk"))?;
        Ok(new_chain(first)?.placement)
    }

    /// After the run, the order may have come to a worker that runs no VMs.
    fn switched_note(&self) -> Result<Option<SwitchedNote>, OrderError> {
        let Ok(run_dir) = self.run_dir() else { return Ok(None) };
        let placement = self.first_placement()?;
        let content = run_dir.note(NoteKind::Switched, self.order.vm).map_err(note_failed)?;
        let note = content.and_then(|content| serde_json::from_slice::<SwitchedNote>(&content).ok());
        Ok(note.filter(|note| note.placement == placement))
    }

    fn write_switched_note(&self, note: &SwitchedNote) -> Result<(), OrderError> {
        let content = serde_json::to_vec(note).map_err(|error| failed(&error, ""))?;
        self.run_dir()?.write_note(NoteKind::Switched, self.order.vm, &content).map_err(note_failed)
    }

    /// Compares the disks that no earlier attempt has compared, and returns those that are not known to be equal.
    async fn differences(&self, note: &mut SwitchedNote) -> Result<Vec<LeafDifference>, OrderError> {
        let mut differences = Vec::new();
        for disk in &self.order.disks {
            let bytes = match note.compared.get(&disk.disk) {
                Some(bytes) => Some(*bytes),
                None => self.try_comparison(disk).await?,
            };
            if let Some(bytes) = bytes {
                note.compared.insert(disk.disk, bytes);
            }
            if bytes != Some(0) {
                differences.push(LeafDifference { disk: DiskId::from_uuid(disk.disk), bytes });
            }
        }
        if note.compared.len() < self.order.disks.len() {
            note.failed_reads += 1;
        }
        self.write_switched_note(note)?;
        Ok(differences)
    }

    /// `None` if the volumes cannot be read.
    async fn try_comparison(&self, disk: &LiveDisk) -> Result<Option<u64>, OrderError> {
        match self.differing_bytes(disk).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(_) if self.context.cancel.is_set() => Err(OrderError::Stopped),
            Err(error) => {
                tracing::warn!(disk = %disk.disk, ?error, "cannot compare an anchor with the old leaf");
                Ok(None)
            }
        }
    }

    /// Reads every range that the old leaf holds, from that leaf and through the anchor.
    async fn differing_bytes(&self, disk: &LiveDisk) -> Result<u64, OrderError> {
        let [lower @ .., anchor, _] = &disk.old.layers[..] else { return Err(invalid("the old leaf has no parent")) };
        let mut leaf = self.open_chain(disk, Some(*anchor), &[disk.old.leaf()]).await?;
        let mut anchor = self.open_chain(disk, None, &[lower, &[*anchor]].concat()).await?;
        let mut pipeline = Pipeline::new(leaf.read_threads(UNIT_BYTES).min(anchor.read_threads(UNIT_BYTES)));
        let mut differing = 0;
        let mut offset = 0;
        loop {
            while !pipeline.is_full() {
                let Some(range) = self.next_to_compare(&mut leaf, &mut anchor, &mut offset)? else { break };
                let expected = leaf.plan_read(range.clone())?;
                let found = anchor.plan_read(range)?;
                pipeline.push(move || Ok::<_, FlattenError>(count_differing(&expected.read()?, &found.read()?)));
            }
            let Some(bytes) = pipeline.next().await? else { return Ok(differing) };
            differing += bytes?;
            self.heartbeat();
        }
    }

    /// The next range from `offset` on that the leaf holds. Moves `offset` to its end.
    fn next_to_compare(
        &self,
        leaf: &mut Chain,
        anchor: &mut Chain,
        offset: &mut u64,
    ) -> Result<Option<Range<u64>>, OrderError> {
        let size = leaf.virtual_bytes();
        while *offset < size {
            if self.context.cancel.is_set() {
                return Err(OrderError::Stopped);
            }
            let unheld = leaf.unheld(*offset, size - *offset)?;
            if unheld > 0 {
                *offset += unheld;
                continue;
            }
            // A guest can trim terabytes, so ranges that are zeros on both sides are not read.
            let zeros = leaf.zeros_at(*offset, size - *offset)?;
            let common_zeros = if zeros > 0 { anchor.zeros_at(*offset, zeros)? } else { 0 };
            if common_zeros > 0 {
                *offset += common_zeros;
                continue;
            }
            let (_, run) = leaf.first_run(*offset..size.min(*offset + UNIT_BYTES as u64))?;
            *offset = run.end;
            return Ok(Some(run));
        }
        Ok(None)
    }

    /// Opens these layers of the old chain. The first one's header names `backing`, which is not opened.
    async fn open_chain(
        &self,
        disk: &LiveDisk,
        backing: Option<StableVolume>,
        layers: &[StableVolume],
    ) -> Result<Chain, OrderError> {
        let domain = self.domains.open(&disk.old.domain).await?;
        let mut builder = ChainBuilder::default();
        let mut backing = backing.map(|layer| layer.volume.to_string());
        for layer in layers {
            let file: Arc<dyn DomainFile> = open_unlocked(&*domain, disk.old.placement, layer.volume).await?;
            let format =
                if layer.qcow2 { LayerFormat::Qcow2 { backing: backing.as_deref() } } else { LayerFormat::Raw };
            // An idle guest's leaf is empty, and the anchor's tables are then never needed.
            builder.lower_layer(file, format, &self.context.cancel)?;
            backing = Some(layer.volume.to_string());
            self.heartbeat();
        }
        Ok(builder.finish(0))
    }

    fn writes_lost(&self, difference: &LeafDifference) -> Refusal {
        let LeafDifference { disk, bytes } = difference;
        let name = &self.order.vm_name;
        let message = match bytes {
            Some(bytes) => format!("disk {disk} of VM {name} lacks {} that its old leaf has", bytes_text(*bytes)),
            None => format!("disk {disk} of VM {name} cannot be compared with its old leaf; the worker's log says why"),
        };
        let hint = "do not stop the VM yet; upgrade all members, and retry the transaction; the sync then makes a point that \
                    has all writes up to its start";
        cause(Reason::WritesLost, message, hint.to_owned())
    }
}

/// The bytes of the sectors that differ.
fn count_differing(expected: &[u8], found: &[u8]) -> u64 {
    let sectors = expected.chunks(SECTOR_BYTES).zip(found.chunks(SECTOR_BYTES));
    (sectors.filter(|(expected, found)| expected != found).count() * SECTOR_BYTES) as u64
}
