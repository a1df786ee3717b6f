//! Runs external tools.

use crate::process::without_cargo_libraries;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use std::ffi::OsStr;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::process::Output;

/// The interpreter in `SDM_TEST_PYTHON`, or else `python3`.
pub fn python() -> Command {
    Command::new(std::env::var_os("SDM_TEST_PYTHON").unwrap_or_else(|| "python3".into()))
}

/// Searches PATH, and then sbin, where Debian installs mkfs and similar tools.
pub fn find_tool(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let admin = ["/usr/sbin", "/sbin", "/usr/local/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(admin).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Runs a tool. If it fails, the error has its output.
pub fn run_tool(tool: &str, arguments: &[&OsStr]) -> Result<()> {
    checked_stdout(tool, arguments).map(drop)
}

/// Runs a tool and returns its stdout. Panics if it fails.
#[track_caller]
pub fn run(tool: &str, arguments: &[&str]) -> String {
    match checked_stdout(tool, &os_strings(arguments)) {
        Ok(stdout) => stdout,
        Err(error) => panic!("{error:#}"),
    }
}

/// Runs a tool that may fail. Panics if it does not start.
pub fn try_run(tool: &str, arguments: &[&str]) -> Output {
    output(tool, &os_strings(arguments)).unwrap_or_else(|error| panic!("{error:#}"))
}

fn checked_stdout(tool: &str, arguments: &[&OsStr]) -> Result<String> {
    let Output { status, stdout, stderr } = output(tool, arguments)?;
    let stdout = String::from_utf8_lossy(&stdout);
    let stderr = String::from_utf8_lossy(&stderr);
    ensure!(status.success(), "{tool} {arguments:?}: {status}: {stdout}{}", stderr.trim_end());
    Ok(stdout.into_owned())
}

fn output(tool: &str, arguments: &[&OsStr]) -> Result<Output> {
    let program = find_tool(tool).with_context(|| format!("{tool} is not installed"))?;
    let output = without_cargo_libraries(&mut Command::new(program)).args(arguments).env("LC_ALL", "C").output();
    output.with_context(|| format!("running {tool} {arguments:?}"))
}

fn os_strings<'a>(arguments: &[&'a str]) -> Vec<&'a OsStr> {
    arguments.iter().copied().map(OsStr::new).collect()
}

/// Converts a UTF-8 path to an argument.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap_or_else(|| panic!("{} is not UTF-8", path.display()))
}
