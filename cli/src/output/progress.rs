//! Shows progress on stderr: a bar on a terminal, otherwise one line every few seconds.

use super::Format;
use super::bytes_text;
use super::is_verbose;
use super::one_line;
use super::percent_text;
use indicatif::ProgressBar;
use indicatif::ProgressDrawTarget;
use indicatif::ProgressStyle;
use sdm_proto::human::time_left_text;
use sdm_proto::wire::v1::Throttle;
use std::io::IsTerminal;
use std::io::Write;
use std::time::Duration;
use std::time::Instant;

/// Time between two plain lines.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Redraws per second.
const BAR_HZ: u8 = 8;

pub struct Progress {
    label: String,
    form: Form,
    shown: String,
    throttle: Option<Throttle>,
    /// Set until a change of the throttle has been shown.
    throttle_changed: bool,
}

enum Form {
    Bar(ProgressBar),
    Lines {
        last: Instant,
    },
    /// With JSON output, stderr carries only errors and warnings.
    Silent,
}

impl Progress {
    /// Starts showing progress under a label such as "move web-01".
    #[must_use]
    pub fn begin(label: &str, format: Format) -> Self {
        let form = if format != Format::Table {
            Form::Silent
        } else if std::io::stderr().is_terminal() {
            let target = ProgressDrawTarget::stderr_with_hz(BAR_HZ);
            let bar = ProgressBar::with_draw_target(None, target).with_prefix(one_line(label));
            bar.set_style(spinner_style());
            Form::Bar(bar)
        } else {
            Form::Lines { last: Instant::now() }
        };
        Self { label: one_line(label), form, shown: String::new(), throttle: None, throttle_changed: false }
    }

    /// Sets the pause or rate limit that is shown with the byte progress.
    pub fn throttle(&mut self, throttle: Option<&Throttle>) {
        self.throttle_changed |= self.throttle.as_ref() != throttle;
        self.throttle = throttle.cloned();
    }

    /// Shows the byte progress of a phase. A `per_second` of 0 means that the rate is unknown.
    pub fn bytes(&mut self, phase: &str, done: u64, total: u64, per_second: u64) {
        let (phase, per_second) = match &self.throttle {
            Some(throttle) => {
                (format!("{}; {phase}", throttle.description), if throttle.paused { 0 } else { per_second })
            }
            None => (phase.to_owned(), per_second),
        };
        let at_once = std::mem::take(&mut self.throttle_changed);
        match &self.form {
            Form::Bar(bar) => {
                if bar.length() != Some(total) {
                    bar.set_length(total);
                    bar.set_style(bar_style());
                }
                bar.set_message(one_line(&format!("{phase} {}", bytes_and_rate(done, total, per_second))));
                bar.set_position(done.min(total));
            }
            Form::Lines { .. } => {
                let amount = bytes_and_rate(done, total, per_second);
                self.line(&format!("{phase} {} ({amount})", percent_text(done, total)), at_once);
            }
            Form::Silent => {}
        }
    }

    /// Shows the progress of a phase whose total is unknown.
    pub fn count(&mut self, text: &str) {
        match &self.form {
            Form::Bar(bar) => bar.set_message(one_line(text)),
            Form::Lines { .. } | Form::Silent => self.line(text, false),
        }
    }

    /// Shows a state without byte counts. An existing bar keeps its position. Only `--verbose` prints a line for each
    /// change, so a short command prints none.
    pub fn state(&mut self, text: &str) {
        let changed = self.shown != text;
        text.clone_into(&mut self.shown);
        match &self.form {
            Form::Bar(bar) if changed => bar.set_message(one_line(text)),
            Form::Bar(_) | Form::Silent => {}
            Form::Lines { .. } => self.line(text, changed && is_verbose()),
        }
    }

    /// Prints a line without disturbing the bar.
    pub fn note(&mut self, text: &str) {
        let text = one_line(text);
        self.aside(|| write_line(&text));
    }

    /// Hides the bar while `write` writes to the terminal.
    pub fn aside(&mut self, write: impl FnOnce()) {
        match &self.form {
            Form::Bar(bar) => bar.suspend(write),
            Form::Lines { .. } => write(),
            Form::Silent => {}
        }
    }

    /// Clears the bar.
    pub fn end(&mut self) {
        if let Form::Bar(bar) = &self.form {
            bar.finish_and_clear();
        }
    }

    fn line(&mut self, text: &str, at_once: bool) {
        if let Form::Lines { last } = &mut self.form
            && (at_once || last.elapsed() >= LINE_INTERVAL)
        {
            *last = Instant::now();
            write_line(&format!("{}: {}", self.label, one_line(text)));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.end();
    }
}

// A closed stderr must not stop the operation.
fn write_line(text: &str) {
    _ = writeln!(std::io::stderr().lock(), "{text}");
}

fn bytes_and_rate(done: u64, total: u64, per_second: u64) -> String {
    let amount = format!("{} of {}", bytes_text(done), bytes_text(total));
    let Some(left) = time_left_text(done, total, per_second) else { return amount };
    format!("{amount}, {}/s, {left} left", bytes_text(per_second))
}

// Long messages are truncated, because a wrapped line cannot be redrawn.
const BAR_TEMPLATE: &str = "{prefix}  [{bar:20}] {percent:>3} %  {wide_msg}";
const SPINNER_TEMPLATE: &str = "{prefix}  {wide_msg}";

// The templates are constants and tested, so the fallback style is never expected.
fn bar_style() -> ProgressStyle {
    ProgressStyle::with_template(BAR_TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("##-")
}

fn spinner_style() -> ProgressStyle {
    ProgressStyle::with_template(SPINNER_TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_spinner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_templates_parse() {
        assert!(ProgressStyle::with_template(SPINNER_TEMPLATE).is_ok());
        assert!(ProgressStyle::with_template(BAR_TEMPLATE).is_ok());
    }

    #[test]
    fn remaining_time_is_derived_from_the_rate() {
        assert_eq!(bytes_and_rate(1 << 30, 3 << 30, 1 << 28), "1.0 GiB of 3.0 GiB, 256.0 MiB/s, 8.0s left");
        assert_eq!(bytes_and_rate(1, 2, 0), "1 B of 2 B");
    }
}
