//! The server modules.

pub(crate) mod health;
pub(crate) mod peer_auth;
pub(crate) mod readiness;
pub(crate) mod routes;

pub(crate) use routes::all;
pub(crate) use routes::standard;
