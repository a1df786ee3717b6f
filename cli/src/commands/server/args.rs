//! The options of `sdm init`, `join`, `serve`, `config` and `coordinator`.

use super::new_host::HostOptions;
use crate::commands::common::timers::TimerOptions;
use crate::configuration::Overrides;
use crate::configuration::Section;
use clap::Args;
use clap::Subcommand;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct InitCommand {
    /// Number of join tokens to print, one for each further host with a member and a worker
    #[arg(long, value_name = "N", default_value = "2", value_parser = clap::value_parser!(u8).range(..=8))]
    pub tokens: u8,
    /// Give the commands on those hosts no admin identity, so that they can only read
    #[arg(long)]
    pub no_admin_tokens: bool,
    #[command(flatten)]
    pub host: HostOptions,
}

#[derive(Args, Debug)]
pub struct JoinCommand {
    /// Token from `sdm init` or `sdm cert token create`, or - to read it from stdin
    pub token: String,
    /// Keep the member a learner, which replicates the state and serves requests but does not vote
    #[arg(long)]
    pub learner: bool,
    #[command(flatten)]
    pub host: HostOptions,
}

#[derive(Args, Debug)]
pub struct ServeCommand {
    /// Run only the member or only the worker
    #[arg(long, value_enum, ignore_case = true, value_name = "PART")]
    pub only: Option<Section>,
    /// Create a new cluster if the member's data directory is empty; not needed after `sdm init`
    #[arg(long)]
    pub bootstrap: bool,
    #[command(flatten)]
    pub overrides: Overrides,
    /// Exit when the parent thread exits, or at once if the parent process is not PID
    #[arg(long, hide = true, value_name = "PID", num_args = 0..=1, require_equals = true)]
    pub die_with_parent: Option<Option<u32>>,
}

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum ConfigCommand {
    /// Validate the configuration as `sdm serve` would, and name the file, line and key of a mistake
    Check(Overrides),
    /// List every key with its value and the origin of that value
    Show(Overrides),
}

#[derive(Args, Debug)]
pub struct CoordinatorCommand {
    /// Name of this member
    #[arg(long)]
    pub name: String,
    /// HOST:PORT to listen on for clients, workers and other members
    #[arg(long, value_name = "ADDR")]
    pub listen: String,
    /// HOST:PORT for the status page, metrics and health probes; requires TLS unless it is a loopback address [default: off]
    #[arg(long, value_name = "ADDR")]
    pub http_listen: Option<String>,
    /// Data directory for the Raft log and snapshots; created if missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Create a new cluster; ignored if the data directory already holds a member
    #[arg(long, conflicts_with = "join")]
    pub bootstrap: bool,
    /// Join the cluster through the member at this address; an existing member uses it as an extra contact
    #[arg(long, value_name = "ADDR")]
    pub join: Option<String>,
    /// Stay a learner, which replicates the state and serves requests but does not vote
    #[arg(long)]
    pub learner: bool,
    /// Be a witness, which votes and stores the state but hands the leadership to another member
    #[arg(long)]
    pub witness: bool,
    /// HOST:PORT at which other hosts reach this member [default: the --listen address]
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    #[command(flatten)]
    pub timers: TimerOptions,
    #[command(flatten)]
    pub backups: BackupOptions,
    #[command(flatten)]
    pub archive: ArchiveOptions,
    /// Exit when the parent thread exits, or at once if the parent process is not PID
    #[arg(long, hide = true, value_name = "PID", num_args = 0..=1, require_equals = true)]
    pub die_with_parent: Option<Option<u32>>,
}

/// Each status response lists the backups of all members.
const KEEP_MAX: i64 = 200;

#[derive(Args, Debug)]
pub struct BackupOptions {
    /// Directory for scheduled backups, which members can share [default: backups in the data directory]
    #[arg(long, value_name = "DIR")]
    pub backup_dir: Option<PathBuf>,
    /// Time between scheduled backups; 0s disables them
    #[arg(long, value_name = "DURATION", default_value = "6h")]
    pub backup_interval: String,
    /// Number of scheduled backups to keep, at most 200
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=KEEP_MAX))]
    pub backup_keep: u16,
}

#[derive(clap::Args, Clone, Debug)]
pub struct ArchiveOptions {
    /// Keep finished transactions and events for this long, such as 90d or 2y
    #[arg(long, value_name = "DURATION", default_value = "1y")]
    pub history_retention: String,
    /// Delete the oldest history when the archive exceeds this size
    #[arg(long, value_name = "SIZE", default_value = "4GiB")]
    pub history_max_size: String,
    /// Keep no history archive; this member then answers only with the recent history in the replicated state
    #[arg(long)]
    pub no_history: bool,
}
