//! Initializes lease files.

use super::classify_error::OrderError;
use super::classify_error::failed;
use super::domains::Domains;
use crate::domain::block;
use crate::domain::file::FileDomain;
use crate::domain::file::ensure_domain_leases;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::InitLeases;
use sdm_host_io::order::LeaseFiles;

pub(crate) async fn init_leases<S: Storage>(
    storage: &S,
    domains: Domains<'_>,
    order: &InitLeases,
) -> Result<(), OrderError> {
    match order.files {
        LeaseFiles::Domain { io_timeout_s, .. } if order.domain.location.is_block() => {
            Ok(block::ensure_domain_leases(storage, &order.domain, io_timeout_s).await?)
        }
        LeaseFiles::Domain { io_timeout_s, from_pool } => {
            let domain = FileDomain::open_ours_or_free(storage, &order.domain, from_pool).await?;
            Ok(ensure_domain_leases(&domain, io_timeout_s, &order.attempt).await?)
        }
        LeaseFiles::Volume { placement, volume } => {
            let domain = domains.open(&order.domain).await?;
            domain.require_present(placement).await?;
            // A refusal would tell the cluster that the writes of earlier attempts are synced.
            let ensured = domain.ensure_lease(placement, volume, &order.attempt).await;
            ensured.map_err(|error| failed(&error, "check that the worker can create the volume's .lease file"))
        }
    }
}
