//! Tests whether a QEMU still writes a placement. It takes no image lock, which could keep a guest from starting.

use uuid::Uuid;

use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::ImageUsers;
use crate::driver::OpenHow;
use crate::driver::Storage;
use crate::driver::StorageErrorKind;
use crate::order::RequireNoWriter;

use crate::domain::DomainError;
use crate::domain::file::open::Domain;

/// A placement that does not exist has no writer.
pub async fn require_no_writer<S: Storage>(storage: &S, order: &RequireNoWriter) -> Result<(), DomainError> {
    let domain = Domain::open(storage, &order.domain).await?;
    for placement in &order.placements {
        let directory = domain.image(&placement.to_string())?;
        let entries = match domain.driver().list(&directory).await {
            Err(error) if error.is(StorageErrorKind::NotFound) => continue,
            entries => entries?,
        };
        for volume in entries.iter().filter(|entry| Uuid::try_parse(&entry.name).is_ok()) {
            let file = domain.driver().open(&directory.join(&volume.name)?, OpenHow::READ).await?;
            file.require_unused(ImageUsers::Writers)?;
        }
    }
    Ok(())
}
