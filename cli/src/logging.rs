//! Sets up logging. Logs always go to stderr, because stdout is for results.

use std::io;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Selects the log format, including in I/O processes, which take no options.
pub const FORMAT_VARIABLE: &str = "SDM_LOG_FORMAT";

impl LogFormat {
    /// Reads `FORMAT_VARIABLE`.
    #[must_use]
    pub fn of_environment() -> Self {
        match std::env::var(FORMAT_VARIABLE).as_deref() {
            Ok(format) if format.eq_ignore_ascii_case("json") => Self::Json,
            _ => Self::Text,
        }
    }
}

/// Starts logging for a server, at level info unless RUST_LOG is set. openraft is limited to errors because it warns at
/// every heartbeat to a dead member; sdm logs that once itself.
pub fn begin(format: LogFormat) {
    begin_at(format, "info,openraft=error");
}

/// Starts logging for a client command, which logs nothing unless RUST_LOG is set.
pub fn begin_quiet(format: LogFormat) {
    begin_at(format, "off");
}

fn begin_at(format: LogFormat, default: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).with_ansi(false);
    // At level trace, ureq logs the query and the headers of a download, which are often secrets.
    let no_secrets = filter_fn(|line| *line.level() != Level::TRACE || !line.target().starts_with("ureq"));
    // An error means that logging was already started.
    _ = match format {
        LogFormat::Text => lines.finish().with(no_secrets).try_init(),
        LogFormat::Json => lines.json().finish().with(no_secrets).try_init(),
    };
}
