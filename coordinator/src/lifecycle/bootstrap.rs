//! Creates a cluster with one member and writes its founding entry. Each step is idempotent, so the next start finishes
//! an interrupted bootstrap.

use crate::config::VERSION;
use crate::consensus::core::Core;
use crate::error::MemberError;
use openraft::errors::InitializeError;
use openraft::errors::RaftError;
use sdm_proto::limits;
use sdm_proto::names::Name;
use sdm_raft_store::Identity;
use sdm_raft_store::MemberNode;
use sdm_raft_store::Raft;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::settings::Settings;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// Id of the member that founds a cluster, in Raft and in the state.
const FIRST_MEMBER: u64 = 1;

/// The first epoch; a restore raises it.
const FIRST_EPOCH: u64 = 1;

const RETRY: Duration = Duration::from_millis(500);

/// Creates the identity of a cluster's first member.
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

pub(crate) fn random_uuid() -> Uuid {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid()
}

/// Initializes the Raft membership with only this member, unless a membership exists.
pub(crate) async fn initialize(raft: &Raft, identity: &Identity, address: &str) -> Result<(), MemberError> {
    let node = MemberNode { name: identity.name.clone(), address: address.to_owned() };
    match raft.initialize(BTreeMap::from([(identity.node_id, node)])).await {
        // An earlier start already initialized Raft.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(MemberError::Raft(error.to_string())),
    }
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
    propose_until_applied(core, command).await?;
    tracing::info!(cluster = %identity.cluster_id, pool = %identity.pool_id, "bootstrapped the cluster");
    Ok(())
}

/// Records certificates and join tokens that were created before the cluster.
pub(crate) async fn record_certificates(core: &Core, changes: &[CertificateChange]) -> Result<(), MemberError> {
    for change in changes {
        propose_until_applied(core, Command::Certificates(change.clone())).await?;
    }
    Ok(())
}

async fn propose_until_applied(core: &Core, command: Command) -> Result<(), MemberError> {
    loop {
        match core.propose(command.clone(), Instant::now() + limits::LEADER_WAIT).await.map(|proposed| proposed.reply) {
            Ok(Reply::Refused(refusal)) => return Err(MemberError::Refused(refusal)),
            Ok(_) => return Ok(()),
            Err(refusal) => {
                tracing::warn!("failed to bootstrap the cluster, retrying: {refusal}");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
