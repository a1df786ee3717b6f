//! The options of the commands that use a member's data directory, a backup or a domain's LUNs directly. The binary runs
//! them, so that this library depends on neither the state nor the worker.

use crate::commands::common::confirm::Confirmation;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Args;
use futures_util::future::LocalBoxFuture;
use sdm_proto::values::STATE_TABLES;
use std::path::PathBuf;

/// The binary's function that runs these commands.
pub type StoreRunner = fn(StoreCommand, &Context) -> LocalBoxFuture<'_, Result<ExitCode, Failure>>;

#[derive(Debug)]
pub enum StoreCommand {
    CreateBackup(CreateBackup),
    VerifyBackup(VerifyBackup),
    RestoreBackup(RestoreBackup),
    Dump(Dump),
    VerifyDataDir(DataDirArgs),
    Replay(Replay),
    Fill(FillBench),
    ListLunDisks(Devices),
    RecoverLunDisks(Recover),
}

#[derive(Args, Debug)]
pub struct CreateBackup {
    /// Backup file to write
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Overwrite FILE if it exists
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub confirmed: Confirmation,
    /// Back up the stopped member with this data directory, which is only read; needs no cluster
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for a temporary copy of the stopped member's log [default: /tmp]
    #[arg(long, value_name = "DIR", requires = "data_dir")]
    pub scratch: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct VerifyBackup {
    /// Backup file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Args, Debug)]
pub struct RestoreBackup {
    /// Backup file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Data directory of the new member; must be empty or missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Name of the new member [default: the name of the member that wrote the backup]
    #[arg(long)]
    pub name: Option<String>,
    /// HOST:PORT at which other hosts will reach the new member [default: the address of the member that wrote the
    /// backup]
    #[arg(long, visible_alias = "listen", value_name = "ADDR")]
    pub advertise: Option<String>,
}

#[derive(Args, Debug)]
pub struct DataDirArgs {
    /// Data directory of a stopped member
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Directory for a temporary copy of the log
    #[arg(long, value_name = "DIR", default_value = "/tmp")]
    pub scratch: PathBuf,
}

#[derive(Args, Debug)]
pub struct Dump {
    #[command(flatten)]
    pub source: DataDirArgs,
    /// Print the log entries from this index instead, one JSON object per line
    #[arg(long, value_name = "INDEX")]
    pub from: Option<u64>,
    /// Print the log entries up to this index instead, one JSON object per line
    #[arg(long, value_name = "INDEX")]
    pub to: Option<u64>,
}

#[derive(Args, Debug)]
pub struct Replay {
    #[command(flatten)]
    pub source: DataDirArgs,
    /// Last entry to apply [default: the last entry that the member knew to be committed]
    #[arg(long, value_name = "INDEX")]
    pub to: Option<u64>,
    /// Print the rows of this table instead, one JSON object per line
    #[arg(long, value_name = "TABLE", value_parser = clap::builder::PossibleValuesParser::new(STATE_TABLES), ignore_case = true)]
    pub dump: Option<String>,
}

#[derive(Args, Debug)]
pub struct Devices {
    /// A LUN of the domain, or a clone of it; other LUNs are also looked for at their recorded paths
    #[arg(long = "device", value_name = "PATH", required = true, num_args = 1..)]
    pub devices: Vec<PathBuf>,
    /// Continue without LUNs that are lost; the disks that have data on them cannot be recovered
    #[arg(long)]
    pub allow_missing: bool,
}

#[derive(Args, Debug)]
pub struct Recover {
    #[command(flatten)]
    pub source: Devices,
    /// Directory that gets one new directory for each disk
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Copy only the disk with this name, id or placement id
    #[arg(long, value_name = "NAME")]
    pub disk: Option<String>,
}

#[derive(Args, Debug)]
pub struct FillBench {
    /// Create the member in this data directory, which must be empty or missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Create this many volumes
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub volumes: u64,
    /// Spread the volumes over this many disks [default: one per 10 volumes, at least 1]
    #[arg(long, value_name = "N")]
    pub disks: Option<u64>,
    /// Spread the disks over this many domains
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub domains: u64,
    /// Queue this many lock requests for one name
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub waiting: u64,
    /// Set the member's name, as passed to `sdm coordinator`
    #[arg(long, value_name = "NAME", default_value = "fill")]
    pub name: String,
    /// Set the address that the member will listen on
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7400")]
    pub listen: String,
}
