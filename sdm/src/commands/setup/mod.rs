//! `sdm init` and `sdm join`: give a host its identities, its configuration file and its data directories.
//!
//! - `init`, `join`: the two commands.
//! - `new_host`: the options and steps that they share.
//! - `layout`: the paths of a host's files, and their owner.
//! - `address`: the default name and address of this host.

mod address;
pub(super) mod init;
pub(super) mod join;
mod layout;
mod new_host;
