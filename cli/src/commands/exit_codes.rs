//! `sdm exit-codes`: lists the exit codes and their meanings.

use crate::context::Context;
use crate::options::exit_codes_text;
use crate::output::EXIT_CODES;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use clap::Args;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct ExitCodesCommand {}

#[derive(Serialize)]
struct Codes {
    items: Vec<Code>,
}

#[derive(Serialize)]
struct Code {
    code: u8,
    meaning: &'static str,
}

impl Report for Codes {
    fn text(&self) -> String {
        exit_codes_text() + "\n"
    }
}

impl ExitCodesCommand {
    pub fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let items = EXIT_CODES.iter().map(|(_, code, meaning)| Code { code: *code, meaning }).collect();
        context.printer.print(&Codes { items })
    }
}
