//! Checks calls between members. In addition to the checks of `Guard` (secret, cluster, epoch and addressee), it
//! refuses removed members, so that they cannot disturb elections and learn of their removal at their first call. It
//! passes calls from another cluster to `second_cluster`.

use crate::consensus::core::Core;
use crate::consensus::peers::MEMBER_PREFIX;
use crate::consensus::peers::node_id_of;
use crate::consensus::second_cluster;
use crate::request::ownership::check_name;
use sdm_proto::auth::Caller;
use sdm_proto::auth::Guard;
use sdm_proto::auth::addressee;
use sdm_proto::reason::Reason;
use sdm_proto::status::refusal_in;
use sdm_proto::status::to_status;
use sdm_proto::tls::Role;
use tonic::Request;
use tonic::Status;
use tonic::service::Interceptor;

/// The interceptor for calls between members.
#[derive(Clone, Debug)]
pub(crate) struct PeerAuth {
    guard: Guard,
    core: Core,
}

impl PeerAuth {
    pub fn new(guard: Guard, core: &Core) -> Self {
        Self { guard, core: core.clone() }
    }
}

impl Interceptor for PeerAuth {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let meant = addressee(request.metadata()).to_owned();
        let request = self.guard.call(request).inspect_err(|status| {
            if meant.starts_with(MEMBER_PREFIX)
                && let Some(refusal) = refusal_in(status).filter(|refusal| refusal.reason == Reason::WrongCluster)
            {
                second_cluster::on_foreign_call(&self.core, &meant, &refusal);
            }
        })?;
        let id = request.extensions().get::<Caller>().and_then(node_id_of);
        let view = self.core.view();
        if let Some(member) = id.and_then(|id| view.state.members.get(&id)) {
            check_name(Role::Member, member.name.as_str()).map_err(|refusal| to_status(&refusal))?;
        }
        match id.and_then(|id| view.state.refuse_removed(id)) {
            None => Ok(request),
            Some(refusal) => Err(to_status(&refusal)),
        }
    }
}
