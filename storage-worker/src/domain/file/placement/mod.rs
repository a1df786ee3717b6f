//! Builds, describes and deletes the directories of placements.

pub(super) mod attempt;
pub(super) mod delete;
pub(super) mod empty_volume;
pub(super) mod recreation;
pub(super) mod stable_names;
pub(super) mod stamps;
pub(super) mod switch_mark;
pub(super) mod template;
pub(super) mod write_meta;
pub(super) mod writers;
