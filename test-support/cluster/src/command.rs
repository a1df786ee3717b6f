//! Runs `sdm` commands as an operator would, and checks the form of their results and errors.

use rustix::process::Signal;
use sdm_demo_support::Process;
use sdm_test_processes::built_program;
use sdm_test_processes::spawn;
use serde_json::Value;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::process::ExitStatus;
use std::process::Stdio;
use std::thread::JoinHandle;
use std::time::Duration;
use std::time::Instant;

/// Timeout for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);

/// The time to exit for a command that has run beside a slow test, and has just been told to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs commands with a list of endpoints and a secret.
#[derive(Debug, Clone, Default)]
pub struct Sdm {
    /// Tried in this order.
    pub endpoints: Vec<String>,
    pub secret: Option<PathBuf>,
    /// The directory of a TLS identity.
    pub tls: Option<PathBuf>,
    /// A command that runs the binary, such as one that enters a namespace. May be empty.
    pub launcher: Vec<String>,
}

/// A running command.
#[must_use = "dropping it kills the command"]
pub struct Started {
    line: String,
    process: Process,
    begun: Instant,
    stdout: Option<JoinHandle<String>>,
    stderr: Option<JoinHandle<String>>,
}

/// A command that has ended.
#[derive(Debug)]
#[must_use = "a test must check the result of each command"]
pub struct Finished {
    /// The command line.
    pub line: String,
    /// Exit code; 128 and the signal for one that was killed.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
    pub took: Duration,
}

/// The error object of a command that failed.
#[derive(Debug)]
pub struct Refused {
    /// The command line.
    pub line: String,
    pub code: i32,
    /// The object under `error`.
    pub error: Value,
}

/// Environment variable that overrides the binary under test.
const BINARY: &str = "SDM_TEST_BINARY";

/// The binary under test, without the user's own configuration file and sdm environment variables.
pub fn program() -> Command {
    launched(&[], None)
}

