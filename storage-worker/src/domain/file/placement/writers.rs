//! Tests whether a QEMU still writes a placement. It takes no image lock, which could keep a guest from starting.

use uuid::Uuid;

use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::OpenHow;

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
