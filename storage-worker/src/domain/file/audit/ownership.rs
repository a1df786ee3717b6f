//! Finds files and directories whose owner, group or mode would keep QEMU or other workers out. Read-only.

use sdm_proto::ownership::ALL;
use sdm_proto::ownership::READ;
use sdm_proto::ownership::READ_WRITE;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::RepairSite;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::DomainFinding;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::VolumeRole;
use sdm_proto::reason::Reason;

use crate::domain::DomainError;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;

/// The files of `dom_md` that sanlock writes in place.
const LEASE_FILES: [&str; 3] = ["ids", "leases", "xleases"];

/// Checks the placements, or the domain's own directories if there are none. Returns at most one finding for each.
pub(crate) async fn check_ownership<D: DomainDriver>(
    domain: &FileDomain<D>,
    placements: &[ExpectedPlacement],
) -> Result<Vec<DomainFinding>, DomainError> {
    let mut findings = Vec::new();
    if placements.is_empty() {
        let mut entries = vec![(EntryPath::root(), ALL), (images(), ALL)];
        entries.extend(contents(domain, EntryPath::parse("dom_md")?, |name| LEASE_FILES.contains(&name)).await?);
        findings.extend(first_wrong(domain, &entries, &EntryPath::root()).await?);
    }
    for expected in placements {
        let directory = domain.placement(expected.placement)?;
        // oVirt makes the other volumes read-only.
        let leaf = expected.volumes.last().filter(|spec| spec.role == VolumeRole::Leaf);
        let leaf = leaf.map(|spec| spec.volume.to_string());
        let is_written = |name: &str| Some(name) == leaf.as_deref() || name.ends_with(".lease");
        let entries = contents(domain, directory.clone(), is_written).await?;
        let found = first_wrong(domain, &entries, &directory).await?;
        findings.extend(found.map(|finding| DomainFinding { placement: Some(expected.placement), ..finding }));
    }
    Ok(findings)
}

/// A directory and its files, each with the access that it needs. Files that are replaced by a rename are only read.
async fn contents<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: EntryPath,
    is_written: impl Fn(&str) -> bool,
) -> Result<Vec<(EntryPath, u32)>, DomainError> {
    // The comparison with the catalog reports a directory that cannot be listed.
    let listed = domain.driver().list(&directory).await.unwrap_or_default();
    let mut entries = vec![(directory.clone(), ALL)];
    for file in listed.iter().filter(|entry| entry.kind == EntryKind::File) {
        entries.push((directory.join(&file.name)?, if is_written(&file.name) { READ_WRITE } else { READ }));
    }
    Ok(entries)
}

/// Describes the first wrong entry. The hint repairs everything in `directory`.
async fn first_wrong<D: DomainDriver>(
    domain: &FileDomain<D>,
    entries: &[(EntryPath, u32)],
    directory: &EntryPath,
) -> Result<Option<DomainFinding>, DomainError> {
    let Some(ownership) = domain.driver().ownership() else { return Ok(None) };
    for (path, access) in entries {
        let stat = match domain.driver().stat(path).await {
            Ok(Some(stat)) => stat,
            Err(error) if error.is(StorageErrorKind::Stale) => return Err(error.into()),
            // The comparison with the catalog reports missing and unreadable entries.
            _ => continue,
        };
        let wanted = if stat.kind == EntryKind::Directory { ownership.directories() } else { ownership.files };
        if !wanted.is_met_by(stat.ownership, *access) {
            let root = domain.root().path().join(domain.root().domain.to_string());
            let site = RepairSite::new(&root.display().to_string(), domain.driver().mount().await.ok());
            let name = site.name(path);
            let found = stat.ownership;
            let words = format!("`{name}` has {found}, which can keep QEMU or workers out; the domain has {wanted}");
            return Ok(Some(DomainFinding {
                reason: Reason::OwnershipWrong,
                placement: None,
                words,
                hint: ownership.repair_hint(&site, directory),
            }));
        }
    }
    Ok(None)
}
