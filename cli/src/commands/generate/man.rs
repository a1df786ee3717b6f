//! Manual pages. clap_mangen formats the options and subcommands. This file adds the notes, examples and exit codes,
//! which clap_mangen would run together in one paragraph.

use crate::output::EXIT_CODES;
use crate::output::utc_text;
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::Roff;
use clap_mangen::roff::roman;
use std::io;
use std::path::Path;
use std::time::SystemTime;

/// Writes the pages of a built command and of all its visible subcommands.
pub fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    // Unlike the default synopsis, the usage line shows the values of options.
    let usage = command.clone().render_usage().to_string().replacen("Usage: ", "", 1);
    let plain = command.clone().override_usage(usage).after_help(None::<&str>).after_long_help(None::<&str>);
    let man = Man::new(plain).title(name.to_uppercase()).date(date()).manual("sdm manual");
    let mut page = Vec::new();
    man.source(concat!("sdm ", env!("CARGO_PKG_VERSION"))).render(&mut page)?;
    closing_sections(command, name).to_writer(&mut page)?;
    std::fs::write(dir.join(format!("{name}.1")), page)?;
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| write_pages(sub, dir))
}

/// Today, or the day of `SOURCE_DATE_EPOCH` in a reproducible build.
fn date() -> String {
    let fixed = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|text| text.parse::<u64>().ok());
    let seconds = fixed.unwrap_or_else(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    utc_text(seconds.saturating_mul(1000)).chars().take("YYYY-MM-DD".len()).collect()
}

fn closing_sections(command: &Command, name: &str) -> Roff {
    let mut roff = Roff::new();
    let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (notes, examples) = after.split_at(after.find("Example").unwrap_or(after.len()));
    if !notes.is_empty() {
        roff.control("SH", ["NOTES"]);
        for line in notes.lines().filter(|line| !line.is_empty()) {
            roff.control("PP", []).text([roman(line.trim())]);
        }
    }
    if let Some((_, examples)) = examples.split_once(':') {
        roff.control("SH", ["EXAMPLES"]).control("nf", []);
        for line in examples.trim().lines() {
            roff.text([roman(line.trim())]);
        }
        roff.control("fi", []);
    }
    if let Some(parent) = name.strip_suffix(command.get_name()).and_then(|rest| rest.strip_suffix('-')) {
        roff.control("SH", ["SEE ALSO"]).control("BR", [parent, "(1)"]);
    } else {
        roff.control("SH", ["EXIT STATUS"]);
        for (_, number, meaning) in EXIT_CODES {
            roff.control("TP", []).text([roman(number.to_string())]).text([roman(*meaning)]);
        }
        roff.control("SH", ["SEE ALSO"]).text([roman("The manual is in /usr/share/doc/sdm.")]);
    }
    roff
}
