//! `sdm version`: prints this binary's version and commit. `sdm member list` shows the members' versions.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use clap::Args;
use sdm_server::metrics::COMMIT;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct VersionCommand {}

#[derive(Serialize)]
struct Version {
    version: &'static str,
    commit: &'static str,
}

impl Report for Version {
    fn text(&self) -> String {
        format!("sdm {} (commit {:.12})\n", self.version, self.commit)
    }
}

impl VersionCommand {
    pub fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        // The binary sets it, so that a new commit does not rebuild this library.
        let commit = COMMIT.get().copied().unwrap_or("unknown");
        context.printer.print(&Version { version: env!("CARGO_PKG_VERSION"), commit })
    }
}
