//! Initializes a block domain's lockspace and its domain lease. This needs no sanlock daemon.

use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::layout::MIB;
use crate::driver::StorageError;
use crate::lease::format;

/// The domain lease and the lockspace, each with its initial content.
pub(super) fn lease_areas(luns: &Luns, io_timeout_s: u16) -> [(Area, Vec<u8>); 2] {
    let (layout, geometry, domain) = (luns.layout(), luns.geometry(), luns.domain());
    [
        (luns.on_first(layout.lease_offset(None), MIB), format::domain_lease(geometry, domain).data),
        (luns.on_first(layout.lockspace_offset, MIB), format::lockspace(geometry, domain, io_timeout_s).data),
    ]
}

pub(super) fn initialize(area: &Area, content: &[u8]) -> Result<(), StorageError> {
    area.zero()?;
    area.write(content)
}
