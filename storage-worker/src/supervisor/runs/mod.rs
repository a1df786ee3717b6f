//! Keeps the cluster's runs in step with this host's VMs. The worker has no journal of runs: the assignments say which
//! runs the cluster knows, and libvirt says which VMs exist.
//!
//! ```text
//!  assignments ──► links ──► View ──► hook_calls ◄── sdm hook
//!                              └────► comparison ◄──► libvirt        both ──► requests ──► gateway
//! ```
//!
//! - `links`: applies the assigned stable paths, in the supervisor's task.
//! - `host`: what the other parts share, including the hook's note.
//! - `requests`: begins and ends this host's part in a run.
//! - `hook_calls`: answers libvirt's hook.
//! - `comparison`: ends runs whose VM is gone, and adopts or suspends VMs without a run.
//! - `guests`: reports paused and frozen guests, and resumes those that were paused for lack of space.
//! - `qemu`: reports the known faults of each VM's QEMU.
//! - `devices`: reports the layout, and the disks outside the catalog.
//! - `chains`: reports chains that another program has changed.
//! - `firmware`: reports UEFI variables and TPM state.
//! - `leases`: prepares a VM's sanlock leases, and confirms that QEMU holds them.

mod chains;
mod comparison;
mod devices;
mod firmware;
mod guests;
mod hook_calls;
mod host;
mod leases;
mod links;
mod qemu;
mod requests;

use super::attempt::AttemptContext;
use crate::assignment::AllowedPaths;
use crate::gateway::Outbox;
use crate::supervisor::volumes::Volumes;
pub(super) use host::VmHost;
use links::StablePaths;
use sdm_host_io::runs::Claim;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// Dropping it changes no link, run or VM.
pub(super) struct HostVms {
    pub paths: StablePaths,
    _task: AbortOnDropHandle<()>,
}

impl HostVms {
    /// Returns `None` if the worker has no hypervisor.
    pub fn start(claim: Claim, context: &AttemptContext, outbox: &Outbox, reach: &AllowedPaths) -> Option<Self> {
        let Claim { links, hook_requests } = claim;
        let volumes = Arc::new(Volumes::new(context.processes.run_dir()));
        let run_dir = context.processes.run_dir();
        let paths =
            StablePaths::new(links, Arc::clone(&run_dir), Arc::clone(&volumes), reach.clone(), context.clock.now_ms());
        let host = Arc::new(VmHost {
            volumes,
            hypervisor: context.processes.hypervisor()?,
            sanlock: context.processes.lease_daemon(),
            run_dir,
            clock: Arc::clone(&context.clock),
            outbox: outbox.clone(),
            metrics: Arc::clone(&context.metrics),
            view: paths.view.subscribe(),
            compare: Arc::clone(&paths.compare),
            are_guests_known: paths.are_guests_known.clone(),
            asking: Default::default(),
            noting: Default::default(),
            chains: Default::default(),
            devices: Default::default(),
            starting: Default::default(),
            firmware: Default::default(),
        });
        // libvirt does not answer while a hook runs, so the hook must never wait for the comparison.
        let calls = hook_calls::serve(Arc::clone(&host), hook_requests);
        let calls = futures_util::future::join(calls, chains::compare(Arc::clone(&host)));
        let calls = futures_util::future::join(calls, super::volumes::run(Arc::clone(&host), context.clone()));
        let calls = futures_util::future::join(calls, firmware::report_changes(Arc::clone(&host)));
        let calls = futures_util::future::join(calls, qemu::report(Arc::clone(&host)));
        let leases = leases::confirm(Arc::clone(&host));
        let guests = guests::watch(Arc::clone(&host));
        let all = futures_util::future::join4(calls, leases, guests, comparison::run(host));
        Some(Self { paths, _task: AbortOnDropHandle::new(tokio::spawn(async { _ = all.await })) })
    }
}
