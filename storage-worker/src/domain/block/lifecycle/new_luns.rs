//! Checks the LUNs that a domain is to get, and prepares them. No LUN is written before all have passed.

use std::path::Path;
use std::sync::Arc;

use sdm_proto::human::bytes_text;
use uuid::Uuid;

use super::emptiness::find_data;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Layout;
use crate::domain::block::luns::open_lun;
use crate::driver::Lun;
use crate::driver::LunAccess;
use crate::driver::Storage;
use crate::driver::StorageErrorKind;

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
pub(super) fn claim_empty(domain: Uuid, all: &[Arc<dyn Lun>], present: usize) -> Result<Claims, DomainError> {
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
            Some(label) if label.domain == domain => continue,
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

/// Durably labels the LUNs after the `present` ones. That comes before any other write, so that a retry accepts them.
pub(super) fn write_labels(layout: &Layout, all: &[Arc<dyn Lun>], present: usize) -> Result<(), DomainError> {
    for (position, lun) in all.iter().enumerate().skip(present) {
        Label::of(layout, position).write(lun)?;
    }
    Ok(())
}
