//! What the state records about fencing by SCSI reservations (docs/adr/0032).

use crate::tables::shared_storage::leases::Host;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// The setting and the progress of one block domain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reservation {
    /// A worker has reserved all LUNs.
    pub is_reserved: bool,
    /// A worker was told to reserve them, so a host without a key may be unable to write.
    pub may_be_reserved: bool,
    /// Fencing is turned off, and the row goes when a worker has cleared the LUNs.
    pub is_closing: bool,
    pub task: Option<ReservationTask>,
    pub failures: Failures,
}

/// The order that reserves the LUNs and revokes keys, or clears them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReservationTask {
    pub token: Token,
    pub worker: WorkerId,
    pub revoked: Vec<WorkerId>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Failures {
    pub count: u32,
    /// The message of the last one.
    pub error: String,
    /// Only an operator repeats the registration. The host may share its NVMe identifier with another one, which would
    /// get its access back if this host registered after that one's revocation. Set from level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_operator: bool,
}

/// One host's key for one domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostKey {
    /// A revoked value is never offered again.
    pub value: u64,
    pub state: KeyState,
    /// The number of the domain's LUNs on which it is known to be registered.
    pub registered_luns: usize,
    /// That of the order that registers it.
    pub token: Token,
    pub failures: Failures,
    /// The host's last known stay in the domain's lockspace.
    pub host: Option<Host>,
    /// Set from a revocation until the next registration: the attempts that may have left a process on the host.
    pub fenced_attempts: Option<Vec<Token>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyState {
    /// The host gets no work in the domain until it has registered the key.
    Offered,
    /// The host is to register the key and works meanwhile, so the LUNs are not reserved before that.
    Renewing,
    Registered,
    Revoking,
    /// The host cannot write, and the storage has ended its commands.
    Revoked,
}

impl KeyState {
    /// The value in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Offered | Self::Renewing => "registering",
            Self::Registered => "registered",
            Self::Revoking => "revoking",
            Self::Revoked => "revoked",
        }
    }

    pub fn allows_work(self) -> bool {
        matches!(self, Self::Renewing | Self::Registered)
    }

    pub(crate) fn is_to_register(self) -> bool {
        matches!(self, Self::Offered | Self::Renewing)
    }
}

impl Reservation {
    /// The value in the API.
    pub fn state(&self) -> &'static str {
        match (self.is_closing, self.is_reserved) {
            (true, _) => "stopping",
            (false, true) => "on",
            (false, false) => "starting",
        }
    }
}
