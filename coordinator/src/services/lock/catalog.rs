//! Resolves the disk and domain names in a lock set to ids. A set with only user-defined names needs no read.

use super::request;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::resolve;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;

/// Prefixes of the resources that belong to the catalog.
const PREFIXES: [&str; 3] = ["disk/", "domain/", "name/"];

/// Resolves the requested lock set. Returns an empty set for a retried request: its reply is recorded, and its
/// resources may have been renamed since.
pub(super) async fn lock_set(
    core: &Core,
    session: SessionRef,
    sequence: u64,
    resources: &[v1::LockedResource],
) -> Result<Vec<(Resource, Mode)>, Refusal> {
    let of_catalog = |wanted: &v1::LockedResource| PREFIXES.iter().any(|prefix| wanted.resource.starts_with(prefix));
    if !resources.iter().any(of_catalog) {
        return request::lock_set(resources);
    }
    request::lock_set_size(resources.len())?;
    let view = Box::pin(Call::begin(core).read()).await?;
    let state = &view.state;
    if state.sessions.get(&session.id).is_some_and(|row| row.last_sequence >= sequence) {
        return Ok(Vec::new());
    }
    let locked = |wanted: &v1::LockedResource| Ok((lockable(state, &wanted.resource)?, request::mode(&wanted.mode)?));
    resources.iter().map(locked).collect()
}

/// Parses a resource that a client may lock. Under `name/`, only disk and domain names can be reserved.
fn lockable(state: &State, text: &str) -> Result<Resource, Refusal> {
    let given = text.strip_prefix("name/").map(|name| name.split_once('/'));
    match given {
        None => resource(state, text),
        Some(Some(("disk" | "domain", name))) if name.parse::<Name>().is_ok() => resource(state, text),
        Some(_) => {
            let shown = resolve::short(text);
            Err(Refusal::new(
                Class::Invalid,
                Reason::BadResource,
                format!("cannot lock {shown:?}: it is not a valid disk or domain name reservation"),
            )
            .hint("name/disk/NAME and name/domain/NAME reserve a name"))
        }
    }
}

/// Parses a resource: a disk or domain by name or id, a name reservation, or a user-defined name.
pub(in crate::services) fn resource(state: &State, text: &str) -> Result<Resource, Refusal> {
    if let Some(disk) = text.strip_prefix("disk/") {
        return Ok(Resource::Disk(resolve::disk(state, disk)?.id));
    }
    if let Some(domain) = text.strip_prefix("domain/") {
        return Ok(Resource::Domain(resolve::domain(state, domain)?.id));
    }
    match text.strip_prefix("name/") {
        Some(name) => Ok(Resource::Name(name.to_owned())),
        None => request::resource(text),
    }
}
