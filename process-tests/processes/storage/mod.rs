//! Tests of domains, disks and garbage.

pub mod attachments;
pub mod audit;
pub mod client_files_in_use;
pub mod domain_life;
pub mod end_to_end;
pub mod garbage;
pub mod local_transfers;
pub mod ownership;
