//! What members and workers share as servers. A client compiles none of it.
//!
//! A module imports only the modules that are listed before it.
//!
//! - `metrics`: Prometheus metrics.
//! - `grpc`: the builder of gRPC servers.
//! - `reflection`: the services of members and of workers, for health checks and server reflection.
//! - `http`: the HTTP listener, for metrics, health probes and the status page.

#![forbid(unsafe_code)]

pub mod grpc;
pub mod http;
pub mod metrics;
pub mod reflection;
