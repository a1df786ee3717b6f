//! The worker's main test binary. `cargo test --workspace --test worker copy_local` runs one module.
//!
//! - `domain_*`, `power_cuts`: domains and placements.
//! - `block_*`: block domains, on simulated LUNs, plain files and loop devices.
//! - `copy_*`, `chain_build`, `flatten_hostile`, `qcow2_*`: copies and images.
//! - `fuzz_*`: the fuzz targets, run on their seeds and on what they found.
//! - `libvirt_*`: libvirt's XML and protocol.
//! - `worker_*`, `process_spawned`, `noop`, `step_rate`: whole workers and I/O processes.

mod block_devices;
mod block_disks;
mod block_life;
mod chain_build;
mod copy_local;
mod copy_resumed;
mod copy_stream;
mod domain_create;
mod domain_cuts;
mod domain_handback;
mod domain_life;
mod domain_placements;
mod fixture;
mod flatten_hostile;
mod fuzz_findings;
#[path = "../../../fuzz/src/worker/mod.rs"]
mod fuzz_targets;
mod libvirt_client;
mod libvirt_xml;
mod noop;
mod power_cuts;
mod process_spawned;
mod qcow2_check;
mod qcow2_create;
mod qcow2_mutation;
mod step_rate;
mod worker_cluster;
mod worker_end_to_end;
mod worker_extents;
mod worker_hang;
mod worker_session;
