//! The command line of `sdm`: the parser, the operator commands and the demo. It contains no cluster logic.
//!
//! This library depends on neither the state, the coordinator nor the worker, so it compiles beside them. The binary
//! compiles the body of each generic or `async` function that it calls, so the large ones return boxed futures.
//!
//! A module imports only those that are listed before it. The exception is `configuration/keys.rs`, which derives the
//! keys from the commands' options.
//!
//! - `output`, `values`, `views`: printing, argument parsers, and printed forms of API objects.
//! - `logging`, `shutdown`, `service_manager`: logs, signals, and notifications for systemd.
//! - `transfer`: local files for import, export and backup.
//! - `context`: what a client command runs with.
//! - `configuration`, `options`: the configuration file and its overrides; the global options.
//! - `commands`: one module per subcommand.
//! - `aliases`: the words that operators know from other tools.
//! - `examples`, `command_groups`, `cli`: the examples and the groups in the help; argument parsing and dispatch.
//! - `hint_tests`, `reference_tests`, `release_tests`: tests of the whole command tree.

#![forbid(unsafe_code)]

mod aliases;
pub mod cli;
mod command_groups;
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
