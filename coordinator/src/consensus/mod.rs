//! [`Core`](core::Core), the handle through which services and background tasks use the Raft cluster, and its parts.
//!
//! - `core`: the handle.
//! - `propose`, `forward`, `read`, `keepalive`: writes, linearizable reads and session leases.
//! - `leadership`, `leader_routing`, `coalesce`: track the leader, send requests to it, and batch them.
//! - `staleness`: the label of an answer that no leader has confirmed.
//! - `peers`, `reachability`: connections to other members, and pings.
//! - `health`: which members count towards the quorum, and why there is none.
//! - `stopwatch`, `display_clock`: the cluster clock, for log entries and for display.
//! - `divergence`, `identity_check`, `follower_acks`, `second_cluster`: detect a member that must stop.
//! - `observations`: problems that only this member sees, for `sdm status`.
//! - `proposal_metrics`: counts and times proposals.
//! - `stop_reason`: records why it must stop.

pub(crate) mod coalesce;
pub mod core;
pub(crate) mod display_clock;
pub(crate) mod divergence;
pub(crate) mod follower_acks;
pub(crate) mod forward;
pub(crate) mod health;
pub(crate) mod identity_check;
pub(crate) mod keepalive;
pub(crate) mod leader_routing;
pub(crate) mod leadership;
pub(crate) mod observations;
pub(crate) mod peers;
pub(crate) mod proposal_metrics;
pub(crate) mod propose;
pub(crate) mod reachability;
pub(crate) mod read;
pub(crate) mod second_cluster;
pub(crate) mod staleness;
pub(crate) mod stop_reason;
pub(crate) mod stopwatch;

pub(crate) use follower_acks::Acknowledgements;
