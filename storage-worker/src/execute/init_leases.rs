//! Initializes lease files.

use super::classify_error::OrderError;
use super::classify_error::failed;
use crate::domain::DomainError;
use crate::domain::file::Domain;
use crate::domain::file::ensure_domain_leases;
use crate::domain::file::ensure_volume_lease;
use crate::driver::DomainDriver;
use crate::driver::Storage;
use crate::order::InitLeases;
use crate::order::LeaseFiles;

pub(crate) async fn init_leases<S: Storage>(storage: &S, order: &InitLeases) -> Result<(), OrderError> {
    match order.files {
        LeaseFiles::Domain { io_timeout_s, from_pool } => {
            let domain = Domain::open_ours_or_free(storage, &order.domain, from_pool).await?;
            Ok(ensure_domain_leases(&domain, io_timeout_s, &order.attempt).await?)
        }
        LeaseFiles::Volume { placement, volume } => {
            let domain = Domain::open(storage, &order.domain).await?;
            let directory = domain.image(&placement.to_string())?;
            if domain.driver().stat(&directory).await?.is_none() {
                return Err(DomainError::PlacementMissing(directory.to_string()).into());
            }
            // A refusal would tell the cluster that the writes of earlier attempts are synced.
            let ensured = ensure_volume_lease(&domain, placement, volume, &order.attempt).await;
            ensured.map_err(|error| failed(&error, "check that the worker can create the volume's .lease file"))
        }
    }
}
