//! The contract of sdm: what members, workers, commands and tests agree on. Plain values (ids,
//! names, tokens, limits, refusals) always; the generated protobuf packages and what every
//! connection needs (credentials, transport, clock) with the feature `grpc`.
//!
//! It decides nothing: rules of the cluster live in the state crate.

#![forbid(unsafe_code)]

#[cfg(feature = "grpc")]
pub mod auth;
pub mod failpoint;
pub mod ids;
pub mod limits;
pub mod names;
#[cfg(feature = "grpc")]
pub mod net;
pub mod reason;
pub mod refusal;
pub mod request_id;
#[cfg(feature = "grpc")]
pub mod runtime;
pub mod text;
pub mod token;

#[cfg(feature = "grpc")]
pub mod status;
#[cfg(feature = "grpc")]
pub mod wire;
