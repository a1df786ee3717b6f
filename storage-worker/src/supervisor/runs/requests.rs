//! Begins and ends this host's part in a run.

use super::VmHost;
use super::host::note_failed;
use super::links::View;
use crate::assignment::refusal_by_storage;
use crate::process::OrderEnd;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmDisk;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::RequireNoWriter;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::firmware::StoredFirmware;
use sdm_host_io::runs::last_chains;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::begin_run::Kind;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Enough for an election, and for a worker that has just started to get its session.
const QUORUM_WAIT_MS: u64 = limits::LEADER_WAIT.as_millis() as u64 + 2_000;

/// As long as a domain's probe may take.
const LOCK_TEST_WAIT_MS: u64 = 6_000;

/// Enough to read the records of large volumes.
const DEVICES_WAIT_MS: u64 = 20_000;

impl VmHost {
    /// Waits for valid assignments. It fails at once if the worker has had none for a while.
    pub(super) async fn current_view(&self) -> Result<View, Refusal> {
        let since_ms = self.view.borrow().offline_since_ms.unwrap_or_else(|| self.clock.now_ms());
        self.view_when(since_ms + QUORUM_WAIT_MS, |view| view.offline_since_ms.is_none()).await
    }

    async fn view_when(&self, deadline_ms: u64, is_wanted: impl Fn(&View) -> bool) -> Result<View, Refusal> {
        let mut views = self.view.clone();
        let wanted = async { views.wait_for(is_wanted).await.ok().map(|view| view.clone()) };
        self.until(deadline_ms, wanted).await.flatten().ok_or_else(no_quorum)
    }

    /// A request that gets no reply may still be applied. The comparison then ends a run that it began.
    pub(in crate::supervisor) async fn ask(&self, request: Request) -> Result<wire::RunReply, Refusal> {
        let exchange = async {
            let _asking = self.asking.lock().await;
            self.outbox.ask(request).await.ok()
        };
        let reply = self.until(self.clock.now_ms() + QUORUM_WAIT_MS, exchange).await.flatten().ok_or_else(no_quorum)?;
        match &reply.refused {
            Some(refusal) => Err(refusal.into()),
            None => Ok(reply),
        }
    }

    /// Returns when the assignments have the run, and their links are applied.
    pub(super) async fn begin(&self, vm: &Vm, kind: Kind, is_managed_save: bool) -> Result<View, Refusal> {
        let disks = vm.disks.iter().filter_map(|disk| run_disk(vm, disk)).collect();
        let begin = wire::BeginRun {
            vm_id: vm.id.to_string(),
            vm_name: vm.name.clone(),
            kind: kind.into(),
            disks,
            is_managed_save,
        };
        let wire::RunReply { token, firmware, is_own_firmware, deleted_vms, .. } =
            self.ask(Request::Begin(begin)).await.map_err(|refusal| self.blame_version(vm, refusal))?;
        tracing::info!(vm = vm.name, id = %vm.id, kind = kind.as_str_name(), token, "began a run");
        let has_run = |view: &View| view.run_of(vm.id).is_some_and(|run| run.token == token);
        let view = self.view_when(self.clock.now_ms() + QUORUM_WAIT_MS, has_run).await?;
        let stored = StoredFirmware {
            parts: firmware.into_iter().collect(),
            is_own: is_own_firmware,
            has_run: kind != Kind::Start,
            is_defined: view.run_of(vm.id).is_some_and(|run| run.is_defined),
            deleted_vms: deleted_vms.iter().filter_map(|id| id.parse().ok()).collect(),
        };
        if stored != StoredFirmware::default() && kind != Kind::Found {
            self.run_dir
                .write_note(NoteKind::StoredFirmware, vm.id, &serde_json::to_vec(&stored).unwrap_or_default())
                .map_err(note_failed)?;
        }
        Ok(view)
    }

    /// The cluster cannot know that a restore fails only because libvirt has not reported the save.
    fn blame_version(&self, vm: &Vm, mut refusal: Refusal) -> Refusal {
        if let Some(version) = self.hypervisor.version_without_saves()
            && refusal.reason == Reason::SavedStateStale
        {
            refusal.message = format!(
                "VM {} cannot be restored: libvirt {version} does not report a save to sdm, so its disks are not known \
                 to be unchanged; a restore needs libvirt 10.5 or later",
                quoted(&vm.name)
            )
            .into();
        }
        refusal
    }

