//! Options of `sdm demo`.

use crate::commands::demo::DemoConfig;
use crate::options::GlobalOptions;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::shutdown::Shutdown;
use crate::values::parse_size;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct DemoCommand {
    /// Directory for the demo's files; must be empty or missing [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Size of the disk to move, such as 1GiB or 512M
    #[arg(long, value_name = "SIZE", default_value = "1GiB", allow_hyphen_values = true)]
    size: String,
    /// Leave the cluster running at the end and print how to connect to it and the address of its status page
    #[arg(long)]
    keep: bool,
    /// Snapshot and move the disk under a running guest; needs root, libvirt and QEMU
    #[arg(long, conflicts_with = "keep")]
    vm: bool,
    /// Move the disk to a block domain and take a snapshot there; a sparse file serves as the LUN, so it needs no root
    #[arg(long, conflicts_with = "vm")]
    block: bool,
    /// Set by the demo itself, once it runs beside its private libvirtd
    #[arg(long, hide = true, requires = "vm")]
    isolated: bool,
}

/// A smaller disk moves too quickly to kill the leader during the move.
const SIZE_BYTES_MIN: u64 = 64 << 20;

impl DemoCommand {
    fn resolve(&self, format: Format) -> Result<DemoConfig, Failure> {
        if format != Format::Table {
            let message = "the demo has no JSON output";
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("omit -o json").into());
        }
        let size = parse_size("--size", &self.size)?;
        if size < SIZE_BYTES_MIN {
            let message = "--size: the demo needs at least 64 MiB, because a smaller disk moves too quickly";
            return Err(Refusal::new(Class::Invalid, Reason::BadSize, message).into());
        }
        Ok(DemoConfig { dir: self.dir.clone(), size, keep: self.keep, vm: self.vm, block: self.block })
    }

    pub async fn run(self, global: &GlobalOptions, shutdown: Shutdown) -> Result<ExitCode, Failure> {
        crate::logging::begin_quiet(global.log_format);
        let config = self.resolve(global.output)?;
        if self.vm && !self.isolated {
            return Err(super::vm_host::enter());
        }
        crate::commands::demo::run(config, shutdown).await
    }
}
