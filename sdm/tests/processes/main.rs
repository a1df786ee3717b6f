//! End-to-end tests: clusters of real processes on the loopback network, driven by `sdm` commands. `cargo test --workspace
//! --test processes garbage` runs one module.
//!
//! - `cluster`: starts clusters and runs commands.
//! - `host`: processes, mounts, tools and temporary directories.
//! - `images`: generates valid and invalid disk images.
//! - `ovirt`, `luns`: independent readers of file domains and of block domains.
//! - Each other module tests one feature.

// A test that ignores the result of a command passes if the command never arrives.
#![deny(unused_must_use)]

mod adoption;
mod attachments;
mod audit;
mod backup;
mod bad_input_cluster;
mod bad_input_domains;
mod bad_input_qcow2;
mod bad_input_storage;
mod bench;
mod block_domains;
mod bytes;
mod client_files_in_use;
mod cluster;
mod command_contract;
mod command_line;
mod configuration;
mod confirmations;
mod domain_life;
mod end_to_end;
mod events;
mod explain;
#[path = "../../../fuzz/src/cli/mod.rs"]
mod fuzz_targets;
mod garbage;
mod generated_files;
mod grpc_api;
mod guest_data;
mod hints;
mod history;
mod host;
mod host_preparation;
mod images;
mod imports;
mod job_control;
mod labels;
mod lease_files;
mod lease_holders;
mod local_transfers;
mod lock_acquire;
mod lock_table;
mod long_operations;
mod lost_workers;
mod luns;
mod member_commands;
mod members;
mod monitoring;
mod names_and_values;
mod noop;
mod offline;
mod operations;
mod operations_each;
mod operations_killed;
mod operations_refused;
mod ovirt;
mod ownership;
mod python_example;
mod release;
mod restart;
mod resumed_jobs;
mod rolling_restart;
mod sanlock_commands;
mod scheduled_backups;
mod serve;
mod service_manager;
mod settings;
mod setup;
mod status_page;
mod survivor;
mod tls;
mod typed_input;
mod vm_definitions;
mod vms;
mod worker_care;
mod worker_hosts;
