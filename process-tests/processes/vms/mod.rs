//! Tests of running VMs, with real libvirt and QEMU. They need root and `chaos-tests/lab/libvirt.sh prepare`, and those
//! that use failpoints need a debug build.
//! Each module tests one feature, on a `Rig`.

mod adoption;
mod block_domains;
mod commands;
mod definitions;
mod first_day;
mod foreign_chains;
mod guest;
mod hook;
mod kills;
mod leases;
mod linux_guest;
mod lost_writes;
mod machines;
mod migration;
mod missing_disks;
mod operations;
mod pacemaker;
mod pauses;
mod qemu_faults;
mod replicas;
mod restores;
mod runs;
mod upgrade;
