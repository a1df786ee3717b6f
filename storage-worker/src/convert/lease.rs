//! Converts wire lockspaces and leases.

use super::assignment::InvalidAssignment;
use super::assignment::id;
use crate::lease::Lease;
use crate::lease::Lockspace;
use crate::lease::Resource;
use sdm_proto::wire::internal::v1 as wire;

pub(crate) fn lockspace(domain: &str, path: &str, host_id: u32) -> Result<Lockspace, InvalidAssignment> {
    Ok(Lockspace { domain: id(domain, "domain")?, path: path.into(), host_id })
}

pub(crate) fn lease(lease: &wire::Lease) -> Result<Lease, InvalidAssignment> {
    let resource = match lease.volume_id.as_str() {
        "" => Resource::Domain,
        volume => Resource::Volume { placement: id(&lease.placement_id, "placement")?, volume: id(volume, "volume")? },
    };
    let lockspace = lockspace(&lease.domain_id, &lease.path, lease.host_id)?;
    Ok(Lease { lockspace, generation: lease.generation, resource })
}
