//! The text forms of sanlock's lockspaces, hosts and leases.

use sdm_proto::wire::v1;

type Field = (&'static str, String);

pub(in crate::views) fn lockspace_fields(lockspace: &v1::Lockspace) -> Vec<Field> {
    let v1::Lockspace { path, offset, description, .. } = lockspace;
    let place = if *offset == 0 { path.clone() } else { format!("{path} at offset {offset}") };
    let mut fields = vec![("sanlock", format!("on   {description}")), ("lockspace", place)];
    fields.extend(lockspace.hosts.iter().map(|host| ("host", format!("{}   {}", host.worker, host_text(host)))));
    fields
}

fn host_text(host: &v1::LockspaceHost) -> String {
    match host.error.as_ref().filter(|error| !error.hint.is_empty()) {
        Some(error) => format!("{}  -> {}", host.description, error.hint),
        None => host.description.clone(),
    }
}

/// The second line is the lockspace as `sanlock client status` prints it.
pub(in crate::views) fn host_fields(host: &v1::LockspaceHost) -> [Field; 2] {
    let v1::LockspaceHost { lockspace, host_id, path, offset, .. } = host;
    [
        ("lockspace", format!("{}   {}", host.domain, host_text(host))),
        ("", format!("{lockspace}:{host_id}:{path}:{offset}")),
    ]
}

/// The second line is the resource as `sanlock client status` prints it.
pub(in crate::views) fn lease_fields(lease: &v1::StorageLease) -> [Field; 2] {
    let lock = if lease.lock_id.is_empty() { String::new() } else { format!(", under lock {}", lease.lock_id) };
    [("lease", format!("in {}{lock}: {}", lease.domain, lease.description)), ("", lease.sanlock_name())]
}
