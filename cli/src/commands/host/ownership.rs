//! Gives the service its directories, which belong to root if `sdm init` or `sdm join` ran before the package was installed.

use super::steps::Steps;
use super::system::Service;
use crate::commands::server::layout::give;
use crate::configuration::Configuration;
use crate::configuration::places;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const READ: u32 = 0o004;
const WRITE: u32 = 0o002;

/// The key of each directory, and the permission that the service needs there.
const DIRECTORIES: [(&str, u32); 4] =
    [("member.tls_dir", READ), ("worker.tls_dir", READ), ("member.data_dir", WRITE), ("worker.data_dir", WRITE)];

pub fn prepare(steps: &mut Steps, worker: &Service, configuration: &Configuration) {
    let Some(owner) = places::service_ids() else { return };
    if worker.user() != places::SERVICE_USER {
        return;
    }
    for (key, permission) in DIRECTORIES {
        let Some(directory) = configuration.get(key).map(|value| value.text()) else { continue };
        let path = Path::new(&directory);
        if is_only_for_root(path, permission) {
            let requirement = format!("{directory} belongs to the user {}", places::SERVICE_USER);
            steps.ensure("owner", &requirement, || !is_only_for_root(path, permission), || give(path, owner));
        }
    }
}

/// Any other owner or group is the operator's choice.
fn is_only_for_root(directory: &Path, permission: u32) -> bool {
    let Ok(metadata) = directory.metadata() else { return false };
    metadata.uid() == 0 && metadata.gid() == 0 && metadata.mode() & permission == 0
}
