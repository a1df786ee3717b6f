//! The step that keeps the host's own LVM away from a LUN and from the guests' disks.
//!
//! With a devices file, LVM uses only the listed devices, so the LUN must not be in it. Otherwise a filter is needed.
//! The filter only rejects these devices by name. A list of accepted devices could leave out one that the host boots from.

use super::steps::Steps;
use super::system;
use sdm_host_io::mapper::NODES;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::path::PathBuf;

const FILE: &str = "/etc/lvm/lvmlocal.conf";

/// Ends the one line of that file that sdm writes.
const MARK: &str = "# Written by `sdm host prepare`.";

pub fn prepare(steps: &mut Steps, wwid: &str, device: &str) {
    let is_installed = system::find_program("lvm").is_some();
    if !steps.require("lvm", "LVM is installed", is_installed, &system::install_hint("lvm2", "lvm2")) {
        return;
    }
    let requirement = |file: &str| format!("the host's LVM ignores {device} and the guests' disks ({file})");
    if let Some(file) = devices_file() {
        let remove = || system::run("lvm", &["lvmdevices", "--yes", "--deldev", device]).map(drop);
        steps.ensure("lvm_filter", &requirement(&file), || is_hidden(device), remove);
    } else if let Some(other) = second_filter() {
        let hint = format!(
            "only one of them has an effect; move the entries of sdm's line in {FILE} to the start of the filter in {other}, \
             and remove that line"
        );
        steps.require(
            "lvm_filter",
            &format!("LVM has one global_filter, and not sdm's beside one in {other}"),
            false,
            &hint,
        );
    } else {
        let is_met = || is_hidden(device) && hides_guests();
        steps.ensure("lvm_filter", &requirement(FILE), is_met, || add_to_filter(wwid, device));
    }
}

/// The file in which the site has set a filter after sdm has written its own.
fn second_filter() -> Option<&'static str> {
    let text = |file: &str| fs::read_to_string(file).unwrap_or_default();
    let sets_filter =
        |line: &str| !line.ends_with(MARK) && line.split('#').next().is_some_and(|code| code.contains("global_filter"));
    let other = [FILE, "/etc/lvm/lvm.conf"].into_iter().find(|file| text(file).lines().any(sets_filter));
    if text(FILE).contains(MARK) { other } else { None }
}

/// The list of devices that LVM uses instead of its filters. Enterprise Linux has one by default.
fn devices_file() -> Option<String> {
    let setting = |key: &str| {
        let line = system::run("lvm", &["lvmconfig", "--typeconfig", "full", &format!("devices/{key}")]).ok()?;
        system::value_in(&line, key).map(str::to_owned)
    };
    if setting("use_devicesfile")? != "1" {
        return None;
    }
    Some(format!("/etc/lvm/devices/{}", setting("devicesfile")?)).filter(|file| Path::new(file).is_file())
}

fn hides_guests() -> bool {
    system::run("lvm", &["lvmconfig", "devices/global_filter"]).is_ok_and(|filter| rejects_guests(&filter))
}

/// Whether a filter rejects the guests' disks by their directory, or rejects everything that it does not list.
fn rejects_guests(filter: &str) -> bool {
    let mut rejected = quoted_entries(filter).filter_map(|entry| entry.strip_prefix('r'));
    rejected.any(|pattern| {
        let without_delimiters = pattern.get(1..pattern.len().saturating_sub(1));
        pattern.contains(NODES) || without_delimiters == Some(".*")
    })
}

/// The parts of a line that are between double quotes.
fn quoted_entries(line: &str) -> impl Iterator<Item = &str> {
    line.split('"').skip(1).step_by(2)
}

fn is_hidden(device: &str) -> bool {
    let Ok(list) = system::run("lvm", &["lvmdiskscan"]) else { return false };
    let device = fs::canonicalize(device).ok();
    !list.lines().filter_map(|line| line.split_whitespace().next()).any(|name| fs::canonicalize(name).ok() == device)
}

/// The physical volumes that the host's LVM sees, other than the device and the guests' disks.
fn other_physical_volumes(device: &str) -> io::Result<BTreeSet<PathBuf>> {
    let list = system::run("lvm", &["pvs", "--noheadings", "--options", "pv_name"])?;
    let names = list.split_whitespace().filter(|name| !name.starts_with(NODES));
    let mut volumes: BTreeSet<_> = names.filter_map(|name| fs::canonicalize(name).ok()).collect();
    volumes.remove(&fs::canonicalize(device)?);
    Ok(volumes)
}

fn add_to_filter(wwid: &str, device: &str) -> io::Result<()> {
    // The WWID ends a name in /dev/disk/by-id. After a reboot, the kernel's name may be that of the host's own disk.
    let patterns = [format!("r|^{NODES}/|"), format!("r|[-/]{wwid}$|")];
    let before = fs::read_to_string(FILE).unwrap_or_default();
    // It fails if no filter is set.
    let has_filter = system::run("lvm", &["lvmconfig", "devices/global_filter"]).is_ok();
    let by_hand = || {
        let patterns = patterns.each_ref().map(|pattern| format!("\"{pattern}\"")).join(", ");
        format!("put {patterns} first in LVM's global_filter, and let no entry accept another name of {device}")
    };
    if has_filter && !before.contains(MARK) {
        return Err(io::Error::other(format!(
            "the host has a filter of its own, which was not changed; {}",
            by_hand()
        )));
    }
    let volumes = other_physical_volumes(device)?;
    system::write_file(FILE.as_ref(), &with_patterns(&before, &patterns), None)?;
    if is_hidden(device) && other_physical_volumes(device).is_ok_and(|after| after.is_superset(&volumes)) {
        return Ok(());
    }
    system::write_file(FILE.as_ref(), &before, None)?;
    Err(io::Error::other(format!("the filter did not have the intended effect, and was removed again; {}", by_hand())))
}

/// Adds the patterns to sdm's line, or adds that line.
fn with_patterns(text: &str, patterns: &[String]) -> String {
    let (own, mut lines): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.ends_with(MARK));
    let mut all: BTreeSet<&str> = own.into_iter().flat_map(quoted_entries).collect();
    all.extend(patterns.iter().map(String::as_str));
    let list: Vec<_> = all.iter().map(|pattern| format!("\"{pattern}\"")).collect();
    let line = format!("devices/global_filter = [ {} ] {MARK}", list.join(", "));
    lines.push(&line);
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_the_lun_alone_does_not_hide_the_guests() {
        let filters = [r#"=["r|-3a$|"]"#, r#"=["r|^/dev/sdm-volumes/|"]"#, r#"=["a|sda2|","r/.*/"]"#, r#"="a|.*|""#];
        assert_eq!(filters.map(rejects_guests), [false, true, true, false]);
    }

    #[test]
    fn a_second_lun_joins_the_first_in_one_line() {
        let first = with_patterns("local {\n}", &["r|a|".to_owned()]);
        let second = with_patterns(&first, &["r|b|".to_owned(), "r|a|".to_owned()]);
        assert_eq!(second, format!("local {{\n}}\ndevices/global_filter = [ \"r|a|\", \"r|b|\" ] {MARK}\n"));
    }
}
