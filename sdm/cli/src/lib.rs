//! The command line of `sdm`: the parser, the operator commands, the worker and the demo. It contains no cluster logic.
//!
//! This library does not depend on the coordinator, so both compile at the same time. The binary compiles the body of
//! each generic or `async` function that it calls, so the large ones return boxed futures.
//!
//! - `cli`, `options`, `examples`: argument parsing, global options and help.
//! - `configuration`: the configuration file and its overrides.
//! - `commands`: one module per subcommand; `context` is what a client command runs with.
//! - `values`, `views`, `output`: argument parsers, printed forms of API objects, and printing.
//! - `transfer`: local files for import, export and backup.
//! - `shutdown`, `service_manager`, `logging`: signals, notifications for systemd, and logs.

#![forbid(unsafe_code)]

pub mod cli;
pub mod commands;
pub mod configuration;
pub mod context;
mod examples;
#[cfg(test)]
mod hint_tests;
pub mod logging;
pub mod options;
pub mod output;
#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod release_tests;
pub mod service_manager;
pub mod shutdown;
pub mod transfer;
pub mod values;
mod views;
