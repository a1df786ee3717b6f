//! `sdm version`: prints this binary's version. `sdm member list` shows the members' versions.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use clap::Args;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct VersionCommand {}

#[derive(Serialize)]
struct Version {
    version: &'static str,
}

impl Report for Version {
    fn text(&self) -> String {
        format!("sdm {}\n", self.version)
    }
}

impl VersionCommand {
    pub fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        context.printer.print(&Version { version: env!("CARGO_PKG_VERSION") })
    }
}
