//! Command output: results go to stdout as a table or JSON, errors and progress to stderr. Colour is never used.
//!
//! - `printer`, `table`: print results. `sdm_proto::human` formats their values.
//! - `verbosity`: the flag `--verbose`.
//! - `progress`: progress bars and lines.
//! - `failure`, `exit_code`: errors and the exit codes that they map to.

mod exit_code;
mod failure;
mod printer;
mod progress;
mod table;
mod verbosity;

pub use exit_code::EXIT_CODES;
pub use exit_code::ExitCode;
pub use failure::Failure;
pub use failure::causes_text;
pub use printer::Printer;
pub use printer::Report;
pub use progress::Progress;
pub use sdm_proto::human::age_text;
pub use sdm_proto::human::bytes_text;
pub use sdm_proto::human::clock_text;
pub use sdm_proto::human::humanize_sizes;
pub use sdm_proto::human::one_line;
pub use sdm_proto::human::or_dash;
pub use sdm_proto::human::percent_text;
pub use sdm_proto::human::plural;
pub use sdm_proto::human::utc_text;
pub use table::Table;
pub use verbosity::detail;
pub use verbosity::is_verbose;
pub use verbosity::set_verbose;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Text for people.
    #[default]
    Table,
    /// One JSON object with no field omitted.
    Json,
    /// One line of JSON per item of a list or stream.
    Jsonl,
}
