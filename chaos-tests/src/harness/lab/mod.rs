//! A lab with real shared storage: two hosts and an NFS server, which are Linux guests under QEMU's software emulation.
//! The member and the `sdm` commands run on this machine, and the workers run in the hosts. `lab/lab.sh` builds and
//! boots the guests.
//!
//! The storage and the member are on separate networks, so a host can lose either link alone. Unless a scenario says
//! otherwise, the hosts mount with `soft`, and version 3 also with `nolock`, as oVirt does. The server's lease and
//! grace times are then 10 s.
//!
//! - `guests`: power, links and shell commands
//! - `exports`: the NFS server and the hosts' mounts
//! - `cluster`: the member, the workers and `sdm` commands
//! - `libvirt`: libvirt and QEMU in the hosts
//! - `child`: ties processes on this machine to the harness
//!
//! Every process of the lab dies with the thread that started it, and the networks go with the last process. A killed
//! run therefore leaves only its directory, which the janitor removes.

mod child;
mod cluster;
mod exports;
mod guests;
mod libvirt;

pub use cluster::User;
pub use cluster::text;
pub use exports::Export;
pub use exports::Version;
pub use guests::Guest;
pub use guests::Link;

use crate::harness::daemon::Daemon;
use crate::harness::namespaces;
use anyhow::Context;
use anyhow::Result;
use anyhow::bail;
use anyhow::ensure;
use child::die_with_thread;
use sdm_demo_support::Process;
use sdm_test_processes::find_tool;
use sdm_test_processes::run_tool;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::process::Stdio;
use std::time::Duration;
use std::time::Instant;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/lab.sh");

/// The deadline of every command and wait. It only ends a run that hangs, so it is far above the slowest step: a soft
/// mount of version 4.2 needs about three minutes to fail a write.
const TIMEOUT: Duration = Duration::from_secs(480);

const POLL: Duration = Duration::from_millis(250);

/// Why this machine cannot run the lab, or `None` if it can.
pub fn missing() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("the lab's networks require root".to_owned());
    }
    let is_debian_12 = std::fs::read_to_string("/etc/debian_version").is_ok_and(|version| version.starts_with("12."));
    if !is_debian_12 || !cfg!(target_arch = "x86_64") {
        return Some("the guests are built from the packages of Debian 12 on amd64".to_owned());
    }
    let tools = [("ip", "iproute2"), ("mkfs.ext4", "e2fsprogs"), ("qemu-img", "qemu-utils"), ("xz", "xz-utils")];
    if let Some((tool, package)) = tools.iter().find(|(tool, _)| find_tool(tool).is_none()) {
        return Some(format!("{tool} is not installed (package {package})"));
    }
    let probe = "PATH=$PATH:/usr/sbin; ip link add net0 type bridge && ip tuntap add tap0 mode tap";
    let probed = run_tool("unshare", &["--net".as_ref(), "sh".as_ref(), "-c".as_ref(), probe.as_ref()]);
    probed.err().map(|error| format!("cannot create a network namespace with a bridge and a tap device: {error:#}"))
}

/// What the labs of one run share.
#[derive(Clone, Debug)]
pub struct Equipment {
    /// The directory with QEMU and the guests' packages.
    packages: PathBuf,
    /// The directory with libvirt and the QEMU that it starts.
    libvirt: PathBuf,
    sdm: PathBuf,
}

impl Equipment {
    /// Downloads the packages unless they are cached. This needs the machine's network, so it precedes the first lab.
    pub fn prepare(packages: &Path, libvirt: &Path, sdm: &Path) -> Result<Self> {
        let sdm = sdm.canonicalize().with_context(|| format!("opening the sdm binary {}", sdm.display()))?;
        let equipment = Self { packages: std::path::absolute(packages)?, libvirt: std::path::absolute(libvirt)?, sdm };
        for script in [SCRIPT, libvirt::SCRIPT] {
            let mut command = Command::new(script);
            command.arg("prepare").env("LAB_DIR", &equipment.packages).env("LIBVIRT_DIR", &equipment.libvirt);
            let status = command.status().with_context(|| format!("starting {script}"))?;
            ensure!(status.success(), "{script} prepare failed ({status})");
        }
        Ok(equipment)
    }

    fn script(&self) -> Command {
        let mut command = Command::new(SCRIPT);
        command.env("LAB_DIR", &self.packages);
        command
    }
}

/// The exit code of a command, and what it printed.
#[derive(Clone, Debug)]
pub struct Output {
    pub code: i32,
    pub text: String,
}

impl Output {
    fn success(self, command: &str) -> Result<String> {
        ensure!(self.code == 0, "`{command}` exited with {}: {}", self.code, self.text.trim());
        Ok(self.text.trim().to_owned())
    }
}

