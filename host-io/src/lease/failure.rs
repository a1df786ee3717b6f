//! The check of a lease's generation, and the messages for lease errors.

use super::Lease;
use super::LeaseDaemon;
use super::LeaseError;
use super::Lockspace;
use super::Membership;
use super::Resource;
use crate::order::Refusal;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;

/// Fails unless this host is in the lockspace with the lease's host id and generation. The cluster watches exactly
/// that generation, so it could fence work that ran under another one too early.
pub async fn check_generation(lease: &Lease, daemon: &dyn LeaseDaemon) -> Result<(), LeaseError> {
    match daemon.membership(lease.lockspace.domain).await? {
        Membership::Joined(view) if (view.host_id, view.generation) == (lease.lockspace.host_id, lease.generation) => {
            Ok(())
        }
        _ => Err(LeaseError::NotJoined),
    }
}

pub fn lease_refusal(lease: &Lease, error: LeaseError) -> Refusal {
    let name = match lease.resource {
        Resource::Domain => format!("the lease of domain {}", lease.lockspace.domain),
        Resource::Volume { volume, .. } => format!("the lease of volume {volume}"),
    };
    let refusal = lockspace_refusal(&lease.lockspace, error);
    Refusal { message: format!("cannot hold {name}: {}", refusal.message), ..refusal }
}

pub fn lockspace_refusal(lockspace: &Lockspace, error: LeaseError) -> Refusal {
    let own = lockspace.host_id;
    let (code, message, hint) = match error {
        LeaseError::Daemon { message, hint } => (Reason::SanlockUnavailable, message, hint),
        LeaseError::Storage { message, hint } => (Reason::LockspaceUnusable, message, hint),
        LeaseError::HostIdInUse => (
            Reason::HostIdInUse,
            format!("another live host uses host id {own} in the lockspace"),
            format!(
                "find its name with `sanlock direct dump {}`, and stop its use of the domain",
                dumped_area(lockspace)
            ),
        ),
        LeaseError::Held { host_id } => (
            Reason::LeaseHeld,
            match host_id {
                Some(id) if id == own => format!("another process of host id {id} holds it"),
                Some(id) => format!("host id {id} is alive and holds it"),
                None => "another host holds it".to_owned(),
            },
            "wait for the holder, or stop it; `sanlock client status` on its host shows the process".to_owned(),
        ),
        LeaseError::NotJoined => (
            Reason::LockspaceUnusable,
            format!("sanlock dropped host id {own} from the lockspace"),
            "check that host's access to the storage; the worker rejoins by itself".to_owned(),
        ),
    };
    Refusal { code, message, hint, missing_bytes: None, owners: Vec::new() }
}

/// The lockspace as an argument of `sanlock direct dump`, which splits it at colons. The paths of LUNs often have some.
fn dumped_area(lockspace: &Lockspace) -> String {
    let file = lockspace.file().display().to_string();
    match lockspace.offset {
        Some(offset) => shell_word(&format!("{}:{offset}:{}", file.replace(':', "\\:"), 1 << 20)),
        None => file,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_for_a_lun_has_the_offset_and_escapes_colons() {
        let path = "/dev/disk/by-path/ip-10.0.0.1:3260-lun-0".into();
        let lockspace = Lockspace { domain: Default::default(), path, host_id: 1, offset: Some(3 << 20) };
        let hint = lockspace_refusal(&lockspace, LeaseError::HostIdInUse).hint;
        assert!(hint.contains(r"dump '/dev/disk/by-path/ip-10.0.0.1\:3260-lun-0:3145728:1048576'`"), "{hint}");
    }
}
