//! A host's files, LUNs, disk images, leases and libvirt, for both the worker and the command line. It knows nothing of
//! storage domains or of the cluster's members.
//!
//! A module imports only the modules that are listed before it.
//!
//! - `hypervisor`: the client of libvirt's daemon.
//! - `known_members`: the file with the members' addresses.
//! - `programs`: runs `lvm` and other programs of the host.
//! - `mapper`: the privileged service that gives guests the volumes of block domains as devices.
//! - `runs`: `/run/sdm`, with the links of attached disks and the socket for libvirt's hook.
//! - `order`, `driver`: a running order's context and outcome; calls to file systems and LUNs.
//! - `lease`, `copy`, `volume`: sanlock's files and daemon; the copy engine; the raw and qcow2 formats.

pub mod copy;
pub mod driver;
pub mod hypervisor;
pub mod known_members;
pub mod lease;
pub mod mapper;
pub mod order;
pub mod programs;
pub mod runs;
pub mod volume;
