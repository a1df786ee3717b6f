//! Reports the firmware state that libvirt's hook has read, while a guest runs and before its run ends.

use super::host::VmHost;
use super::host::note_failed;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::firmware::CurrentFirmware;
use sdm_host_io::runs::firmware::POLL_INTERVAL_MS;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Firmware;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::sync::Arc;

pub(super) async fn report_changes(host: Arc<VmHost>) {
    loop {
        host.clock.sleep_until(host.clock.now_ms() + POLL_INTERVAL_MS).await;
        let view = host.view.borrow().clone();
        host.firmware.lock().await.retain(|token, _| view.set.runs.iter().any(|run| run.token == *token));
        if view.offline_since_ms.is_some() {
            continue;
        }
        for run in view.set.runs.iter().filter(|run| !run.migrating) {
            // The next round repeats a report that fails.
            let _ = host.report_firmware(run).await;
        }
    }
}

impl VmHost {
    /// Fails if the cluster lacks a state that it could store.
    pub(super) async fn report_firmware(&self, run: &wire::HostRun) -> Result<(), Refusal> {
        if !run.is_defined {
            return Ok(());
        }
        let Ok(vm) = run.vm_id.parse() else { return Ok(()) };
        // The lock keeps an older state from being sent after a newer one.
        let mut reported = self.firmware.lock().await;
        let Some(note) = self.run_dir.note(NoteKind::CurrentFirmware, vm).map_err(note_failed)? else { return Ok(()) };
        let hash = blake3::hash(&note);
        if reported.get(&run.token) == Some(&hash) {
            return Ok(());
        }
        let current: CurrentFirmware = serde_json::from_slice(&note).unwrap_or_else(|error| Err(error.to_string()));
        let firmware = current.and_then(|parts| Firmware::new(parts).map_err(|refusal| refusal.to_string()));
        if let Err(why) = &firmware {
            tracing::error!(vm = run.vm_name, why, "the VM's firmware state cannot follow it to other hosts");
        }
        let is_withheld = run.is_level_11 && firmware.is_err();
        // Even an empty report makes this host keep its files at the next start.
        let parts = firmware.unwrap_or_default().to_wire();
        let mut fresh_parts = Vec::new();
        if run.is_level_11
            && let Some(note) = self.run_dir.note(NoteKind::FreshFirmware, vm).map_err(note_failed)?
        {
            fresh_parts = serde_json::from_slice(&note).unwrap_or_default();
        }
        self.ask(Request::Firmware(wire::FirmwareReport { token: run.token.clone(), parts, fresh_parts, is_withheld }))
            .await?;
        reported.insert(run.token.clone(), hash);
        // The guest has state from now on, even if the cluster could not store it.
        self.run_dir.remove_note(NoteKind::FreshFirmware, vm).map_err(note_failed)?;
        Ok(())
    }
}
