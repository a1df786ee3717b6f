//! Lists what stays in a domain although its disks have moved.

use super::report::Left;
use crate::commands::common::list_all;
use crate::commands::gc::garbage_of;
use crate::context::Context;
use crate::output::Failure;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;

/// A replica follows its disks, and has none before its first sync.
pub(super) async fn empty_replicas(context: &Context, domain: &v1::Domain) -> Result<Vec<Left>, Failure> {
    let replicas = list_all(context, async |link, page| {
        services::replicas(link).list_replicas(v1::ListReplicasRequest { page }).await
    });
    let mut left = Vec::new();
    for replica in replicas.await?.items {
        if replica.domain == domain.name && replica.disks.iter().all(|disk| disk.disk_id.is_empty()) {
            let name = &replica.name;
            let hint =
                format!("sdm replica sync {name}; or create it in the other domain after: sdm replica delete {name}");
            left.push(Left::new("replica", name, "has no point that could move", &hint));
        }
    }
    Ok(left)
}

/// The placements on the LUNs that are neither in the catalog nor garbage.
pub(super) fn undecided(domain: &v1::Domain) -> impl Iterator<Item = Left> {
    let warnings = domain.block.iter().flat_map(|block| &block.warnings);
    let undecided = warnings.filter(|warning| warning.code == Reason::NotReconciled);
    undecided.map(|warning| Left::new("domain", &domain.name, &warning.message, &warning.hint))
}

/// A dry run leaves out the garbage that the command would delete.
pub(super) async fn garbage(context: &Context, domain: &v1::Domain, is_dry_run: bool) -> Result<Vec<Left>, Failure> {
    let request = v1::ListGarbageRequest { domain: domain.id.clone(), ..Default::default() };
    let mut left = Vec::new();
    for item in garbage_of(context, &request).await?.items {
        let id = &item.id;
        let (message, hint) = match item.state.as_str() {
            "trash" => (
                format!("disk {} is in the trash", item.disk),
                format!("to move it: sdm gc trash restore {id}; to delete it: sdm gc trash purge {id}"),
            ),
            "held" => ("is on hold".to_owned(), format!("sdm gc show {id}; to delete it: sdm gc unhold {id}")),
            _ if is_dry_run => continue,
            state => (format!("is not deleted yet ({state})"), format!("sdm gc show {id}")),
        };
        left.push(Left::new("garbage", id, &message, &hint));
    }
    Ok(left)
}
