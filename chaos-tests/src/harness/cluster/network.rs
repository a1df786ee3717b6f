//! Member addresses. Each cluster takes its own /24 within 127/8, so that a restarted member never finds its port taken
//! by an outgoing connection.

use super::Cgroup;
use anyhow::Result;
use anyhow::bail;
use std::net::Ipv4Addr;
use std::net::TcpListener;
use std::path::PathBuf;

pub const PORT: u16 = 7400;

/// Networks 127.A.B.0/24 that are tried.
const TRIES: u32 = 1_000;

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

/// A loopback network that no other cluster is using.
#[derive(Clone, Copy, Debug)]
pub struct Network {
    a: u8,
    b: u8,
}

impl Network {
    pub fn free() -> Result<Self> {
        for attempt in 0..TRIES {
            let number = std::process::id().wrapping_mul(13).wrapping_add(attempt) % (250 * 250);
            let (a, b) = (u8::try_from(number / 250 + 2)?, u8::try_from(number % 250 + 2)?);
            if TcpListener::bind((Ipv4Addr::new(127, a, b, 1), PORT)).is_ok() {
                return Ok(Self { a, b });
            }
        }
        bail!("no loopback network is free")
    }

    /// The place of the process with this number, counted from 0.
    pub fn place(self, number: usize) -> Place {
        Place { address: format!("127.{}.{}.{}:{PORT}", self.a, self.b, number + 1), host: None }
    }
}
