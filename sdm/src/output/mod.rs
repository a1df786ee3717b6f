//! Command output: results go to stdout as a table or JSON, errors and progress to stderr. Colour is never used.
//!
//! - `printer`, `table`, `human`: print results and format their values.
//! - `progress`: progress bars and lines.
//! - `failure`, `exit_code`: errors and the exit codes that they map to.

mod exit_code;
mod failure;
mod human;
mod printer;
mod progress;
mod table;

pub use exit_code::EXIT_CODES;
pub use exit_code::ExitCode;
pub use failure::Failure;
pub use failure::causes_text;
pub use human::age_text;
pub use human::bytes_text;
pub use human::clock_text;
pub use human::humanize_sizes;
pub use human::one_line;
pub use human::or_dash;
pub use human::percent_text;
pub use human::plural;
pub use human::utc_text;
pub use printer::Printer;
pub use printer::Report;
pub use progress::Progress;
pub use table::Table;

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
