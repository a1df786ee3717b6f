//! The messages and services generated from the `.proto` files.
//!
//! - `json`: completes the JSON form of the messages that the CLI prints.
//! - `unary`: the code that all unary calls of the generated clients share.

mod json;
pub mod unary;

/// The public package.
#[allow(clippy::all, reason = "generated code")]
pub mod v1 {
    tonic::include_proto!("sdm.v1");
}

/// The protocol between members and workers. It is not a public API.
#[allow(clippy::all, reason = "generated code")]
pub mod internal {
    pub mod v1 {
        tonic::include_proto!("sdm.internal.v1");
    }
}

/// Descriptors of both packages, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sdm_descriptor.bin"));

/// Like [`DESCRIPTORS`] with only the services, so that a starting process decodes little.
pub const SERVICE_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sdm_services.bin"));
