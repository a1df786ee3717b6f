//! Describes a guest that is paused or frozen, or may be because its worker was lost.

use super::lost_hint;
use crate::state::State;
use crate::tables::events::Kind;
use crate::tables::runs::Halt;
use crate::tables::runs::Run;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::Stage;
use sdm_proto::vm::QemuFault;

/// Why a guest is or may be paused or frozen, as users see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Reported(Halt),
    /// The worker was lost in a snapshot, perhaps between the freeze and the thaw.
    LostInSnapshot,
    /// The worker was lost in a switch, perhaps between the suspend and the resume.
    LostInSwitch,
    /// The worker was lost in a block job on a faulty QEMU, perhaps while it paused the guest for the scan.
    LostInScan,
}

impl Condition {
    pub const ALL: [Self; 9] = [
        Self::Reported(Halt::Suspended),
        Self::Reported(Halt::NoSpace),
        Self::Reported(Halt::IoError),
        Self::Reported(Halt::NeedsRestart),
        Self::Reported(Halt::Paused),
        Self::Reported(Halt::Frozen),
        Self::LostInSnapshot,
        Self::LostInSwitch,
        Self::LostInScan,
    ];

    /// Otherwise the guest is paused.
    #[must_use]
    pub fn is_frozen(self) -> bool {
        matches!(self, Self::Reported(Halt::Frozen) | Self::LostInSnapshot)
    }

    /// The user-visible state.
    #[must_use]
    pub fn state(self) -> &'static str {
        if self.is_frozen() { "frozen" } else { "paused" }
    }

    pub(crate) fn event_kind(self) -> Kind {
        if self.is_frozen() { Kind::VmFrozen } else { Kind::VmPaused }
    }

    /// The user-visible reason.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Reported(Halt::Suspended) => "suspended",
            Self::Reported(Halt::NoSpace) => "no-space",
            Self::Reported(Halt::IoError) => "io-error",
            Self::Reported(Halt::NeedsRestart) => "needs-restart",
            Self::Reported(Halt::Paused) => "other",
            Self::Reported(Halt::Frozen) | Self::LostInSnapshot => "snapshot",
            Self::LostInSwitch => "switch",
            Self::LostInScan => "scan",
        }
    }

    /// Follows the VM's name in a sentence.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Reported(Halt::Suspended) => "is paused, because it was suspended through libvirt",
            Self::Reported(Halt::NoSpace) => "is paused, because a disk has no space left",
            Self::Reported(Halt::IoError) => "is paused after an I/O error",
            Self::Reported(Halt::NeedsRestart) => {
                "is paused, because its I/O fails after each resume although its host reaches the storage"
            }
            Self::Reported(Halt::Paused) => "is paused by libvirt or QEMU, for example after a crash of the guest",
            Self::Reported(Halt::Frozen) => "is frozen for a snapshot, and its guest agent has not confirmed a thaw",
            Self::LostInSnapshot => "may be frozen, because its worker was lost during a snapshot",
            Self::LostInSwitch => "may be paused, because its worker was lost while it switched a disk's chain",
            Self::LostInScan => "may be paused, because its worker was lost in a block job that begins with a pause",
        }
    }

    #[must_use]
    pub fn hint(self, state: &State, run: &Run) -> String {
        let vm = run.id;
        let host = state.worker_label(run.worker());
        match self {
            Self::Reported(Halt::Suspended) => {
                format!("unless a transaction of the VM needs an operator, resume it on host {host}: virsh resume {vm}")
            }
            Self::Reported(Halt::NoSpace) => format!(
                "free space, or move the disk, and the guest resumes: sdm disk move DISK --to DOMAIN; if sdm does not \
                 manage the full disk, free space and run: sdm vm resume {vm}; a thin array can be full although its \
                 domain is not"
            ),
            Self::Reported(Halt::IoError) => format!(
                "find the disk on host {host}: virsh domblkerror {vm}; the guest resumes when that host reaches its \
                 domains again, or with: sdm vm resume {vm}"
            ),
            Self::Reported(Halt::NeedsRestart) => format!(
                "if the storage has space and no bad sectors, QEMU's open files have failed for good, as after an NFS \
                 server has expired the host's lease; restart the guest, which keeps its flushed writes: `sdm vm stop \
                 {vm} --force`, then `sdm vm start {vm}`, or with its file if the cluster has no definition"
            ),
            Self::Reported(Halt::Paused) => format!("see the reason on host {host}: virsh domstate --reason {vm}"),
            Self::Reported(Halt::Frozen) => {
                "the worker repeats the thaw until it succeeds; check qemu-guest-agent in the guest".to_owned()
            }
            Self::LostInSnapshot => {
                format!("start the worker on host {host}, which thaws the guest, or run there: virsh domfsthaw {vm}")
            }
            Self::LostInSwitch => {
                format!("start the worker on host {host}, which resumes the guest; do not resume it by hand")
            }
            Self::LostInScan => {
                format!("start the worker on host {host}, which resumes the guest, or run there: virsh resume {vm}")
            }
        }
    }
}

/// `None` if the guest runs, as far as the cluster knows.
#[must_use]
pub fn condition(state: &State, run: &Run) -> Option<Condition> {
    let side = run.sides.first()?;
    let is_lost = state.workers.get(&side.worker).is_some_and(|worker| !worker.is_live());
    if is_lost && let Some(interruption) = interrupted(state, run) {
        return Some(interruption);
    }
    side.halt.map(Condition::Reported)
}

/// What the loss of the VM's worker may leave behind.
pub(crate) fn interrupted(state: &State, run: &Run) -> Option<Condition> {
    let is_own = |txn: &&Txn| txn.live().is_some_and(|live| live.vm == run.id && live.run_ended.is_none());
    let qemu = run.sides.first().and_then(|side| side.qemu.as_ref());
    let pauses_for_scans = qemu.is_some_and(|qemu| qemu.has(QemuFault::MirrorMissesWrites));
    state.open_txns_from(0).filter(is_own).find_map(|txn| {
        let has_begun = state.work_of(State::work_owner(txn)).is_none_or(|work| work.attempts > 0);
        if !has_begun {
            return None;
        }
        let stage = txn.live()?.stage;
        let freezes = matches!(txn.spec.describe().live, Some(LiveForm::Snapshot { freeze: true, .. }));
        if stage == Stage::Snapshot && freezes {
            Some(Condition::LostInSnapshot)
        } else if stage == Stage::Switch {
            Some(Condition::LostInSwitch)
        } else if pauses_for_scans && matches!(stage, Stage::Mirror | Stage::Commit) {
            Some(Condition::LostInScan)
        } else {
            None
        }
    })
}

/// The user-visible state of a VM, and what an operator can do about it.
#[must_use]
pub fn shown_state(state: &State, run: &Run) -> (&'static str, Option<String>) {
    match (lost_hint(state, run), condition(state, run)) {
        (Some(hint), _) => ("unknown", Some(hint)),
        (None, Some(condition)) => (condition.state(), Some(condition.hint(state, run))),
        (None, None) => (if run.is_migrating() { "migrating" } else { "running" }, None),
    }
}
