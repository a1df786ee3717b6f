//! Tests whether a QEMU still writes a placement. It takes no image lock, which could keep a guest from starting.

use uuid::Uuid;

use crate::domain::error::Optional;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::ImageUsers;
use crate::driver::OpenHow;

use crate::domain::DomainError;
use crate::domain::file::open::FileDomain;

pub(crate) async fn require_no_writer<D: DomainDriver>(
    domain: &FileDomain<D>,
    placement: Uuid,
) -> Result<(), DomainError> {
    let directory = domain.placement(placement)?;
    let entries = domain.driver().list(&directory).await.optional()?.unwrap_or_default();
    for volume in entries.iter().filter(|entry| Uuid::try_parse(&entry.name).is_ok()) {
        let file = domain.driver().open(&directory.join(&volume.name)?, OpenHow::READ).await?;
        file.require_unused(ImageUsers::Writers)?;
    }
    Ok(())
}
