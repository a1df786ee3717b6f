//! Compares each anchor with the leaf that QEMU has committed into it, before the cluster releases that leaf.
//!
//! Both are frozen once the guest writes a new leaf, and they are from one instant if the switch had no gap. The comparison
//! does not depend on the table of QEMU's faults, so it also finds an unknown fault and a wrongly declared backport.

use std::sync::Arc;

use sdm_proto::human::bytes_text;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::report::LeafDifference;
use sdm_proto::text::shell_word;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::Live;
use super::cause;
use super::guest::note_failed;
use super::new_chain;
use super::step;
use crate::driver::DomainFile;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::failed;
use crate::execute::classify_error::invalid;
use crate::execute::volumes::open_unlocked;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::flatten::LayerFormat;
use crate::hypervisor::StableVolume;
use crate::order::LiveDisk;
use crate::order::LiveOutcome;
use crate::order::LiveReport;
use crate::order::Refusal;
use crate::runs::NoteKind;

/// A finding counts only if this many attempts make it. The order of the first may lack the newest extents of a thin
/// volume, and a read can fail once.
const ATTEMPTS: u32 = 3;

const CHUNK_BYTES: u64 = 1 << 20;
const SECTOR_BYTES: usize = 512;

/// The content of a [`NoteKind::Switched`].
#[derive(Debug, Serialize, Deserialize)]
struct SwitchedNote {
    /// The new placement of the first disk, which only one transaction has.
    placement: Uuid,
    frozen: bool,
    attempts: u32,
    differences: Vec<LeafDifference>,
}

impl Live<'_> {
    /// Completes the report of a switch after which all disks have their new leaves.
    pub(super) async fn compare_leaves(&self, mut report: LiveReport) -> Result<LiveReport, OrderError> {
        let Some(first) = self.order.disks.first() else { return Ok(report) };
        let placement = new_chain(first)?.placement;
        let switched = report.switched.get_or_insert_default();
        let mut note = match self.switched_note(placement)? {
            Some(note) => note,
            None if switched.has_no_gap => {
                SwitchedNote { placement, frozen: report.frozen, attempts: 0, differences: Vec::new() }
            }
            // The guest may have written into the anchors, so a difference would prove nothing.
            None => return Ok(report),
        };
        self.write_switched_note(&note)?;
        step("live.leaves.comparing")?;
        if note.attempts < ATTEMPTS {
            note.differences = self.differences().await?;
            note.attempts = if note.differences.is_empty() { ATTEMPTS } else { note.attempts + 1 };
            self.write_switched_note(&note)?;
        }
        if let Some(difference) = note.differences.first() {
            let finding = self.writes_lost(difference);
            if note.attempts < ATTEMPTS {
                return Err(OrderError::Refused(finding));
            }
            tracing::error!(vm = self.order.vm_name, "{}", finding.message);
            // An unknown chain is what makes an older cluster keep the old leaves and tell an operator.
            if !self.order.holds_leaves {
                return Ok(LiveOutcome::Unknown(finding).into());
            }
            report.note = finding.message;
        }
        switched.has_no_gap = true;
        switched.differences = note.differences;
        report.frozen = note.frozen;
        Ok(report)
    }

    fn switched_note(&self, placement: Uuid) -> Result<Option<SwitchedNote>, OrderError> {
        let content = self.run_dir()?.note(NoteKind::Switched, self.order.vm).map_err(note_failed)?;
        let note = content.and_then(|content| serde_json::from_slice::<SwitchedNote>(&content).ok());
        Ok(note.filter(|note| note.placement == placement))
    }

    fn write_switched_note(&self, note: &SwitchedNote) -> Result<(), OrderError> {
        let content = serde_json::to_vec(note).map_err(|error| failed(&error, ""))?;
        self.run_dir()?.write_note(NoteKind::Switched, self.order.vm, &content).map_err(note_failed)
    }

    async fn differences(&self) -> Result<Vec<LeafDifference>, OrderError> {
        let mut differences = Vec::new();
        for disk in &self.order.disks {
            let bytes = match self.differing_bytes(disk).await {
                Ok(0) => continue,
                Ok(bytes) => Some(bytes),
                Err(_) if self.context.cancel.is_set() => return Err(OrderError::Stopped),
                Err(error) => {
                    tracing::warn!(disk = %disk.disk, ?error, "cannot compare an anchor with the old leaf");
                    None
                }
            };
            differences.push(LeafDifference { disk: DiskId::from_uuid(disk.disk), bytes });
        }
        Ok(differences)
    }

    /// Reads every range that the old leaf holds, from that leaf and through the anchor.
    async fn differing_bytes(&self, disk: &LiveDisk) -> Result<u64, OrderError> {
        let [lower @ .., anchor, _] = &disk.old.layers[..] else { return Err(invalid("the old leaf has no parent")) };
        let mut leaf = self.open_chain(disk, Some(*anchor), &[disk.old.leaf()]).await?;
        let mut anchor = self.open_chain(disk, None, &[lower, &[*anchor]].concat()).await?;
        let mut expected = vec![0; CHUNK_BYTES as usize];
        let mut found = vec![0; CHUNK_BYTES as usize];
        let size = leaf.virtual_bytes();
        let mut differing = 0;
        let mut offset = 0;
        while offset < size {
            if self.context.cancel.is_set() {
                return Err(OrderError::Stopped);
            }
            let unheld = leaf.unheld(offset, size - offset)?;
            if unheld > 0 {
                offset += unheld;
                continue;
            }
            // A guest can trim terabytes, so ranges that are zeros on both sides are not read.
            let zeros = leaf.zeros_at(offset, size - offset)?;
            let common_zeros = if zeros > 0 { anchor.zeros_at(offset, zeros)? } else { 0 };
            if common_zeros > 0 {
                offset += common_zeros;
                continue;
            }
            let (_, run) = leaf.first_run(offset..size.min(offset + CHUNK_BYTES))?;
            let length = (run.end - run.start) as usize;
            leaf.read(&mut expected[..length], offset)?;
            anchor.read(&mut found[..length], offset)?;
            let sectors = expected[..length].chunks(SECTOR_BYTES).zip(found[..length].chunks(SECTOR_BYTES));
            differing += sectors.filter(|(expected, found)| expected != found).count() * SECTOR_BYTES;
            offset = run.end;
            self.heartbeat();
        }
        Ok(differing as u64)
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
            builder.read_only_layer(file, format, &self.context.cancel)?;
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
        let hint = format!(
            "stop the VM: `sdm vm stop {}`; the old chain then becomes held garbage, and has all writes up to this sync",
            shell_word(name)
        );
        cause(Reason::WritesLost, message, hint)
    }
}
