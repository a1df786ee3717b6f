//! Refuses to attach a domain of a kind that sdm cannot use, or one that a host still uses.

use std::time::Duration;

use uuid::Uuid;

use crate::domain::error::Optional;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::EntryPath;
use crate::driver::OpenHow;
use crate::lease::format::DEFAULT_IO_TIMEOUT_S;
use crate::lease::format::HostRecord;
use crate::lease::format::hosts;

use super::survey::survey;
use crate::domain::DomainError;
use crate::domain::file::formats::metadata::value;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::whole_file::read_text;

/// How long the lockspace is watched, in I/O timeouts. A host renews every two, and one write may take another.
const TIMEOUTS_WATCHED: u64 = 3;

/// The same for a domain that still names its pool. After this long without a renewal, a host stops its lease holders.
const TIMEOUTS_WATCHED_IN_POOL: u64 = 8;

/// A member waits 120 s for a survey. This covers the default timeout in both cases.
const WATCH_MAX_S: u64 = 100;

/// Hosts that a refusal names.
const HOSTS_NAMED_MAX: usize = 4;

/// Makes all checks that must pass before an attach changes anything. The domain may still name `from_pool`.
pub(crate) async fn require_attachable<D: DomainDriver>(
    domain: &FileDomain<D>,
    from_pool: Option<Uuid>,
) -> Result<(), DomainError> {
    let mut owner = domain.owner().await?;
    let in_pool = owner.disregard_pool(from_pool);
    owner.refuse_other_pool(domain.root())?;
    require_supported(domain).await?;
    require_no_hosts(domain, in_pool).await?;
    let mut after = Some(String::new());
    while let Some(name) = after {
        after = match survey(domain, &owner, &name, false).await {
            // The attach reads the catalog itself, and reports what is wrong with it.
            Err(DomainError::Corrupt { .. }) => None,
            page => page?.next_after,
        };
    }
    // The checks may have taken minutes, in which oVirt may have attached the domain.
    let mut owner = domain.owner().await?;
    owner.disregard_pool(from_pool);
    owner.refuse_other_pool(domain.root())
}

/// Accepts data domains of version 4 and 5 on a file system, without a hosted engine.
pub(crate) async fn require_supported<D: DomainDriver>(domain: &FileDomain<D>) -> Result<(), DomainError> {
    let text = read_text(domain.driver(), &EntryPath::parse("dom_md/metadata")?).await?;
    let [class, version, kind] = ["CLASS", "VERSION", "TYPE"].map(|key| value(&text, key));
    let why = match class.as_str() {
        "Iso" => "it is an ISO domain".to_owned(),
        "Backup" => "it is an export domain".to_owned(),
        other if other != "Data" => format!("it has CLASS={}", other.escape_debug()),
        _ if !["4", "5"].contains(&version.as_str()) => format!("it has version {}", version.escape_debug()),
        _ if !["NFS", "POSIXFS", "GLUSTERFS", "LOCALFS"].contains(&kind.as_str()) => {
            format!("it has TYPE={}", kind.escape_debug())
        }
        _ if domain.driver().stat(&EntryPath::parse("ha_agent")?).await?.is_some() => {
            "it holds a hosted engine (it has the directory ha_agent)".to_owned()
        }
        _ => return Ok(()),
    };
    Err(DomainError::NotSupported { domain: domain.root().domain, why })
}

/// Refuses if a host holds the local lock or renews its lease. oVirt does not choose between the two by TYPE.
///
/// A host that crashed leaves a record that looks like that of a live one. Only a change tells them apart, so such a
/// record costs a wait.
pub(crate) async fn require_no_hosts<D: DomainDriver>(
    domain: &FileDomain<D>,
    in_pool: bool,
) -> Result<(), DomainError> {
    let used = |who: String| Err(DomainError::LiveHosts { domain: domain.root().domain, who });
    let Some(file) =
        domain.driver().open(&EntryPath::parse("dom_md/ids")?, OpenHow::READ_LIVE_VOLUME).await.optional()?
    else {
        return Ok(());
    };
    if file.is_flocked() {
        return used("a process holds the lock on dom_md/ids".to_owned());
    }
    if file.stat()?.bytes == 0 {
        return Ok(());
    }
    let geometry = domain.geometry()?;
    let read = || {
        let mut bytes = vec![0; usize::try_from(geometry.alignment_bytes()).unwrap_or(0)];
        file.read_at(&mut bytes, 0).map(|_| bytes)
    };
    let joined = |bytes: &[u8]| {
        let hosts = hosts(geometry, bytes).ok()?;
        Some(hosts.into_iter().filter(|host| host.timestamp > 0).collect::<Vec<HostRecord>>())
    };
    let first = read()?;
    let before = joined(&first);
    let timeouts = before.as_ref().map(|hosts| hosts.iter().map(|host| host.io_timeout_s.max(1)).max().unwrap_or(0));
    let factor = if in_pool { TIMEOUTS_WATCHED_IN_POOL } else { TIMEOUTS_WATCHED };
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
                    return used(format!("these host ids renew their leases in its lockspace: {}", live.join(", ")));
                }
            }
            _ if bytes != first => return used("a host writes to its lockspace".to_owned()),
            _ => {}
        }
    }
    Ok(())
}
