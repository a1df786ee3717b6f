//! The worker's main test binary. `cargo test --workspace --test worker copy::local` runs one module.
//!
//! - `domain`: domains and placements.
//! - `block_*`: block domains, on simulated LUNs, plain files and loop devices.
//! - `copy`, `qcow2`: copies and images.
//! - `fuzz_*`: the fuzz targets, run on their seeds and on what they found.
//! - `libvirt_*`: libvirt's XML and protocol.
//! - `worker_*`, `process_spawned`, `noop`, `step_rate`: whole workers and I/O processes.

mod block_devices;
mod block_disks;
mod block_life;
mod copy;
mod domain;
mod fixture;
mod fuzz_findings;
#[path = "../../../fuzz/src/worker/mod.rs"]
mod fuzz_targets;
mod libvirt_client;
mod libvirt_xml;
mod noop;
mod process_spawned;
mod qcow2;
mod step_rate;
mod worker_cluster;
mod worker_end_to_end;
mod worker_extents;
mod worker_hang;
mod worker_session;
