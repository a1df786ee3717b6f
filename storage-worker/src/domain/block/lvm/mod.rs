//! LVM's description of a domain. sdm reads it from the LUNs itself, and has `lvm` write it.
//!
//! - `text`: the syntax.
//! - `physical_volume`: where the text is on a LUN.
//! - `volume_group`: its meaning, and the changes that sdm makes.
//! - `writer`: checks and commits a group.

mod physical_volume;
mod text;
mod volume_group;
mod writer;

pub(super) use volume_group::LogicalVolume;
pub(super) use volume_group::VolumeGroup;
pub(super) use writer::GroupWriter;
