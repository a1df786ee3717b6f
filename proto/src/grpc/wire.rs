//! The messages and services generated from the `.proto` files.

#![allow(missing_docs, reason = "generated from the documented .proto files")]
#![allow(clippy::all, reason = "generated code")]

/// The public package.
pub mod v1 {
    tonic::include_proto!("sdm.v1");
}

/// The protocol between members and workers. It is not a public API.
pub mod internal {
    pub mod v1 {
        tonic::include_proto!("sdm.internal.v1");
    }
}

/// Descriptors of both packages, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/sdm_descriptor.bin"));
