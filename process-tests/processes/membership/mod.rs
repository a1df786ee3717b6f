//! Tests that start, stop, back up and restore members.

pub mod backup;
pub mod member_commands;
pub mod members;
pub mod noop;
pub mod restart;
pub mod rolling_restart;
pub mod scheduled_backups;
pub mod serve;
pub mod service_manager;
pub mod setup;
pub mod survivor;
