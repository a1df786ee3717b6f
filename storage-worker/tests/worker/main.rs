//! The tests of a worker, one program: domains, images and copies on real and simulated disks, and workers against
//! members that do what a test says. `cargo test -p sdm-storage-worker --test worker copy_local` runs one module.

mod chain_build;
mod copy_local;
mod copy_resumed;
mod copy_stream;
mod domain_create;
mod domain_cuts;
mod domain_life;
mod domain_placements;
mod fixture;
mod flatten_hostile;
mod noop;
mod power_cuts;
mod process_spawned;
mod qcow2_check;
mod qcow2_create;
mod qcow2_mutation;
mod step_rate;
mod worker_cluster;
mod worker_end_to_end;
mod worker_hang;
mod worker_session;
