//! The result of an order that changes a running VM.

use super::Refusal;
use super::VolumeReport;
use sdm_proto::report::SwitchedLeaves;
use serde::Deserialize;
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiveOutcome {
    /// The action took place and is durable.
    Applied,
    /// The block job is ready for the switch.
    Ready,
    /// The old chain applies, and no call or block job is left that could change that.
    Unchanged(Refusal),
    /// QEMU has neither the old chain nor the new one.
    Unknown(Refusal),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveReport {
    pub outcome: LiveOutcome,
    /// No attempt of the stage has sent a call that changes the VM.
    pub untouched: bool,
    /// The guest's file systems were frozen during the snapshot.
    pub frozen: bool,
    /// For the transaction's history. That of a snapshot is also shown as a warning.
    pub note: String,
    /// The device that has a plugged disk.
    pub device: Option<String>,
    /// The bytes that a block job has copied.
    pub bytes: u64,
    /// The measured sizes of the chains that now apply. A volume that cannot be read is omitted.
    pub volumes: Vec<VolumeReport>,
    pub switched: Option<SwitchedLeaves>,
}

impl From<LiveOutcome> for LiveReport {
    fn from(outcome: LiveOutcome) -> Self {
        Self {
            outcome,
            untouched: false,
            frozen: false,
            note: String::new(),
            device: None,
            bytes: 0,
            volumes: Vec::new(),
            switched: None,
        }
    }
}
