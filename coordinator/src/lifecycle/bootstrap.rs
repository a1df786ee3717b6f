//! Founding a cluster: one member, alone, and its first entry. Each step looks whether it was done
//! already, so a process that died in the middle finishes at its next start.

use crate::consensus::core::Core;
use crate::error::MemberError;
use crate::lifecycle::join::VERSION;
use openraft::errors::InitializeError;
use openraft::errors::RaftError;
use sdm_proto::limits;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::Identity;
use sdm_raft_store::MemberNode;
use sdm_raft_store::Raft;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::tables::settings::Settings;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// Id of the member that founds a cluster, in Raft and in the state.
const FIRST_MEMBER: u64 = 1;

/// The first epoch; a restore raises it.
const FIRST_EPOCH: u64 = 1;

/// Pause between two tries.
const RETRY: Duration = Duration::from_millis(500);

/// Who a founder is.
pub(crate) fn new_identity(name: &Name) -> Identity {
    Identity {
        cluster_id: sdm_proto::ids::Id::from_uuid(random_uuid()),
        pool_id: sdm_proto::ids::Id::from_uuid(random_uuid()),
        epoch: FIRST_EPOCH,
        node_id: FIRST_MEMBER,
        name: name.to_string(),
        incarnation: random_uuid(),
    }
}

/// A new UUID.
pub(crate) fn random_uuid() -> Uuid {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid()
}

/// Makes this member, alone, the whole membership, unless there is one.
pub(crate) async fn initialize(raft: &Raft, identity: &Identity, address: &str) -> Result<(), MemberError> {
    let node = MemberNode { name: identity.name.clone(), address: address.to_owned() };
    match raft.initialize(BTreeMap::from([(identity.node_id, node)])).await {
        // An earlier start did it.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(MemberError::Raft(error.to_string())),
    }
}

/// How old a cluster may be, on its own clock, to count as founded by mistake. One that has run for longer is somebody's, and
/// a wrong address given elsewhere must not end it.
const YOUNG_MS: u64 = 10 * 60 * 1000;

/// A member of another cluster looks here for one of its own. Where that one was started with `--bootstrap` on a folder that
/// was emptied, or whose mount is missing, it founded a second cluster, and clients that know this address would be given
/// locks by both. So a young cluster that is this member alone, and has no storage, ends.
pub(crate) fn another_cluster_calls(core: &Core, meant: &str, said: &Refusal) {
    let state = &core.view().state;
    let alone = {
        // What a newcomer has applied may be from when its cluster had one member.
        let leadership = core.inner.leadership.borrow();
        leadership.own.is_some() && leadership.seats.len() == 1
    };
    if !alone || state.members.len() != 1 || !state.domains.is_empty() || state.meta.clock_ms > YOUNG_MS {
        tracing::warn!("another cluster looks for its {meant} here: {}", said.message);
        return;
    }
    let message =
        format!("this member founded a cluster of its own where another one has its {meant}: {}", said.message);
    core.inner.ending.end(Refusal::new(Class::Precondition, Reason::SecondCluster, message).hint(
        "if this host's member lost its folder: start it on an empty one with --join ADDR and without --bootstrap; if this is \
         to be a new cluster: remove that member from the other one first (`sdm member list` there shows its id and name), or use another port",
    ));
}

/// Proposes the cluster's first entry until it is in the state.
pub(crate) async fn found(core: &Core, identity: &Identity, address: &str) -> Result<(), MemberError> {
    let command = Command::Found(Found {
        cluster_id: identity.cluster_id,
        pool_id: identity.pool_id,
        epoch: identity.epoch,
        member: AddMember {
            name: core.member_name().clone(),
            address: address.to_owned(),
            incarnation: identity.incarnation.to_string(),
            version: VERSION.to_owned(),
            feature_level_max: core.inner.feature_level_max,
        },
        settings: Settings::default(),
    });
    loop {
        match core.propose(command.clone(), Instant::now() + limits::LEADER_WAIT).await {
            Ok(proposed) => match proposed.reply {
                Reply::Refused(refusal) => return Err(MemberError::Refused(refusal)),
                _ => {
                    tracing::info!(cluster = %identity.cluster_id, pool = %identity.pool_id, "the cluster is founded");
                    return Ok(());
                }
            },
            Err(refusal) => {
                tracing::warn!("the cluster is not founded yet, trying on: {refusal}");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
