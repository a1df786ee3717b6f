//! Builds what a member or worker reports about its host, so that `sdm status` can compare clocks and CAs.

use crate::certificates::Tls;
use crate::net::Transport;
use crate::runtime::unix_ms;
use crate::wire::internal::v1::HostStatus;

impl HostStatus {
    /// The report of the process with this transport.
    #[must_use]
    pub fn now(transport: &dyn Transport) -> Self {
        Self { unix_ms: unix_ms(), cas: transport.tls().map(Tls::ca_names), libvirt: None }
    }
}
