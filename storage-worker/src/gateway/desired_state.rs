//! The work that the cluster currently assigns to this worker. Only the latest value matters, so it is sent through a
//! watch channel.

use sdm_proto::location::PoolIdentity;
use sdm_proto::wire::internal::v1::Assignments;
use std::sync::Arc;

#[derive(Debug, Clone, Default)]
pub(crate) struct DesiredState {
    /// Increases when all work must stop because the lease expired or the session ended. An attempt from an earlier
    /// tenure is over, even if a newer set names it again.
    pub tenure: u64,
    /// That of the session, once there is one.
    pub session: Option<PoolIdentity>,
    /// The newest set; none while nothing may run.
    pub assignments: Option<Arc<Assignments>>,
}
