//! The printed forms of API objects, one file per object type; `list` has the generic table and field layouts.
//!
//! Most messages print as they are, with the JSON form that `proto/build/json.rs` derives. A struct here wraps a message
//! only to add something to it. `cells` has the text of values that several objects show.

mod backup;
mod catalog;
mod cells;
mod certificate;
mod dry_run;
mod event;
mod explanation;
mod job;
mod list;
mod lock;
mod member;
mod setting;
mod status;
mod transaction;
mod transaction_detail;
mod vm;
mod vm_backups;
mod worker;

pub use backup::BackupView;
pub use catalog::disk::allocated_bytes;
pub use catalog::disk_tree::DiskTree;
pub use catalog::domain::new_domain_fields;
pub use catalog::garbage::COLLECTION_PENDING;
pub use catalog::garbage::GarbageDetail;
pub use catalog::replica::ReplicaDetail;
pub use catalog::replica::schedule_text;
pub use catalog::storage::storage_fields;
pub use catalog::storage::storage_warnings;
pub use catalog::survey::AttachPlanView;
pub use certificate::IdentityView;
pub use dry_run::DryRunView;
pub use event::ClusterEventView;
pub use explanation::ExplanationView;
pub use job::job_state_text;
pub use job::next_job_command;
pub use list::Fields;
pub use list::List;
pub use list::Row;
pub use list::Shown;
pub use list::fields_text;
pub use list::table_of;
pub use list::unless_empty;
pub use setting::unit_of;
pub use status::StatusView;
pub use transaction::OpenTransaction;
pub use transaction::TransactionText;
pub use transaction_detail::TransactionDetail;
pub use vm_backups::VmBackups;
pub use vm_backups::policy_text;
pub use vm_backups::settings_text as backup_settings_text;
pub use worker::WorkerView;

#[cfg(test)]
mod tests;
