//! The text forms of a domain's storage: its last probe, each host's mount, and the warnings.

use crate::output::age_text;
use crate::views::list::unless_empty;
use sdm_proto::wire::v1;

fn type_text(mount: &v1::Mount) -> String {
    match mount.nfs_version.as_str() {
        "" => mount.file_system.clone(),
        version => format!("NFS {version} {}", mount.remote_path),
    }
}

/// `None` unless the probe is that of a block domain, which has no file system.
fn luns_text(mount: &v1::Mount) -> Option<String> {
    let kind = match mount.file_system.as_str() {
        "block" => "block devices",
        "block-file" => "plain files as LUNs",
        _ => return None,
    };
    let sectors = mount.options.iter().find_map(|option| option.strip_prefix("sector="));
    let sectors = sectors.map(|bytes| format!(", sectors of {bytes} bytes")).unwrap_or_default();
    Some(format!("{kind}{sectors}{}", if mount.read_only { ", read-only" } else { "" }))
}

fn features_text(probe: &v1::StorageProbe) -> String {
    let answer = |found: Option<bool>| found.map_or("unknown", |found| if found { "yes" } else { "no" });
    let locks = match (probe.locks, probe.mount.as_ref().and_then(|mount| mount.shares_locks)) {
        (Some(true), Some(true)) => "all hosts",
        (Some(true), Some(false)) => "this host only",
        (Some(true), None) => "this host (others unknown)",
        (locks, _) => answer(locks),
    };
    let [links, holes, fallocate, reflink] =
        [probe.hard_links, probe.hole_map, probe.fallocate, probe.reflink].map(answer);
    format!("hard links: {links}, locks: {locks}, hole map: {holes}, fallocate: {fallocate}, reflink: {reflink}")
}

/// Labels and values, in display order.
pub fn storage_fields(storage: &v1::DomainStorage, domain: &str) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    match &storage.probe {
        Some(probe) => {
            let mount = probe.mount.clone().unwrap_or_default();
            let luns = luns_text(&mount);
            let has_file_system = luns.is_none();
            let kind = luns.unwrap_or_else(|| type_text(&mount));
            let age = age_text(probe.age_ms);
            fields.push(("storage", format!("{kind}   (probed {age} ago by {})", probe.worker)));
            if has_file_system {
                fields.push(("features", features_text(probe)));
            }
            fields.extend(unless_empty("not tested", &probe.incomplete));
        }
        None => fields.push(("storage", format!("unknown   (to probe it: sdm domain check {domain})"))),
    }
    for host in &storage.hosts {
        let text = |mount: &v1::Mount| format!("{} ({})", type_text(mount), mount.options.join(","));
        let mount = host.mount.as_ref().map_or_else(|| "unknown".to_owned(), text);
        fields.push(("mount", format!("{}: {mount}", host.worker)));
    }
    fields.extend(storage_warnings(storage));
    fields
}

pub fn storage_warnings(storage: &v1::DomainStorage) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    for v1::HealthCheck { code, message, hint, .. } in &storage.warnings {
        fields.extend([("warning", format!("{message} [{code}]")), ("", format!("-> {hint}"))]);
    }
    fields
}
