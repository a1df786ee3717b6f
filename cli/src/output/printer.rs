//! Prints results to stdout and warnings and errors to stderr, as text or JSON.

use super::ExitCode;
use super::Failure;
use super::Format;
use super::one_line;
use sdm_proto::human::humanize_sizes;
use sdm_proto::human::is_control;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::stale::StaleReads;
use sdm_proto::stale::Staleness;
use serde::Serialize;
use serde_json::Value;
use std::io;
use std::io::Write;

/// A result that can be printed.
pub trait Report: Serialize {
    /// The text form. Every line ends with a line feed.
    fn text(&self) -> String;
}

/// Prints results in the format that the user asked for.
#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
    /// Results go to stderr, because stdout carries data.
    pub spares_stdout: bool,
    /// Set with `--stale`. Each JSON object then has the key `stale`.
    pub stale: Option<&'static StaleReads>,
}

impl Printer {
    #[must_use]
    pub fn new(format: Format) -> Self {
        Self { format, spares_stdout: false, stale: None }
    }

    /// Prints a result. A closed pipe (`| head`) is not an error.
    pub fn print(self, report: &impl Report) -> Result<ExitCode, Failure> {
        let text = match self.format {
            Format::Table => text_of(report),
            Format::Json => json_of(&self.labelled(report))?,
            Format::Jsonl => self.json_lines_of(report)?,
        };
        let written = if self.spares_stdout { io::stderr().write_all(text.as_bytes()) } else { write_all(&text) };
        is_read(written).map(|_| ExitCode::Done)
    }

    /// Prints the next result of a stream, as a single line in JSON. Returns false if the pipe was closed.
    pub fn print_next(self, report: &impl Report) -> Result<bool, Failure> {
        let text = match self.format {
            Format::Table => text_of(report),
            Format::Json | Format::Jsonl => line_of(&self.labelled(report))?,
        };
        is_read(write_all(&text))
    }

    /// Prints a warning to stderr, as a single line in JSON.
    pub fn warn(self, message: &str, hint: &str) {
        let text = match self.format {
            Format::Table => {
                let hint = if hint.is_empty() { String::new() } else { format!("\nhint: {}", one_line(hint)) };
                format!("warning: {}{hint}\n", one_line(message))
            }
            Format::Json | Format::Jsonl => {
                terminal_safe(&format!("{}\n", serde_json::json!({"warning": {"message": message, "hint": hint}})))
            }
        };
        // A failed write to stderr cannot be reported.
        _ = io::stderr().lock().write_all(text.as_bytes());
    }

    /// Prints a failure to stderr and returns its exit code.
    pub fn fail(self, failure: &Failure) -> ExitCode {
        _ = io::stderr().lock().write_all(failure.render(self.format).as_bytes());
        failure.exit_code
    }

    fn labelled<T>(self, result: &T) -> Labelled<'_, T> {
        match self.stale {
            Some(reads) => Labelled::WithLabel { result, stale: reads.oldest() },
            None => Labelled::Plain(result),
        }
    }

    /// Returns one line per item of a list, or a single line for any other result.
    fn json_lines_of(self, report: &impl Report) -> Result<String, Failure> {
        let value = serde_json::to_value(report).map_err(not_json)?;
        match value.get("items").and_then(Value::as_array) {
            Some(items) => items.iter().map(|item| line_of(&self.labelled(item))).collect(),
            None => line_of(&self.labelled(&value)),
        }
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum Labelled<'a, T> {
    Plain(&'a T),
    WithLabel {
        #[serde(flatten)]
        result: &'a T,
        /// Null if a quorum confirmed the result.
        stale: Option<Staleness>,
    },
}

/// Escapes each line, in case a report has missed a field. Only the report can escape a line feed within a field.
fn text_of(report: &impl Report) -> String {
    humanize_sizes(&report.text()).split('\n').map(one_line).collect::<Vec<_>>().join("\n")
}

/// Escapes the control characters that JSON allows in a string, because JSON is read on terminals too.
pub(super) fn terminal_safe(json: &str) -> String {
    let mut safe = String::with_capacity(json.len());
    for c in json.chars() {
        if c != '\n' && is_control(c) { safe.push_str(&format!("\\u{:04x}", u32::from(c))) } else { safe.push(c) }
    }
    safe
}

fn line_of(value: &impl Serialize) -> Result<String, Failure> {
    let line = serde_json::to_string(value).map_err(not_json)?;
    Ok(terminal_safe(&line) + "\n")
}

fn json_of(report: &impl Serialize) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(report).map_err(not_json)?;
    Ok(terminal_safe(&text) + "\n")
}

fn not_json(error: serde_json::Error) -> Failure {
    Failure::new(Class::Internal, Reason::OutputFailed, format!("the result cannot be written as JSON: {error}"))
}

/// Returns false if the write found a closed pipe.
fn is_read(written: io::Result<()>) -> Result<bool, Failure> {
    match written {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => {
            let message = format!("the result cannot be written to stdout: {error}");
            Err(Failure::new(Class::Internal, Reason::OutputFailed, message))
        }
    }
}

fn write_all(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}
