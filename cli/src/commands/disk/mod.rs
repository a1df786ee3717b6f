//! `sdm disk`: manages virtual machine disks.
//!
//! - `verbs`: the subcommands and their dispatch.
//! - `create`, `import`, `export`, `nbd`, `copies`, `moves`, `changes`, `attach`, `resolve`, `show`, `verify`: their
//!   implementations.
//! - `target_domain`: the default of `--domain`.
//! - `format`, `result`: the `--format` value and the printed result, shared with snapshots, templates and volumes.

mod attach;
mod changes;
mod copies;
mod create;
mod export;
mod format;
mod hashing;
mod import;
mod moves;
mod nbd;
mod resolve;
mod result;
mod show;
mod target_domain;
mod verbs;
mod verify;

pub use export::ExportDisk;
pub use format::DiskFormat;
pub use import::ImportDisk;
pub use result::DiskResult;
pub use result::Verb;
pub use show::disk_of;
pub use show::disks_in;
pub(crate) use target_domain::target_domain;
pub use verbs::DiskCommand;
pub use verify::VerifyDisk;
pub use verify::VerifyResult;
