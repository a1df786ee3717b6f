//! The printed forms of API objects, one file per object type; `list` has the generic table and field layouts.
//!
//! The views are separate structs so that the CLI's JSON stays stable independently of the wire format. Keys are
//! snake_case, 64-bit values are numbers, bytes are hex, absent values are null, and no field is omitted.

mod attachment;
mod backup;
mod certificate;
mod disk;
mod disk_tree;
mod domain;
mod dry_run;
mod event;
mod explanation;
mod garbage;
mod job;
mod list;
mod lock;
mod member;
mod sanlock;
mod setting;
mod snapshot;
mod status;
mod storage;
mod survey;
mod transaction;
mod transaction_detail;
mod vm;
mod volume;
mod worker;

pub use attachment::AttachmentView;
pub use backup::BackupView;
pub use certificate::CertificateView;
pub use certificate::IdentityView;
pub use certificate::JoinTokenView;
pub use disk::DiskView;
pub use disk_tree::DiskTree;
pub use domain::DomainView;
pub use dry_run::DryRunView;
pub use event::ClusterEventView;
pub use explanation::ExplanationView;
pub use garbage::GarbageView;
pub use job::JobView;
pub use list::Fields;
pub use list::List;
pub use list::Row;
pub use list::Shown;
pub use list::fields_text;
pub use lock::BlockerView;
pub use lock::LockView;
pub use member::MemberView;
pub use setting::SettingView;
pub use snapshot::SnapshotView;
pub use status::StatusView;
pub use storage::StorageView;
pub use survey::AttachPlanView;
pub use transaction::TransactionView;
pub use transaction_detail::TransactionDetail;
pub use vm::VmView;
pub use volume::VolumeDetail;
pub use worker::WorkerView;

#[cfg(test)]
mod tests;
