//! The parameters of the orders that change and check the SCSI reservations of a block domain (docs/adr/0033).

use crate::block::Allocation;
use crate::location::DomainRoot;
use crate::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// Acts on all LUNs of the domain, through the mapper. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeKeys {
    pub domain: DomainRoot,
    /// This host's key.
    pub key: u64,
    /// The number of LUNs that are known to have the key.
    pub registered_luns: usize,
    pub change: KeyChange,
    /// The pause after the failure of an earlier order.
    pub delay_ms: u64,
}

/// Compares the reservations of the domain's LUNs with the cluster's keys. Only the supervisor sends it. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckKeys {
    pub domain: DomainRoot,
    pub expected: ExpectedKeys,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedKeys {
    /// This host's key.
    pub own: u64,
    /// The keys of all hosts that may be registered.
    pub all: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    Register {
        /// Set if the host was fenced: its attempts at that time. They must have ended, and no device may be open.
        fenced_attempts: Option<Vec<Token>>,
    },
    /// Reserves the LUNs for the registered hosts, and then removes these hosts.
    Reserve { revoked: Vec<RevokedHost> },
    /// Removes the reservation and all keys.
    Clear,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedHost {
    pub key: u64,
    /// Its id in the lockspace.
    pub host_id: u32,
    /// The volumes whose sanlock leases it may hold. They have no runs.
    pub volumes: Vec<Allocation>,
}
