//! One attempt that a worker must run.

use super::CatalogVolume;
use super::Lease;
use super::Order;
use crate::ids::TxnId;
use crate::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

/// The skipped fields travel beside the encoded ones, so that a worker can answer and stop an attempt that it cannot
/// decode, and so that a new speed limit needs no new order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    #[serde(skip)]
    pub token: Token,
    /// The worker must stop the attempt and report that.
    #[serde(skip)]
    pub stop: bool,
    /// It can change while the attempt runs.
    #[serde(skip)]
    #[serde(rename = "pace")]
    pub speed_limit: SpeedLimit,
    pub txn: TxnId,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    pub order: Order,
    pub stream: Option<Stream>,
    /// Held while the order runs.
    pub lease: Option<Lease>,
    /// The principal that may upload or download, besides admins. Empty if there is none.
    pub owner: String,
    /// The encoded [`super::ResumePoint`] of an earlier attempt on this host; empty if this one starts from the
    /// beginning.
    pub resume_point: Vec<u8>,
    /// Whether the cluster passes this attempt's checkpoints on to the next one.
    pub keeps_checkpoints: bool,
    /// Set if the order's domain is a block domain. It shows whether a longer map meets a request for extents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extent_bytes: Option<u64>,
}

/// How fast an order may run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpeedLimit {
    pub paused: bool,
    /// The limit for reads and, separately, for writes. 0 means none.
    pub bytes_per_second: u64,
}

/// The peer that an order exchanges volume data with. A ticket is the secret of the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stream {
    /// This worker reads from another worker.
    Pull(PullSource),
    /// A client sends an image.
    Upload { ticket: Vec<u8> },
    /// A client reads an image.
    Download { ticket: Vec<u8> },
    /// Another worker reads from this worker.
    Serve { ticket: Vec<u8> },
}

/// A placement that another worker serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullSource {
    pub address: String,
    pub ticket: Vec<u8>,
    pub placement: Uuid,
    /// What the worker sends, base first.
    pub volumes: Vec<CatalogVolume>,
    /// As [`super::SourceChain::foreign`].
    pub foreign: Vec<Uuid>,
}

impl Assignment {
    /// Whether both have the same encoding.
    pub fn has_same_work(&self, other: &Self) -> bool {
        let Self {
            token: _,
            stop: _,
            speed_limit: _,
            txn,
            attempt,
            order,
            stream,
            lease,
            owner,
            resume_point,
            keeps_checkpoints,
            extent_bytes,
        } = self;
        *txn == other.txn
            && *attempt == other.attempt
            && *order == other.order
            && *stream == other.stream
            && *lease == other.lease
            && *owner == other.owner
            && *resume_point == other.resume_point
            && *keeps_checkpoints == other.keeps_checkpoints
            && *extent_bytes == other.extent_bytes
    }

    /// Every path that the attempt touches.
    pub fn paths(&self) -> Vec<PathBuf> {
        let mut paths: Vec<&Path> = self.order.domains().into_iter().map(|domain| domain.path()).collect();
        if let Some(lease) = &self.lease {
            paths.push(lease.lockspace.path.as_path());
        }
        match &self.order {
            Order::CreateBlockDomain(order) => paths.extend(order.options.devices.iter().map(Path::new)),
            Order::ExtendDomain(order) => paths.extend(order.devices.iter().map(Path::new)),
            Order::ReduceDomain(order) => paths.push(Path::new(&order.path)),
            Order::AcceptLuns(order) => paths.extend(order.found.luns.iter().map(|lun| Path::new(&lun.path))),
            Order::AttachLuns(order) => paths.extend(order.layout.luns.iter().map(|lun| Path::new(&lun.path))),
            _ => {}
        }
        let distinct: BTreeSet<&Path> = paths.into_iter().collect();
        distinct.into_iter().map(PathBuf::from).collect()
    }

    /// Whether the order runs in its domain's process. A lease holder cannot, because sanlock may kill it.
    pub fn shares_process(&self) -> bool {
        self.order.is_short() && self.lease.is_none()
    }

    /// Whether the same attempt may restart after its process was reaped: it only reads, or its sender starts over.
    pub fn may_restart(&self) -> bool {
        matches!(self.stream, Some(Stream::Upload { .. } | Stream::Download { .. } | Stream::Serve { .. }))
            || self.is_release()
    }

    /// Whether it only releases another attempt's extents. It is then not an attempt of a step or a job.
    pub fn is_release(&self) -> bool {
        matches!(self.order, Order::ReleaseExtents(_))
    }
}
