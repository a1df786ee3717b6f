//! `MemberService`: the internal calls between members other than Raft, and the calls of a process that joins the
//! cluster.

use crate::consensus::core::Core;
use crate::consensus::forward;
use crate::consensus::health::links;
use crate::consensus::health::own_status;
use crate::consensus::identity_check;
use crate::consensus::keepalive;
use crate::consensus::peers::node_id_of;
use crate::consensus::propose;
use crate::consensus::read;
use crate::history;
use crate::membership;
use crate::membership::admission;
use crate::request::ownership::check_name;
use crate::services::certificate::checks::tls_status;
use crate::services::cluster::host_checks;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::auth::Caller;
use sdm_proto::auth::Guard;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::tls::Role;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::member_service_server::MemberService;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AddMember;
use sdm_state::encoding::envelope;
use tokio::time::Instant;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::service::Interceptor;

#[derive(Clone, Debug)]
pub(crate) struct MemberApi {
    core: Core,
    /// The interceptor admits newcomers so that they can call `join`. This guard limits all other calls to members.
    guard: Guard,
}

impl MemberApi {
    pub fn new(core: Core) -> Self {
        let guard = Guard::internal(core.secret().clone(), core.identity().clone());
        Self { core, guard }
    }

    /// Returns the caller, which must be a member of this cluster.
    fn member<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let mut head = Request::new(());
        *head.metadata_mut() = request.metadata().clone();
        *head.extensions_mut() = request.extensions().clone();
        let checked = self.guard.clone().call(head)?;
        let caller = checked.extensions().get::<Caller>().cloned();
        caller.filter(|caller| caller.0.starts_with("member/")).ok_or_else(|| {
            let refusal =
                Refusal::new(Class::Denied, Reason::NotAMember, "only members of this cluster may call this method");
            to_status(&refusal)
        })
    }
}

fn refused(refusal: Refusal) -> Status {
    to_status(&refusal)
}

/// This member's current status.
pub(crate) fn ping(core: &Core) -> wire::PingResponse {
    let view = core.view();
    let applied_index = view.applied_index().unwrap_or_default();
    let committed = core.raft().data_metrics().borrow_watched().cluster_committed;
    let leadership = core.leadership().borrow().clone();
    wire::PingResponse {
        name: core.member_name().to_string(),
        node_id: core.node_id(),
        applied_index,
        committed_index: committed.map_or(applied_index, |id| id.index.max(applied_index)),
        leader_id: leadership.leader.unwrap_or_default(),
        version: crate::config::VERSION.to_owned(),
        feature_level_max: core.inner.feature_level_max,
        state: Some(state_hash(view.state.applied_index(), view.state.hash())),
        hashes: view.state.hashes.values().map(|point| state_hash(point.index, point.own)).collect(),
        observations: core.inner.observations.current(core.clock().now_ms()),
        archive: history::status::of(core),
        backups: crate::background::backups::report(core),
        tls: tls_status(core, &view.state),
        host: Some(wire::HostStatus::now(&**core.transport())),
        worker_checks: host_checks::of_workers(core, &view.state),
        ..own_status::brief(core)
    }
}

fn state_hash(index: u64, hash: [u8; 32]) -> wire::StateHash {
    wire::StateHash { index, hash: hash.to_vec().into() }
}

#[tonic::async_trait]
impl MemberService for MemberApi {
    async fn forward(&self, request: Request<wire::ForwardRequest>) -> Result<Response<wire::ForwardResponse>, Status> {
        self.member(&request)?;
        let proposed = propose::propose_called(&self.core, request.get_ref()).await.map_err(refused)?;
        let reply = envelope::encode_reply(&proposed.reply).into();
        Ok(Response::new(wire::ForwardResponse { index: proposed.index, reply }))
    }

    type ForwardStreamStream = forward::Answers;

