//! What the hook's calls and the comparison share.

use super::links::View;
use crate::gateway::Outbox;
use crate::metrics::WorkerMetrics;
use crate::supervisor::volumes::Volumes;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::RunDir;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::Clock;
use serde::Deserialize;
use serde::Serialize;
use std::io;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::sync::Notify;
use tokio::sync::watch;
use uuid::Uuid;

pub(in crate::supervisor) struct VmHost {
    pub volumes: Arc<Volumes>,
    pub hypervisor: Arc<dyn Hypervisor>,
    pub sanlock: Arc<dyn LeaseDaemon>,
    pub run_dir: Arc<dyn RunDir>,
    pub clock: Arc<dyn Clock>,
    pub outbox: Outbox,
    pub metrics: Arc<WorkerMetrics>,
    pub(super) view: watch::Receiver<View>,
    pub compare: Arc<Notify>,
    pub(super) are_guests_known: watch::Sender<bool>,
    /// Held while a request waits for its reply.
    pub asking: Mutex<()>,
    /// Held while a note is read and written back.
    pub noting: std::sync::Mutex<()>,
    /// By the token of a run and the id of its disk.
    pub(super) chains: std::sync::Mutex<super::chains::KnownChains>,
    pub(super) devices: std::sync::Mutex<super::devices::KnownDevices>,
    /// The hash of the firmware state that was last reported, by the token of its run.
    pub firmware: Mutex<std::collections::BTreeMap<String, blake3::Hash>>,
    /// The VMs whose latest start has not passed the `start` hook.
    pub starting: std::sync::Mutex<std::collections::BTreeSet<Uuid>>,
}

/// What must survive a restart of the worker between two calls of the hook.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    /// The kind of the next start, and when libvirt announced it.
    pub announced: Option<(Arrival, u64)>,
    /// libvirt has saved the VM's memory, and the run has not ended yet.
    pub saved: bool,
    /// The run began with saved memory. If its start fails, that memory is still valid.
    pub restored: bool,
    /// The VM gets no new run, because its disks may have another user or may have changed.
    pub displaced: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Arrival {
    Migration,
    Restore,
    ManagedRestore,
}

impl VmHost {
    pub(super) fn note(&self, vm: Uuid) -> Note {
        let content = self.run_dir.note(NoteKind::Hook, vm).ok().flatten();
        content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default()
    }

    /// Returns the note as it was. An empty note has no file.
    pub(super) fn change_note(&self, vm: Uuid, change: impl FnOnce(&mut Note)) -> io::Result<Note> {
        let _noting = self.noting.lock();
        let old = self.note(vm);
        let mut new = old;
        change(&mut new);
        if new == Note::default() {
            self.run_dir.remove_note(NoteKind::Hook, vm)?;
        } else if new != old {
            self.run_dir.write_note(NoteKind::Hook, vm, &serde_json::to_vec(&new)?)?;
        }
        Ok(old)
    }

    /// Returns `None` if the time runs out first.
    pub async fn until<T>(&self, deadline_ms: u64, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            () = self.clock.sleep_until(deadline_ms) => None,
        }
    }
}

pub(super) fn note_failed(error: io::Error) -> Refusal {
    Refusal::new(Class::Exhausted, Reason::FolderUnusable, format!("cannot use /run/sdm/notes: {error}"))
        .hint("check that /run has space, and restart the sdm service")
}
