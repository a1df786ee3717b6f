//! The gc modules.

pub(crate) mod admin;
pub(crate) mod api;
pub(crate) mod audit;
pub(crate) mod audit_findings;
pub(crate) mod status;
