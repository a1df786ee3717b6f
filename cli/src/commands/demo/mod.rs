//! `sdm demo` starts a cluster of real processes on this host, moves a disk between two storage domains, kills the
//! leader during the move, and verifies the data. It uses only the public API.
//!
//! - `args`: the command's options.
//! - `steps`: the demo's steps, in order; `failover` is the step that kills the leader.
//! - `block_steps`: the steps that `--block` adds or replaces.
//! - `vm_steps`, `vm_host`: the steps of `--vm`, and its private libvirtd.
//! - `cluster`, `processes`, `directory`: the local cluster and its resources.
//! - `image`: the generated disk image.

pub(crate) mod args;
mod block_steps;
mod cluster;
mod directory;
mod failover;
mod image;
mod processes;
mod steps;
mod vm_host;
mod vm_steps;

use crate::output::ExitCode;
use crate::output::Failure;
use crate::shutdown::Shutdown;
use cluster::DemoCluster;
use directory::DemoDirectory;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::path::PathBuf;

#[derive(Debug, Clone)]
pub struct DemoConfig {
    /// `None` selects a temporary directory.
    pub dir: Option<PathBuf>,
    pub size: u64,
    /// Whether the cluster stays up at the end.
    pub keep: bool,
    /// Whether a guest writes to the disk.
    pub vm: bool,
    /// Whether the second domain is a block domain.
    pub block: bool,
}

/// Runs the demo. After a failure or an interrupt, the directory is kept for its logs.
pub async fn run(config: DemoConfig, shutdown: Shutdown) -> Result<ExitCode, Failure> {
    let directory = DemoDirectory::create(config.dir.as_deref())?;
    directory.check_space(config.size)?;
    let logs = directory.logs();
    let shown = async {
        let mut demo = DemoCluster::new(directory, config.keep)?;
        if config.vm {
            vm_steps::run(&mut demo, config.size).await?;
        } else {
            steps::run(&mut demo, config.size, config.block).await?;
        }
        demo.close(config.keep)
    };
    let result = tokio::select! {
        result = shown => result,
        // Dropping the cluster kills its processes.
        () = shutdown.requested() => {
            let message = "interrupted; the demo's processes were stopped";
            let refusal = Refusal::new(Class::Unavailable, Reason::Interrupted, message);
            Err(Failure::from(refusal.hint("you can remove the demo's directory")).ending(ExitCode::Interrupted))
        }
    };
    result.map(|()| ExitCode::Done).map_err(|failure| with_logs(failure, &logs.display().to_string()))
}

fn with_logs(mut failure: Failure, logs: &str) -> Failure {
    let Refusal { hint, .. } = &mut *failure.refusal;
    if !hint.is_empty() {
        *hint = format!("{hint}; ").into();
    }
    *hint = format!("{hint}the process logs are in {logs}").into();
    failure
}
