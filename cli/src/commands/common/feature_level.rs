//! Checks the cluster's feature level before a command sends a request that needs a newer one.

use crate::commands::status::status_of;
use crate::context::Context;
use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Refuses a request below the feature level that it needs, because an older member would ignore its new fields.
pub async fn require_level(context: &Context, what: &str, needed: u32) -> Result<(), Failure> {
    let level = status_of(context).await?.feature_level;
    if level >= needed {
        return Ok(());
    }
    let message = format!("{what} need feature level {needed}, but the cluster is at level {level}");
    let refusal = Refusal::new(Class::Unsupported, Reason::FeatureLevel, message);
    let hint = "upgrade all members (sdm status), or remove a dead one; until then, use the program of their release";
    Err(refusal.hint(hint).into())
}
