//! Tests of locks and storage leases.

pub mod lease_files;
pub mod lease_holders;
pub mod lock_acquire;
pub mod lock_table;
pub mod sanlock_commands;
