//! Watches a lockspace for hosts that still use it.
//!
//! A host that crashed leaves a record that looks like that of a live one. Only a change tells them apart, so such a
//! record costs a wait.

use std::time::Duration;

use crate::driver::StorageError;
use crate::lease::format::DEFAULT_IO_TIMEOUT_S;
use crate::lease::format::Geometry;
use crate::lease::format::HostRecord;
use crate::lease::format::hosts;

/// How long a lockspace is usually watched, in I/O timeouts. A host renews every two, and one write may take another.
pub(super) const TIMEOUTS_WATCHED: u64 = 3;

/// A member waits 120 s for a survey. This covers eight default timeouts.
const WATCH_MAX_S: u64 = 100;

/// Hosts that a refusal names.
const HOSTS_NAMED_MAX: usize = 4;

/// Describes the hosts that renew their leases within `factor` I/O timeouts, if any do. `read` returns the lockspace.
pub(super) async fn find_live_hosts(
    geometry: Geometry,
    factor: u64,
    read: impl Fn() -> Result<Vec<u8>, StorageError>,
) -> Result<Option<String>, StorageError> {
    let joined = |bytes: &[u8]| {
        let hosts = hosts(geometry, bytes).ok()?;
        Some(hosts.into_iter().filter(|host| host.timestamp > 0).collect::<Vec<HostRecord>>())
    };
    let first = read()?;
    let before = joined(&first);
    let timeouts = before.as_ref().map(|hosts| hosts.iter().map(|host| host.io_timeout_s.max(1)).max().unwrap_or(0));
    for _ in 0..(u64::from(timeouts.unwrap_or(DEFAULT_IO_TIMEOUT_S)) * factor).min(WATCH_MAX_S) {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let bytes = read()?;
        match (&before, joined(&bytes)) {
            (_, Some(now)) if now.is_empty() => break,
            (Some(before), Some(now)) => {
                let live = now.iter().filter(|host| !before.contains(host)).take(HOSTS_NAMED_MAX);
                let live: Vec<_> =
                    live.map(|host| format!("{} ({})", host.host_id, host.name.escape_debug())).collect();
                if !live.is_empty() {
                    return Ok(Some(format!(
                        "these host ids renew their leases in its lockspace: {}",
                        live.join(", ")
                    )));
                }
            }
            _ if bytes != first => return Ok(Some("a host writes to its lockspace".to_owned())),
            _ => {}
        }
    }
    Ok(None)
}
