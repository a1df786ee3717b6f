//! Where a process runs, and its address.

use super::Cgroup;
use sdm_test_processes::PORT;
use std::path::PathBuf;

/// A separate host: a network namespace and a cgroup.
#[derive(Clone, Debug)]
pub struct Host {
    pub namespace: PathBuf,
    pub group: Cgroup,
}

#[derive(Clone, Debug)]
pub struct Place {
    pub address: String,
    /// `None` means the host of this process.
    pub host: Option<Host>,
}

impl Place {
    /// The place of the process with this number, counted from 0, in a subnet of `free_network`.
    pub fn on_loopback([second, third]: [u8; 2], number: usize) -> Self {
        Self { address: format!("127.{second}.{third}.{}:{PORT}", number + 1), host: None }
    }
}
