//! Tests of the command line and the API.

pub mod bench;
pub mod command_contract;
pub mod command_line;
pub mod configuration;
pub mod confirmations;
pub mod events;
pub mod explain;
pub mod generated_files;
pub mod grpc_api;
pub mod hints;
pub mod labels;
pub mod offline;
pub mod python_example;
pub mod recipes;
pub mod settings;
