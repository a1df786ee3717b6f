//! A validated assignment: the order for an I/O process, and the stream that the supervisor connects to it.

use crate::lease::Lease;
use crate::order::BuildChain;
use crate::order::BuildPlacement;
use crate::order::Order;
use crate::order::ResumePoint;
use crate::order::Source;
use std::collections::BTreeSet;
use std::path::PathBuf;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Task {
    pub(crate) token: String,
    pub(crate) attempt: u32,
    /// Bytes of all volumes, as far as the cluster knows.
    pub(crate) total_bytes: u64,
    pub(crate) order: Order,
    /// Held while the order runs.
    pub(crate) lease: Option<Lease>,
    pub(crate) stream: Option<Stream>,
    /// The principal that may upload or download, besides admins. Empty if there is none.
    pub(crate) owner: String,
    /// The checkpoint of an earlier attempt on this host.
    pub(crate) resume: Option<ResumePoint>,
    /// Whether the cluster passes this attempt's checkpoints on to the next one.
    pub(crate) keeps_checkpoints: bool,
}

/// The peer that an order exchanges volume data with.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Stream {
    /// This worker reads from another worker.
    Pull(PullSource),
    /// A client sends an image.
    Upload { ticket: Vec<u8> },
    /// A client reads an image.
    Download { ticket: Vec<u8> },
    /// Another worker reads from this worker.
    Serve { ticket: Vec<u8>, volumes: Vec<String> },
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PullSource {
    pub(crate) address: String,
    pub(crate) ticket: Vec<u8>,
    pub(crate) volumes: Vec<String>,
}

impl Task {
    /// Every path that the order touches.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        if let Order::Live(order) = &self.order {
            return order.domains().map(|domain| domain.path.clone()).collect::<BTreeSet<_>>().into_iter().collect();
        }
        let source = match &self.order {
            Order::BuildPlacement(BuildPlacement { source: Source::Local(source), .. }) => Some(&source.domain),
            Order::BuildChain(BuildChain { source: Some(source), .. }) => Some(&source.at.domain),
            _ => None,
        };
        let mut paths: Vec<_> =
            std::iter::once(self.order.domain()).chain(source).map(|domain| domain.path.clone()).collect();
        let leased = self.lease.as_ref().map(|lease| lease.lockspace.path.clone());
        paths.extend(leased.filter(|path| !paths.contains(path)));
        paths
    }

    /// Whether the order runs in its domain's process. A lease holder cannot, because sanlock may kill it.
    pub(crate) fn shares_process(&self) -> bool {
        self.order.is_short() && self.lease.is_none()
    }

    /// Whether the same attempt may restart after its process was reaped: it only reads, or its sender starts over.
    pub(crate) fn may_restart(&self) -> bool {
        matches!(self.stream, Some(Stream::Upload { .. } | Stream::Download { .. } | Stream::Serve { .. }))
    }
}
