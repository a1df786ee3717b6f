//! Takes extents for a file, and gives them back, through their owner records.

use super::Access;
use super::ExtentFile;
use super::State;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::disks::VolumeError;
use crate::domain::block::disks::formats::owner_record::record_areas;
use crate::domain::block::disks::formats::owner_record::write_records;
use crate::domain::block::disks::records::Claim;
use crate::domain::block::disks::records::read_claims;
use crate::domain::block::disks::records::require_no_stray;
use sdm_proto::block::Allocation;
use sdm_proto::block::WantedExtents;

impl ExtentFile {
    /// Gives the first `count` positions their owner records, and asks for the extents that are missing.
    pub(super) fn claim(&self, state: &mut State, count: u32) -> Result<(), DomainError> {
        if count <= state.claimed_extents {
            return Ok(());
        }
        if count > state.allocation.extent_count() {
            state.allocation = self.request_extents(&state.allocation, count)?;
        }
        let positions = state.claimed_extents..count;
        let claims = read_claims(&self.luns, &state.allocation, positions.clone())?;
        require_no_stray(&state.allocation, positions.start, &claims)?;
        // A restored cluster takes the domain over and then scans it. The first check keeps records out of the extents
        // that it found free. The second one proves that its scan sees these records.
        self.luns.verify_owner()?;
        state.owner_records_end = state.owner_records_end.max(count);
        state.needs_flush = true;
        write_records(&self.luns, &state.allocation, positions, state.next_record.creator)?;
        self.luns.verify_owner()?;
        state.claimed_extents = count;
        Ok(())
    }

    /// Requests that the allocation grows to `count` extents. The grant must begin with the extents that it already has.
    fn request_extents(&self, current: &Allocation, count: u32) -> Result<Allocation, DomainError> {
        let wanted = WantedExtents { allocation: current.id, bytes: self.luns.layout().bytes_of(count) };
        let granted = match (self.volume_context.extents)(wanted) {
            Ok(granted) => granted,
            Err(Some(shortage)) => return Err(VolumeError::NoExtents(shortage).into()),
            Err(None) => return Err(VolumeError::Cancelled.into()),
        };
        let present = current.extent_count() as usize;
        let extends_current = granted.id == current.id && granted.extents().take(present).eq(current.extents());
        if !extends_current {
            return Err(VolumeError::BadOrder(format!("the extents of `{}` have moved", self.entry)).into());
        }
        Ok(granted)
    }

    /// Clears the records that an unfinished growth left beyond the stored length, so that the cluster frees their extents.
    /// An order that has changed nothing may be running without fencing, and must not do that.
    pub(super) fn unclaim(&self, state: &mut State) -> Result<(), DomainError> {
        let is_writer = state.access == Access::Published && state.is_changed;
        let Some(record) = state.record_on_lun else { return Ok(()) };
        let used = record.extents(&self.luns);
        if !is_writer || used >= state.owner_records_end {
            return Ok(());
        }
        let claims = read_claims(&self.luns, &state.allocation, used..state.owner_records_end)?;
        let kept = used + claims.iter().rposition(Claim::is_stray).map_or(0, |index| index as u32 + 1);
        self.luns.verify_owner()?;
        state.claimed_extents = used;
        state.needs_flush = true;
        record_areas(&self.luns, &state.allocation, kept..state.owner_records_end)?.iter().try_for_each(Area::zero)?;
        self.flush(state)?;
        state.owner_records_end = kept;
        Ok(())
    }
}
