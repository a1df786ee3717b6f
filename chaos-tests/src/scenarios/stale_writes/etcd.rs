//! A minimal client for etcd's lock service, with the few messages that it needs declared by hand.

use std::time::Duration;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// `etcdserverpb.LeaseGrantRequest`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl_s: i64,
}

/// The used fields of `etcdserverpb.LeaseGrantResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LeaseGranted {
    #[prost(int64, tag = "2")]
    id: i64,
    #[prost(int64, tag = "3")]
    ttl_s: i64,
}

/// `etcdserverpb.LeaseRevokeRequest`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LeaseRevokeRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

/// `v3lockpb.LockRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(int64, tag = "2")]
    lease: i64,
}

/// A response whose fields are ignored.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Nothing {}

#[derive(Clone, Debug)]
pub struct Etcd(Grpc<Channel>);

impl Etcd {
    pub fn new(address: &str) -> anyhow::Result<Self> {
        let address = address.strip_prefix("http://").unwrap_or(address);
        Ok(Self(Grpc::new(Endpoint::from_shared(format!("http://{address}"))?.connect_lazy())))
    }

    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.0.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        let path = PathAndQuery::from_static(path);
        self.0.unary(tonic::Request::new(request), path, codec).await.map(tonic::Response::into_inner)
    }

    /// Grants a lease and waits for the lock under it. Returns the lease's id and duration.
    pub async fn lock(&mut self, name: &str, ttl: Duration) -> Result<(i64, Duration), Status> {
        let ttl_s = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let LeaseGranted { id, ttl_s } =
            self.call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl_s }).await?;
        let request = LockRequest { name: name.as_bytes().to_vec(), lease: id };
        let Nothing {} = self.call("/v3lockpb.Lock/Lock", request).await?;
        Ok((id, Duration::from_secs(u64::try_from(ttl_s).unwrap_or_default())))
    }

    /// Revokes the lease, which releases the lock.
    pub async fn revoke(&mut self, id: i64) {
        let gone: Result<Nothing, Status> =
            self.call("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id }).await;
        if let Err(status) = gone {
            tracing::debug!(%status, "the lease had already expired");
        }
    }
}
