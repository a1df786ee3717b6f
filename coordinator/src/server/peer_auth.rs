//! The guard in front of what members say among themselves: besides the secret, the cluster, the epoch
//! and the addressee (see `Guard`), the caller must not have been removed from the cluster. A removed
//! member disturbs no election, and learns at its first call what it is; a member that founded a cluster where another one
//! looks for a member of its own may be there by mistake.

use crate::consensus::core::Core;
use crate::lifecycle::bootstrap;
use sdm_proto::auth::Caller;
use sdm_proto::auth::Guard;
use sdm_proto::auth::WRONG_CLUSTER;
use sdm_proto::auth::addressee;
use sdm_proto::status::refusal_in;
use sdm_proto::status::to_status;
use tonic::Request;
use tonic::Status;
use tonic::service::Interceptor;

/// How a member's name begins; its id follows.
const MEMBER: &str = "member/";

/// See the file's first lines.
#[derive(Clone, Debug)]
pub(crate) struct Insiders {
    guard: Guard,
    core: Core,
}

impl Insiders {
    /// Behind this guard.
    pub fn new(guard: Guard, core: &Core) -> Self {
        Self { guard, core: core.clone() }
    }
}

/// The id in a member's name.
pub(crate) fn node_id_of(caller: &Caller) -> Option<u64> {
    caller.0.strip_prefix(MEMBER)?.parse().ok()
}

impl Interceptor for Insiders {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let meant = addressee(request.metadata()).to_owned();
        let request = self.guard.call(request).inspect_err(|status| {
            if meant.starts_with(MEMBER)
                && let Some(refusal) = refusal_in(status).filter(|refusal| refusal.reason == WRONG_CLUSTER)
            {
                bootstrap::another_cluster_calls(&self.core, &meant, &refusal);
            }
        })?;
        let id = request.extensions().get::<Caller>().and_then(node_id_of);
        match id.and_then(|id| self.core.view().state.refuse_removed(id)) {
            None => Ok(request),
            Some(refusal) => Err(to_status(&refusal)),
        }
    }
}
