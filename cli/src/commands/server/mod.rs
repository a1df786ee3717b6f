//! The commands that need the coordinator. The binary runs them, and this module has all their other parts.
//!
//! - `args`: their options.
//! - `standalone`: the single-node cluster of a host without a configuration.
//! - `new_host`: the options and steps that `init` and `join` share.
//! - `layout`: the paths of a host's files, and their owner.
//! - `address`: the default name and address of this host.

pub mod address;
pub mod args;
pub(crate) mod layout;
pub mod new_host;
pub mod standalone;

use crate::configuration::Configuration;
use crate::options::GlobalOptions;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::shutdown::Shutdown;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

/// The binary's function that runs these commands.
pub type ServerRunner = fn(ServerCommand, &GlobalOptions, Shutdown) -> LocalBoxFuture<'_, Result<ExitCode, Failure>>;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum ServerCommand {
    /// Set up the first host of a new cluster, and print join tokens for the others
    ///
    /// This creates a CA, the identities of the member, the worker and an admin, and the configuration file. It starts
    /// nothing, and never overwrites an existing setup.
    Init(args::InitCommand),
    /// Set up this host as part of an existing cluster
    ///
    /// This exchanges the token for certificates and writes the configuration file. The host joins when it first starts.
    /// After a failure, repeat the command with the same token.
    Join(args::JoinCommand),
    /// Run this host's member and worker from its configuration
    ///
    /// Without a configuration file, this runs a single-node cluster on 127.0.0.1 with a local storage domain, and keeps
    /// its data in ~/.local/share/sdm/standalone.
    Serve(args::ServeCommand),
    /// Check and show this host's configuration
    #[command(subcommand)]
    Config(args::ConfigCommand),
    /// Run a cluster member from flags alone
    Coordinator(args::CoordinatorCommand),
}

/// The address at which this host's own processes reach its member.
pub fn member_address(configuration: &Configuration) -> Option<String> {
    configuration.get("member.advertise").or(configuration.get("member.listen")).map(|value| value.text())
}
