//! The printed forms of API objects, one file per object type; `list` has the generic table and field layouts.
//!
//! Most messages print as they are, with the JSON form that `proto/build/json.rs` derives. A struct here wraps a message
//! only to add something to it. `cells` has the text of values that several objects show.

mod attachment;
mod backup;
mod block;
mod cells;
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
mod replica;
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

pub use backup::BackupView;
pub use certificate::IdentityView;
pub use disk::allocated_bytes;
pub use disk_tree::DiskTree;
pub use domain::new_domain_fields;
pub use dry_run::DryRunView;
pub use event::ClusterEventView;
pub use explanation::ExplanationView;
pub use garbage::GarbageDetail;
pub use job::job_state_text;
pub use job::next_job_command;
pub use list::Fields;
pub use list::List;
pub use list::Row;
pub use list::Shown;
pub use list::fields_text;
pub use list::table_of;
pub use list::unless_empty;
pub use replica::ReplicaDetail;
pub use replica::schedule_text;
pub use setting::unit_of;
pub use status::StatusView;
pub use storage::storage_fields;
pub use survey::AttachPlanView;
pub use transaction::TransactionText;
pub use transaction_detail::TransactionDetail;
pub use worker::WorkerView;

#[cfg(test)]
mod tests;
