//! Table and JSON forms of a domain's storage: its last probe, each host's mount, and the warnings.

use super::status::CheckView;
use crate::output::age_text;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct StorageView {
    /// Null if the storage has not been probed.
    probe: Option<ProbeView>,
    hosts: Vec<HostView>,
    warnings: Vec<CheckView>,
}

/// A feature that could not be tested is null.
#[derive(Serialize)]
struct ProbeView {
    worker: String,
    age_ms: u64,
    mount: MountView,
    hard_links: Option<bool>,
    locks: Option<bool>,
    hole_map: Option<bool>,
    fallocate: Option<bool>,
    reflink: Option<bool>,
    /// The error that prevented a test.
    incomplete: Option<String>,
}

#[derive(Serialize)]
struct HostView {
    worker: String,
    /// Null if the worker or the cluster is too old to report it.
    mount: Option<MountView>,
}

#[derive(Serialize)]
struct MountView {
    file_system: String,
    nfs_version: Option<String>,
    remote_path: Option<String>,
    options: Vec<String>,
    read_only: bool,
    /// Whether other hosts see this host's locks; null if unknown.
    shares_locks: Option<bool>,
}

fn present(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

impl From<v1::Mount> for MountView {
    fn from(mount: v1::Mount) -> Self {
        let v1::Mount { file_system, nfs_version, remote_path, options, read_only, shares_locks } = mount;
        let (nfs_version, remote_path) = (present(nfs_version), present(remote_path));
        Self { file_system, nfs_version, remote_path, options, read_only, shares_locks }
    }
}

impl From<v1::DomainStorage> for StorageView {
    fn from(storage: v1::DomainStorage) -> Self {
        let probe = storage.probe.map(|probe| ProbeView {
            worker: probe.worker,
            age_ms: probe.age_ms,
            mount: probe.mount.unwrap_or_default().into(),
            hard_links: probe.hard_links,
            locks: probe.locks,
            hole_map: probe.hole_map,
            fallocate: probe.fallocate,
            reflink: probe.reflink,
            incomplete: present(probe.incomplete),
        });
        let host = |host: v1::HostMount| HostView { worker: host.worker, mount: host.mount.map(Into::into) };
        Self {
            probe,
            hosts: storage.hosts.into_iter().map(host).collect(),
            warnings: storage.warnings.into_iter().map(Into::into).collect(),
        }
    }
}

impl MountView {
    fn type_text(&self) -> String {
        match &self.nfs_version {
            Some(version) => format!("NFS {version} {}", self.remote_path.as_deref().unwrap_or_default()),
            None => self.file_system.clone(),
        }
    }
}

impl ProbeView {
    fn features_text(&self) -> String {
        let word = |found: Option<bool>| found.map_or("unknown", |found| if found { "yes" } else { "no" });
        let locks = match (self.locks, self.mount.shares_locks) {
            (Some(true), Some(true)) => "all hosts",
            (Some(true), Some(false)) => "this host only",
            (Some(true), None) => "this host (others unknown)",
            (locks, _) => word(locks),
        };
        let [links, holes, fallocate, reflink] =
            [self.hard_links, self.hole_map, self.fallocate, self.reflink].map(word);
        format!("hard links: {links}, locks: {locks}, hole map: {holes}, fallocate: {fallocate}, reflink: {reflink}")
    }
}

impl StorageView {
    /// Labels and values, in display order.
    pub fn fields(&self, domain: &str) -> Vec<(&'static str, String)> {
        let mut fields = Vec::new();
        match &self.probe {
            Some(probe) => {
                let (mount, age) = (probe.mount.type_text(), age_text(probe.age_ms));
                fields.push(("storage", format!("{mount}   (probed {age} ago by {})", probe.worker)));
                fields.push(("features", probe.features_text()));
                fields.extend(probe.incomplete.clone().map(|error| ("not tested", error)));
            }
            None => fields.push(("storage", format!("unknown   (to probe it: sdm domain check {domain})"))),
        }
        for host in &self.hosts {
            let text = |mount: &MountView| format!("{} ({})", mount.type_text(), mount.options.join(","));
            let mount = host.mount.as_ref().map_or_else(|| "unknown".to_owned(), text);
            fields.push(("mount", format!("{}: {mount}", host.worker)));
        }
        for CheckView { code, message, hint, .. } in &self.warnings {
            fields.extend([("warning", format!("{message} [{code}]")), ("", format!("-> {hint}"))]);
        }
        fields
    }
}
