//! The printed forms of domains, disks and what they hold.

pub(super) mod attachment;
pub(super) mod block;
pub(super) mod disk;
pub(super) mod disk_tree;
pub(super) mod domain;
pub(super) mod garbage;
pub(super) mod replica;
pub(super) mod sanlock;
pub(super) mod snapshot;
pub(super) mod storage;
pub(super) mod survey;
pub(super) mod volume;
