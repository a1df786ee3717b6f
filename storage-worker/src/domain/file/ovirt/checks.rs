//! Refuses to attach a domain of a kind that sdm cannot use, or one that a host still uses.

use uuid::Uuid;

use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;

use super::scan::scan_images;
use crate::domain::DomainError;
use crate::domain::file::formats::metadata::value;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::live_hosts::TIMEOUTS_WATCHED;
use crate::domain::live_hosts::find_live_hosts;

/// How long the lockspace of a domain that still names its pool is watched, in I/O timeouts. After this long without a
/// renewal, a host stops its lease holders.
pub(crate) const TIMEOUTS_WATCHED_IN_POOL: u64 = 8;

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
        after = match scan_images(domain, &owner, &name, false).await {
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
    let factor = if in_pool { TIMEOUTS_WATCHED_IN_POOL } else { TIMEOUTS_WATCHED };
    find_live_hosts(geometry, factor, read).await?.map_or(Ok(()), used)
}
