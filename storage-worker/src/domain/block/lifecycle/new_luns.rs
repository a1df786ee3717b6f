//! Checks the LUNs that a domain is to get, and prepares them. No LUN is written before all have passed.

use std::path::Path;
use std::sync::Arc;

use sdm_proto::human::bytes_text;
use sdm_proto::human::plural;
use sdm_proto::location::DomainRoot;
use uuid::Uuid;

use super::emptiness::find_data;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::disks::recorded_volumes;
use crate::domain::block::label::Label;
use crate::domain::block::luns::open_lun;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;

const VOLUMES_NAMED_MAX: usize = 8;

/// The claims that keep this host from using the LUNs otherwise.
pub(super) type Claims = Vec<Box<dyn Send + Sync>>;

/// Opens the LUNs at `paths`, checks that they fit the domain's other LUNs, and appends them to those.
pub(in crate::domain::block) async fn open_new<S: Storage>(
    storage: &S,
    paths: &[String],
    all: &mut Vec<Arc<dyn Lun>>,
) -> Result<(), DomainError> {
    for path in paths {
        let lun = open_lun(storage, Path::new(path), LunAccess::Write).await?;
        let path = path.clone();
        let wwid = lun.wwid().to_owned();
        if let Some(other) = all.iter().find(|other| other.wwid() == wwid) {
            return Err(LunError::Twice { path, other: other.path().to_owned(), wwid }.into());
        }
        let own = lun.properties()?;
        let first = all.first().unwrap_or(&lun).properties()?;
        if own.is_read_only {
            return Err(LunError::ReadOnly { path }.into());
        }
        if wwid.is_empty() {
            return Err(LunError::NoWwid { path }.into());
        }
        if own.is_device != first.is_device {
            return Err(LunError::unsuitable(&path, "a domain cannot have both devices and plain files").into());
        }
        if own.sector_bytes != first.sector_bytes {
            let why =
                format!("its sector size is {}, and that of the first LUN is {}", own.sector_bytes, first.sector_bytes);
            return Err(LunError::unsuitable(&path, why).into());
        }
        all.push(lun);
    }
    Ok(())
}

/// Checks that the LUNs after the `present` ones are unused and empty, or that an earlier attempt has labeled them.
pub(super) fn claim_empty(root: &DomainRoot, all: &[Arc<dyn Lun>], present: usize) -> Result<Claims, DomainError> {
    let mut claims = Vec::new();
    for lun in &all[present..] {
        let path = lun.path().to_owned();
        claims.push(lun.claim().map_err(|error| match error.kind {
            StorageErrorKind::InUse => LunError::InUse { path: path.clone(), why: error.source.to_string() }.into(),
            _ => DomainError::from(error),
        })?);
        let label = Label::read(lun)?;
        let content = match &label {
            Some(label) if label.wwid != lun.wwid() => format!("a clone of a LUN of the block domain {}", label.domain),
            // The id of a new domain is that of one transaction. Later, copies carry it to other clusters.
            Some(label) if label.domain == root.domain && (present == 0 || label.claimed_by == Some(root.cluster)) => {
                continue;
            }
            Some(label) if label.domain == root.domain => {
                format!(
                    "a part of domain {} that this cluster has not labeled, and that another one may use",
                    label.domain
                )
            }
            Some(label) => format!("the block domain {}, or a part of it", label.domain),
            None => match find_data(&**lun)? {
                None => continue,
                Some(offset) => match lun.signature() {
                    Some(signature) => format!("a signature of the type {signature}"),
                    None => format!("data without a known signature, near offset {}", bytes_text(offset)),
                },
            },
        };
        let is_device = lun.properties()?.is_device;
        let bytes = lun.bytes();
        return Err(LunError::NotEmpty { path, content, is_device, is_domain: label.is_some(), bytes }.into());
    }
    Ok(claims)
}

/// Refuses a new LUN that has left the domain with volumes on it. Its label alone looks like that of an earlier attempt.
pub(super) fn require_no_volumes(luns: &Luns, present: usize) -> Result<(), DomainError> {
    for (position, lun) in luns.all.iter().enumerate().skip(present) {
        let volumes = recorded_volumes(luns, &luns.layout.extents_on(position).extents)?;
        if volumes.is_empty() {
            continue;
        }
        let named: Vec<String> = volumes.iter().take(VOLUMES_NAMED_MAX).map(Uuid::to_string).collect();
        let content = format!("extents of {}, among them {}", plural(volumes.len() as u64, "volume"), named.join(", "));
        let (path, is_device) = (lun.path().to_owned(), lun.properties()?.is_device);
        return Err(LunError::NotEmpty { path, content, is_device, is_domain: true, bytes: lun.bytes() }.into());
    }
    Ok(())
}

/// Durably labels the LUNs after the `present` ones. That comes before any other write, so that a retry accepts them.
pub(super) fn write_labels(luns: &Luns, present: usize) -> Result<(), DomainError> {
    for (position, lun) in luns.all.iter().enumerate().skip(present) {
        Label { claimed_by: Some(luns.owner().cluster), ..Label::of(&luns.layout, position) }.write(lun)?;
    }
    Ok(())
}
