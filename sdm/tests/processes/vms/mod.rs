//! Tests of running VMs, with real libvirt and QEMU. They need root and `chaos-tests/lab/libvirt.sh prepare`, and those
//! that use failpoints need a debug build.
//!
//! - `rig`: a cluster with libvirt hosts, and the writing guest.
//! - Each other module tests one feature.

mod block_domains;
mod commands;
mod definitions;
mod foreign_chains;
mod guest;
mod hook;
mod kills;
mod leases;
mod linux_guest;
mod migration;
mod operations;
mod pacemaker;
mod pauses;
mod replicas;
mod restores;
mod rig;
mod runs;
mod upgrade;
