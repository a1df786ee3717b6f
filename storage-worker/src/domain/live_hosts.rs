//! Watches a lockspace for hosts that still use it.
//!
//! A host that crashed leaves a record that looks like that of a live one. Only a live host renews its record, so
//! the caller has to wait for a change.

use std::time::Duration;

use sdm_host_io::driver::StorageError;
use sdm_host_io::lease::format::DEFAULT_IO_TIMEOUT_S;
use sdm_host_io::lease::format::Geometry;
use sdm_host_io::lease::format::HostRecord;
use sdm_host_io::lease::format::hosts;

/// How long a lockspace is usually watched, in I/O timeouts. A host renews every two, and one write may take another.
pub(super) const TIMEOUTS_WATCHED: u64 = 3;

/// A member waits 120 s for an inspection. This covers eight default timeouts.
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
    let io_timeout_s = match &before {
        Some(hosts) => hosts.iter().map(|host| host.io_timeout_s.max(1)).max().unwrap_or(0),
        None => DEFAULT_IO_TIMEOUT_S,
    };
    let watch_s = (u64::from(io_timeout_s) * factor).min(WATCH_MAX_S);
    for _ in 0..watch_s {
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
