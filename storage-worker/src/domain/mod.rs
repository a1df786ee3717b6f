//! Storage domains, and the placements in them.
//!
//! - `interface`: the traits through which orders work on disks.
//! - [`file`](mod@file): domains in a directory, in oVirt's layout.
//! - [`block`]: domains on shared LUNs.
//! - `placement_mark`, `stamps`, `check`, `measure`, `takeover`, `live_hosts`, `ovirt_image`, `error`: what all kinds share.

pub mod block;
mod check;
mod error;
pub mod file;
mod interface;
mod live_hosts;
mod measure;
mod ovirt_image;
mod placement_mark;
mod stamps;
mod takeover;

pub use error::DomainError;
pub use interface::Attempt;
pub use interface::Domain;
pub use interface::DomainKind;
pub use interface::MetaTarget;
pub use interface::SwitchMark;
pub use interface::VolumeChange;
pub use interface::Winner;
pub use placement_mark::PlacementMark;
