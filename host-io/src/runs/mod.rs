//! The host's directory for running VMs, and the way from libvirt's hook to the worker. The supervisor answers the hook.
//!
//! - `run_dir`: the interface to `/run/sdm`; `disk` implements it.
//! - `hook`: the calls of libvirt's hook; `socket` carries them from `sdm hook` to the worker.
//! - `adoption`: protects the original of an adopted VM.
//! - `firmware`: moves UEFI variables and TPM state between libvirt's files and the worker; `firmware_owners` says
//!   whose those files are.
//! - `migration`: tells an incoming migration from a start.
//! - `last_chains`: the chains of a VM that has ended during a switch.
//! - `holding`: records the VMs whose disks this host has not released.
//! - `apparmor`: the rules with which a confined QEMU opens its volumes.

pub mod adoption;
pub mod apparmor;
mod disk;
pub mod firmware;
mod firmware_owners;
pub mod holding;
mod hook;
pub mod last_chains;
pub mod migration;
mod run_dir;
mod socket;

pub use disk::DiskRunDir;
pub use hook::HookCall;
pub use hook::HookHandle;
pub use hook::HookOperation;
pub use hook::HookRequest;
pub use hook::QUEUED_CALLS_MAX;
pub use run_dir::*;
pub use socket::ask_worker;
pub use socket::is_worker_listening;
pub use socket::require_worker;
