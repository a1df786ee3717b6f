//! `GcService`: garbage, trash and audits.
//!
//! - `api`: the gRPC handlers; listing garbage and starting a collection.
//! - `admin`: restore, purge, hold and collection plans.
//! - `status`: totals by kind, state and domain.
//! - `audit`: lists a domain's storage to find orphans.
//! - `audit_findings`: compares those listings with the catalog.
//! - `audit_schedule`: audits each domain once per interval.

pub(crate) mod admin;
mod api;
pub(crate) mod audit;
pub(crate) mod audit_findings;
pub(crate) mod audit_schedule;
pub(crate) mod status;

pub(crate) use admin::*;
pub(crate) use api::*;
