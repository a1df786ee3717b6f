//! The connection to one member or worker.

use crate::Error;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::ExpectedCluster;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stale::StaleReads;
use std::io;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// A gRPC channel that sends the cluster's credentials. Pass it to a constructor in [`services`](crate::services).
pub type Link = InterceptedService<Channel, CallCredentials>;

pub(crate) fn link(
    channel: io::Result<Channel>,
    secret: &ClusterSecret,
    pinned: &ExpectedCluster,
    stale: &StaleReads,
    address: &str,
) -> Result<Link, Error> {
    let channel = channel.map_err(|error| {
        Refusal::new(Class::Invalid, Reason::BadAddress, format!("{address}: {error}")).hint("use the form HOST:PORT")
    })?;
    let credentials = CallCredentials::public(secret.clone()).expect_cluster(pinned.clone());
    Ok(InterceptedService::new(channel, credentials.with_stale_reads(stale.clone())))
}