/// A running lab. Dropping it ends its processes and keeps its directory.
#[derive(Debug)]
pub struct Lab {
    equipment: Equipment,
    dir: PathBuf,
    guests: BTreeMap<Guest, RefCell<Process>>,
    exports: Vec<Export>,
    libvirt_hosts: BTreeSet<Guest>,
    member: Option<Daemon>,
    transcript: File,
    begun: Instant,
}

impl Lab {
    /// Boots the guests and starts the member, with no exports and no workers. This thread moves to a new network
    /// namespace.
    pub fn start(equipment: &Equipment, dir: &Path) -> Result<Self> {
        namespaces::own_network().context("creating a network namespace")?;
        let mut lab = Self {
            equipment: equipment.clone(),
            dir: dir.to_owned(),
            guests: BTreeMap::new(),
            exports: Vec::new(),
            libvirt_hosts: BTreeSet::new(),
            member: None,
            transcript: File::create(dir.join("transcript.txt"))?,
            begun: Instant::now(),
        };
        lab.execute(equipment.script().arg("setup").arg(dir))?.success("lab.sh setup")?;
        let program = dir.join("programs/sdm");
        std::fs::hard_link(&equipment.sdm, &program).or_else(|_| std::fs::copy(&equipment.sdm, &program).map(drop))?;
        lab.boot(&[Guest::A, Guest::B, Guest::Server])?;
        lab.start_member()?;
        Ok(lab)
    }

    /// The directory that the guests see as `/share`. Commands on this machine run in it.
    pub fn share(&self) -> PathBuf {
        self.dir.join("share")
    }

    /// Prints a step of the scenario, and adds it to the transcript.
    pub fn step(&self, what: &str) {
        println!("  {:5.1} s  {what}", self.begun.elapsed().as_secs_f64());
        self.record(&format!("== {what}"));
    }

    fn record(&self, text: &str) {
        // A full disk will fail the scenario in a clearer way.
        _ = writeln!(&self.transcript, "[{:7.2}] {}", self.begun.elapsed().as_secs_f64(), text.trim_end());
    }

    /// Polls until `reached` returns a value. An error ends the wait.
    pub fn wait_for<T>(&self, what: &str, mut reached: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let begun = Instant::now();
        while begun.elapsed() < TIMEOUT {
            if let Some(value) = reached().with_context(|| format!("waiting until {what}"))? {
                return Ok(value);
            }
            // Long waits poll less often, which leaves the processor to the guests.
            std::thread::sleep((begun.elapsed() / 20).clamp(POLL, 4 * POLL));
        }
        bail!("waited {TIMEOUT:?} until {what}")
    }

    pub fn wait_until(&self, what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
        self.wait_for(what, || Ok(holds()?.then_some(())))
    }

    /// Runs a shell command on this machine, which must succeed, and returns its standard output.
    pub fn run_here(&self, command: &str) -> Result<String> {
        let script = format!("PATH=$PATH:/usr/sbin; {command}");
        self.execute(Command::new("bash").args(["-eo", "pipefail", "-c", &script]).current_dir(self.share()))?
            .success(command)
    }

    /// Runs a program on this machine. The text is its standard output, or its standard error if it failed without any.
    fn execute(&self, command: &mut Command) -> Result<Output> {
        let (stdout, stderr) = (self.dir.join("stdout"), self.dir.join("stderr"));
        let argv: Vec<_> = command.get_args().map(|word| word.to_string_lossy().into_owned()).collect();
        let program = Path::new(command.get_program()).file_name().unwrap_or_default();
        let line = format!("{} {}", program.display(), argv.join(" "));
        self.record(&format!("$ {line}"));
        command.stdin(Stdio::null()).stdout(File::create(&stdout)?).stderr(File::create(&stderr)?);
        die_with_thread(command);
        let child = command.spawn().with_context(|| format!("starting `{line}`"))?;
        let status = Process::without_log(child).wait_for_exit(TIMEOUT);
        let status = status.with_context(|| format!("`{line}` did not end within {TIMEOUT:?}"))?;
        // A process that a signal ended has no code.
        let code = status.code().unwrap_or(-1);
        let read = |path| std::fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (stdout, stderr) = (read(&stdout)?, read(&stderr)?);
        self.record(&format!("exit {code}: {stderr}{stdout}"));
        Ok(Output { code, text: if code != 0 && stdout.is_empty() { stderr } else { stdout } })
    }

    /// Lets a person look around. `sdm` reaches the member, and `lab.sh run GUEST COMMAND` reaches a guest.
    pub fn open_shell(&self) -> Result<()> {
        let path = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}/programs:{}:{path}", self.dir.display(), SCRIPT.trim_end_matches("/lab.sh"));
        self.client("bash").env("PATH", path).status()?;
        Ok(())
    }
}
