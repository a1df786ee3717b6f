//! Opens a LUN of a domain at its recorded path, or else where the host has its WWID now.

use super::LunError;
use super::label::Label;
use super::luns::open_lun;
use crate::domain::DomainError;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_proto::location::DomainRoot;
use std::path::Path;
use std::sync::Arc;
use uuid::Uuid;

type Opened = Result<Arc<dyn Lun>, DomainError>;

/// The caller verifies the result, which is whatever the recorded path leads to if the LUN is not found.
pub(super) async fn open_first<S: Storage>(storage: &S, root: &DomainRoot) -> Opened {
    let at_path = open_lun(storage, root.path(), LunAccess::Write).await;
    let expected = root.luns.as_deref();
    let Some(wwid) = expected.and_then(|expected| expected.sought_wwid.as_ref()) else { return at_path };
    // The catalog of a restored cluster may be from before the domain accepted the LUN at the path.
    let may_be_accepted = expected.is_some_and(|expected| expected.first_wwid.is_none());
    let is_first = |lun: &Arc<dyn Lun>| own_label(lun, root.domain).is_some_and(|label| label.position == 0);
    if at_path.as_ref().is_ok_and(|lun| lun.wwid() == wwid || (may_be_accepted && is_first(lun))) {
        return at_path;
    }
    open_moved(storage, root, wwid).await.map_or(at_path, Ok)
}

/// Like [`open_first`], for a LUN that the header names.
pub(super) async fn open_member<S: Storage>(storage: &S, root: &DomainRoot, path: &str, wwid: &str) -> Opened {
    let at_path = match open_lun(storage, Path::new(path), LunAccess::Write).await {
        Ok(lun) if lun.wwid() == wwid => return Ok(lun),
        Err(DomainError::Lun(LunError::PathMissing { path })) => Err(LunError::Missing { path }.into()),
        other => other,
    };
    open_moved(storage, root, wwid).await.map_or(at_path, Ok)
}

/// A WWID can be reused, so a LUN at another path must also have its label.
async fn open_moved<S: Storage>(storage: &S, root: &DomainRoot, wwid: &str) -> Option<Arc<dyn Lun>> {
    let path = root.luns.as_ref()?.directories.iter().find_map(|directory| storage.find_lun(directory, wwid))?;
    let lun = open_lun(storage, &path, LunAccess::Write).await.ok()?;
    (lun.wwid() == wwid && own_label(&lun, root.domain).is_some()).then_some(lun)
}

/// The label, if it was written for this very LUN of the domain.
fn own_label(lun: &Arc<dyn Lun>, domain: Uuid) -> Option<Label> {
    Label::read_intact(lun).ok()?.filter(|label| label.domain == domain && label.wwid == lun.wwid())
}
