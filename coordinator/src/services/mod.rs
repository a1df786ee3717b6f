//! The member's gRPC services, one file each, and how they stand behind the port: which guard is
//! in front of which, and how large a message may be.

pub(crate) mod attachment;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod domain;
pub(crate) mod event;
pub(crate) mod explain;
pub(crate) mod gc;
pub(crate) mod job;
pub(crate) mod lock;
pub(crate) mod member;
pub(crate) mod snapshot;
pub(crate) mod template;
pub(crate) mod transaction;
pub(crate) mod volume;
pub(crate) mod worker;