    async fn forward_stream(
        &self,
        request: Request<tonic::Streaming<wire::ForwardBatch>>,
    ) -> Result<Response<Self::ForwardStreamStream>, Status> {
        self.member(&request)?;
        forward::serve(&self.core, request.into_inner()).map(Response::new).map_err(refused)
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> Result<Response<wire::ReadIndexResponse>, Status> {
        self.member(&request)?;
        read::confirm_for_peer(&self.core).await.map(Response::new).map_err(refused)
    }

    async fn keep_alive(
        &self,
        request: Request<wire::KeepAliveRequest>,
    ) -> Result<Response<wire::KeepAliveResponse>, Status> {
        self.member(&request)?;
        let renewed = keepalive::renew_for_peer(&self.core, &request.get_ref().sessions).await;
        renewed.map(Response::new).map_err(refused)
    }

    async fn ping(&self, request: Request<wire::PingRequest>) -> Result<Response<wire::PingResponse>, Status> {
        self.member(&request)?;
        let wire::PingRequest { leader, brief } = *request.get_ref();
        // A release before 0.5 never asks for a brief answer, but waits only briefly if it names a leader.
        if brief || leader != 0 {
            let leader_lost = leader != 0 && forward::leader_probe::has_lost(&self.core, leader).await;
            return Ok(Response::new(wire::PingResponse { leader_lost, ..own_status::brief(&self.core) }));
        }
        links::confirm_broken(&self.core).await;
        Ok(Response::new(ping(&self.core)))
    }

    async fn search_archive(
        &self,
        request: Request<wire::SearchArchiveRequest>,
    ) -> Result<Response<wire::SearchArchiveResponse>, Status> {
        self.member(&request)?;
        history::peers::serve_search(&self.core, request.into_inner()).await.map(Response::new).map_err(refused)
    }

    async fn fetch_archive(
        &self,
        request: Request<wire::FetchArchiveRequest>,
    ) -> Result<Response<wire::FetchArchiveResponse>, Status> {
        self.member(&request)?;
        history::peers::serve_fetch(&self.core, request.into_inner()).await.map(Response::new).map_err(refused)
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::JoinResponse>, Status> {
        let request = request.into_inner();
        tracing::info!(name = request.name, address = request.address, "received a join request");
        join(&self.core, request).await.map(Response::new).map_err(refused)
    }

    async fn admit(&self, request: Request<wire::AdmitRequest>) -> Result<Response<wire::AdmitResponse>, Status> {
        let caller = self.member(&request)?;
        let request = request.into_inner();
        // A member's request for itself is forwarded to the leader. A request for another member was already forwarded.
        let forwarded = caller.0 != format!("member/{}", request.node_id);
        let role = admission::admit(&self.core, request.node_id, request.stay_learner, forwarded).await;
        Ok(Response::new(wire::AdmitResponse { role: role.map_err(refused)?.to_owned() }))
    }

    async fn change_membership(
        &self,
        request: Request<wire::ChangeMembershipRequest>,
    ) -> Result<Response<wire::ChangeMembershipResponse>, Status> {
        self.member(&request)?;
        let Some(change) = request.into_inner().change else {
            return Err(refused(Refusal::new(
                Class::Invalid,
                Reason::BadChange,
                "the membership request specifies no change",
            )));
        };
        membership::change_forwarded(&self.core, &change).await.map(Response::new).map_err(refused)
    }

    async fn check_in(
        &self,
        request: Request<wire::CheckInRequest>,
    ) -> Result<Response<wire::CheckInResponse>, Status> {
        let caller = self.member(&request)?;
        let request = request.into_inner();
        if node_id_of(&caller) != Some(request.node_id) {
            let message = format!("{} tried to check in as member {}", caller.0, request.node_id);
            return Err(refused(Refusal::new(Class::Invalid, Reason::BadCheckIn, message)));
        }
        identity_check::answer(&self.core, &request).await.map(Response::new).map_err(refused)
    }
}

async fn join(core: &Core, request: wire::JoinRequest) -> Result<wire::JoinResponse, Refusal> {
    check_name(Role::Member, &request.name)?;
    let invalid = |message: String| Refusal::new(Class::Invalid, Reason::BadJoin, message);
    let name = request.name.parse().map_err(|error| invalid(format!("{error}")))?;
    if request.incarnation.is_empty() || request.address.is_empty() {
        return Err(invalid("a join request must include an address and an incarnation".to_owned()));
    }
    let command = Command::AddMember(AddMember {
        name,
        address: request.address,
        incarnation: request.incarnation,
        version: request.version,
        feature_level_max: request.feature_level_max,
    });
    let proposed = core.propose(command, Instant::now() + limits::LEADER_WAIT).await?;
    let view = core.view();
    let meta = &view.state.meta;
    match proposed.reply {
        Reply::Member(node_id) => Ok(wire::JoinResponse {
            node_id,
            cluster_id: view.state.cluster_id().to_string(),
            pool_id: meta.pool_id.to_string(),
            // The epoch that the cluster was created with. Reconciliation raises only the storage epoch.
            epoch: core.identity().get().map_or(meta.epoch, |own| own.epoch),
        }),
        // The first member is still bootstrapping the cluster, so the caller should retry.
        Reply::Refused(refusal) if refusal.reason == Reason::NotFounded => {
            Err(Refusal { class: Class::Unavailable, ..refusal })
        }
        Reply::Refused(refusal) => Err(refusal),
        reply => Err(Refusal::new(
            Class::Internal,
            Reason::UnexpectedReply,
            format!("unexpected reply to a join request: {reply}"),
        )),
    }
}
