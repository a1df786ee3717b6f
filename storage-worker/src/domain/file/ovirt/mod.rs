//! Adopts the domains and disks that oVirt created, and hands them back.

pub(super) mod checks;
pub(super) mod handback;
pub(super) mod id_replacement;
pub(super) mod image;
pub(super) mod scan;
