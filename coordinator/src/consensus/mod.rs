//! The consensus modules.

pub(crate) mod coalesce;
pub mod core;
pub(crate) mod display_clock;
pub(crate) mod divergence;
pub(crate) mod follower_acks;
pub(crate) mod forward;
pub(crate) mod identity_check;
pub(crate) mod keepalive;
pub(crate) mod leader_routing;
pub(crate) mod leadership;
pub(crate) mod peers;
pub(crate) mod propose;
pub(crate) mod reachability;
pub(crate) mod read;
pub(crate) mod stop_reason;
pub(crate) mod stopwatch;

pub(crate) use follower_acks::Acknowledgements;