/// Splits a command line that has no quotes.
pub fn split_arguments(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Like `program`, as the argument of a launcher, and optionally with another binary.
pub(super) fn launched(launcher: &[String], binary: Option<&Path>) -> Command {
    let under_test = std::env::var_os(BINARY).unwrap_or_else(|| built_program().into());
    let mut argv = launcher.iter().map(OsString::from).chain([binary.map_or(under_test, OsString::from)]);
    let mut command = Command::new(argv.next().expect("there is the binary"));
    command.args(argv);
    for name in ["SDM_ENDPOINTS", "SDM_SECRET_FILE", "SDM_TLS_DIR", "SDM_FAILPOINTS", "RUST_LOG"] {
        command.env_remove(name);
    }
    let is_override = |name: &str| name.starts_with("SDM_MEMBER_") || name.starts_with("SDM_WORKER_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_override(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    command.env("SDM_CONFIG", "none");
    command
}

impl Sdm {
    /// Starts a command, with `-o json`.
    pub fn start(&self, arguments: &[&str]) -> Started {
        self.start_as(&["-o", "json"], arguments)
    }

    /// Starts a command with human-readable output.
    pub fn start_for_people(&self, arguments: &[&str]) -> Started {
        self.start_as(&[], arguments)
    }

    /// A command with these first arguments, the endpoints and the secret.
    pub fn command(&self, first: &[&str]) -> Command {
        let mut command = launched(&self.launcher, None);
        command.args(first);
        if !self.endpoints.is_empty() {
            command.args(["--endpoints", &self.endpoints.join(",")]);
        }
        if let Some(secret) = &self.secret {
            command.arg("--secret-file").arg(secret);
        }
        if let Some(identity) = &self.tls {
            command.arg("--tls-dir").arg(identity);
        }
        command
    }

    fn start_as(&self, form: &[&str], arguments: &[&str]) -> Started {
        self.start_with(form, arguments, |_| {})
    }

    /// Starts a command after `prepare` has changed its environment or its standard input.
    pub fn start_with(&self, form: &[&str], arguments: &[&str], prepare: impl FnOnce(&mut Command)) -> Started {
        let mut command = self.command(form);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        prepare(&mut command);
        Started::new(format!("sdm {}", arguments.join(" ")), command)
    }

    /// Runs a command to its end, with `-o json`.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> Finished {
        self.start(arguments).finish()
    }

    /// Runs a command to completion with human-readable output.
    #[track_caller]
    pub fn run_for_people(&self, arguments: &[&str]) -> Finished {
        self.start_for_people(arguments).finish()
    }

    /// The result of a command that must succeed.
    #[track_caller]
    pub fn done(&self, arguments: &[&str]) -> Value {
        self.run(arguments).result()
    }

    /// The error of a command that must fail.
    #[track_caller]
    pub fn refused(&self, arguments: &[&str]) -> Refused {
        self.run(arguments).refusal()
    }
}

/// Reads a pipe to its end, so that it never fills up.
fn drain(mut pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        _ = pipe.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

impl Started {
    /// Starts any program, and collects those of its outputs that are pipes. Messages call it `line`.
    pub fn new(line: String, command: Command) -> Self {
        let mut child = spawn(command);
        let (stdout, stderr) = (child.stdout.take().map(drain), child.stderr.take().map(drain));
        Self { line, process: Process::without_log(child), begun: Instant::now(), stdout, stderr }
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub fn is_running(&mut self) -> bool {
        self.process.exit_status().is_none()
    }

    /// Kills the command with SIGKILL. Panics if it had already ended.
    #[track_caller]
    pub fn kill(mut self) {
        self.process.kill();
        let finished = self.finish();
        assert_eq!(finished.code, 128 + Signal::KILL.as_raw(), "it ended before it was killed: {finished:?}");
    }

    /// Waits for the command to exit. Panics on timeout.
    #[track_caller]
    pub fn finish(mut self) -> Finished {
        let time_left = COMMAND_TIMEOUT.saturating_sub(self.begun.elapsed()).max(EXIT_TIMEOUT);
        let Some(status) = self.process.wait_for_exit(time_left) else {
            self.process.kill();
            let (stdout, stderr) = self.read_output();
            panic!("{}: hangs\n{stdout}{stderr}", self.line);
        };
        let took = self.begun.elapsed();
        let (stdout, stderr) = self.read_output();
        Finished { line: self.line, code: code_of(status), stdout, stderr, took }
    }

    fn read_output(&mut self) -> (String, String) {
        let read = |pipe: &mut Option<JoinHandle<String>>| pipe.take().and_then(|pipe| pipe.join().ok());
        (read(&mut self.stdout).unwrap_or_default(), read(&mut self.stderr).unwrap_or_default())
    }
}

fn code_of(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(-1)
}

impl Finished {
    /// Parses the JSON output. Panics if the command failed.
    #[track_caller]
    pub fn result(self) -> Value {
        let Self { line, code, stdout, stderr, .. } = self;
        assert_eq!(code, 0, "{line}\n{stdout}{stderr}");
        no_panic(&line, &stderr);
        serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{line}: {error}\n{stdout}{stderr}"))
    }

    /// Returns the error object. Panics if the command succeeded or the error is malformed.
    #[track_caller]
    pub fn refusal(self) -> Refused {
        let Self { line, code, stdout, stderr, .. } = self;
        assert!(code != 0, "{line}: was expected to fail\n{stdout}{stderr}");
        no_panic(&line, &stderr);
        // Progress lines may precede the error.
        let last = stderr.lines().last().unwrap_or_default();
        let whole: Value = serde_json::from_str(last)
            .unwrap_or_else(|error| panic!("{line}: exit {code}, no JSON: {error}\n{stdout}{stderr}"));
        let error = whole["error"].clone();
        assert_eq!(whole.as_object().map(serde_json::Map::len), Some(1), "{line}: {whole}");
        assert_eq!(error["exit_code"], code, "{line}: {error}");
        for key in ["class", "reason", "message", "hint", "blockers", "request_id"] {
            assert!(error.get(key).is_some(), "{line}: no {key} in {error}");
        }
        let reason = error["reason"].as_str().unwrap_or_default();
        let screams =
            !reason.is_empty() && reason.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
        assert!(screams, "{line}: {error}");
        assert!(!error["message"].as_str().unwrap_or_default().is_empty(), "{line}: {error}");
        assert_eq!(stdout, "", "{line}: results beside an error");
        Refused { line, code, error }
    }
}

#[track_caller]
fn no_panic(line: &str, stderr: &str) {
    assert!(!stderr.contains("panicked at"), "{line}\n{stderr}");
}

impl Refused {
    pub fn reason(&self) -> &str {
        self.error["reason"].as_str().unwrap_or_default()
    }

    pub fn message(&self) -> &str {
        self.error["message"].as_str().unwrap_or_default()
    }

    /// The hint; may be empty.
    pub fn hint(&self) -> &str {
        self.error["hint"].as_str().unwrap_or_default()
    }

    /// One line per blocker, with its kind, id and description.
    pub fn blockers(&self) -> Vec<String> {
        let line = |blocker: &Value| {
            let part = |key: &str| blocker[key].as_str().unwrap_or_default().to_owned();
            format!("{} {}: {}", part("kind"), part("id"), part("description"))
        };
        self.error["blockers"].as_array().map(|all| all.iter().map(line).collect()).unwrap_or_default()
    }

    /// Checks the exit code and the reason, that the message contains all `mentions`, and that there is a hint.
    #[track_caller]
    pub fn says(&self, code: i32, reason: &str, mentions: &[&str]) -> &Self {
        assert!(!self.hint().is_empty(), "{}: no hint: {}", self.line, self.error);
        self.states(code, reason, mentions)
    }

    /// Like `says`, but does not require a hint.
    #[track_caller]
    pub fn states(&self, code: i32, reason: &str, mentions: &[&str]) -> &Self {
        let Self { line, error, .. } = self;
        assert_eq!((self.code, self.reason()), (code, reason), "{line}: {error}");
        for mention in mentions {
            assert!(self.message().contains(mention), "{line}: the message does not mention {mention:?}: {error}");
        }
        self
    }
}
