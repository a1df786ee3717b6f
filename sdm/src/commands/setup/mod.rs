//! `sdm init` and `sdm join`: give a host its identities, its configuration file and its data directories.

pub(super) mod init;
pub(super) mod join;