    /// Call it only when libvirt has said that the run's QEMU is gone.
    pub(super) async fn end(&self, view: &View, vm: Uuid) -> Result<(), Refusal> {
        let Some(run) = view.run_of(vm) else { return Ok(()) };
        // Once the run has ended, any worker decides a switch without a mark for the old chain.
        if last_chains::are_pending(&*self.run_dir, vm).map_err(note_failed)? {
            let message = format!("VM {} ended during a switch, whose result is not on the storage yet", run.vm_name);
            return Err(Refusal::new(Class::Precondition, Reason::Locked, message).hint(format!(
                "make the disk's new domain writable on this host; if it is lost, and nobody resumed the guest by hand, \
                 return to the old chain: rm /run/sdm/notes/{vm}.chains"
            )));
        }
        self.report_last_chains(run).await?;
        // The guest has never run on the target of a failed migration.
        self.report_firmware(run)
            .await
            .or_else(|refusal| if refusal.reason == Reason::VmMigrating { Ok(()) } else { Err(refusal) })?;
        let locks_free = match self.require_no_writer(view, run).await {
            Ok(()) => true,
            // The QEMU on the other host has the locks.
            Err(_) if run.migrating => false,
            Err(refusal) => return Err(refusal),
        };
        self.report_end(run, locks_free, self.note(vm).saved).await
    }

    pub(super) async fn report_end(&self, run: &wire::HostRun, locks_free: bool, saved: bool) -> Result<(), Refusal> {
        self.ask(Request::End(wire::EndRun { token: run.token.clone(), locks_free, saved })).await?;
        tracing::info!(vm = run.vm_name, id = run.vm_id, token = run.token, "ended this host's part in a run");
        Ok(())
    }

    /// Waits for the devices of the run's disks in block domains. With `unused`, none that it writes may be open.
    pub(super) async fn require_devices(&self, run: &wire::HostRun, unused: bool) -> Result<(), Refusal> {
        let disks: Vec<Uuid> = run.disks.iter().filter_map(|disk| disk.disk_id.parse().ok()).collect();
        let checked =
            self.until(self.clock.now_ms() + DEVICES_WAIT_MS, self.volumes.require_devices(&disks, unused)).await;
        checked.unwrap_or_else(|| {
            let message = format!("the I/O on a block domain of VM {} hangs", run.vm_name);
            Err(Refusal::new(Class::Unavailable, Reason::IoFailed, message).hint("check this host's paths to the LUN"))
        })
    }

    /// Tests every linked placement, because QEMU may have switched to a leaf that the catalog does not name yet.
    pub(super) async fn require_no_writer(&self, view: &View, run: &wire::HostRun) -> Result<(), Refusal> {
        let is_written =
            |link: &&wire::DiskLink| run.disks.iter().any(|disk| !disk.read_only && disk.disk_id == link.disk_id);
        self.require_devices(run, true).await?;
        for (id, (domain, process)) in &view.domains {
            let id = id.to_string();
            let links = view.set.links.iter().filter(|link| link.domain_id == id).filter(is_written);
            let linked = links.flat_map(|link| link.volume_placements.values().chain([&link.placement_id]));
            let placements: BTreeSet<Uuid> = linked.filter_map(|placement| placement.parse().ok()).collect();
            let placements = Vec::from_iter(placements);
            if placements.is_empty() {
                continue;
            }
            let test = async {
                let _slot = process.slot().await;
                let order = Order::RequireNoWriter(RequireNoWriter { domain: domain.clone(), placements });
                match process.run(order).await {
                    Ok(mut running) => Ok(running.ended().await),
                    Err(error) => Err(error.to_string()),
                }
            };
            let cause = match self.until(self.clock.now_ms() + LOCK_TEST_WAIT_MS, test).await {
                Some(Ok(OrderEnd::Outcome(Outcome::Done(_)))) => continue,
                Some(Ok(OrderEnd::Outcome(Outcome::Refused(refusal)))) => return Err(refusal_by_storage(refusal)),
                Some(Ok(OrderEnd::Outcome(Outcome::Failed(failure)))) => failure.message,
                Some(Ok(OrderEnd::Outcome(Outcome::Stopped) | OrderEnd::ProcessGone(_))) => {
                    "the I/O process exited".into()
                }
                Some(Err(cause)) => cause,
                None => "the domain's I/O hangs".into(),
            };
            let message = format!("cannot test QEMU's locks on the disks of VM {}: {cause}", run.vm_name);
            return Err(Refusal::new(Class::Unavailable, Reason::IoFailed, message)
                .hint(format!("check the storage at {} on this host", domain.path().display())));
        }
        Ok(())
    }
}

pub(super) fn run_disk(vm: &Vm, disk: &VmDisk) -> Option<wire::RunDisk> {
    let leaf = disk.chain.last()?;
    let layers = disk.chain.iter();
    Some(wire::RunDisk {
        attachment: String::new(),
        domain_id: leaf.domain.to_string(),
        disk_id: leaf.disk.to_string(),
        chain: layers
            .map(|layer| wire::ChainLayer { volume_id: layer.volume.to_string(), qcow2: layer.qcow2 })
            .collect(),
        read_only: disk.read_only,
        has_foreign_chain: false,
        device: disk.device.clone(),
        leased: vm.leases.iter().any(|lease| (lease.domain, lease.volume) == (leaf.domain, leaf.volume)),
    })
}

fn no_quorum() -> Refusal {
    let message = "no member with a quorum answers this host's worker, so no VM with sdm disks can start here";
    Refusal::new(Class::Unavailable, Reason::NoQuorum, message)
        .hint("`sdm status` shows the members, which must all support feature level 8; running VMs are not affected")
}
