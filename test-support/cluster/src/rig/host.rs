//! One libvirt host, as `chaos-tests/lab/libvirt.sh` runs it.

use super::Layout;
use super::Vm;
use crate::Cluster;
use crate::Finished;
use crate::Sdm;
use crate::Started;
use crate::program;
use rustix::process::Signal;
use sdm_demo_support::Process;
use sdm_test_processes::LoopDevice;
use sdm_test_processes::LoopMapper;
use sdm_test_processes::libvirt_dir;
use sdm_test_processes::send;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::process::Stdio;
use std::sync::Arc;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../chaos-tests/lab/libvirt.sh");

/// Lines of each log that are shown when a test fails.
const LINES_SHOWN: usize = 15;

/// The QEMU that a host runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Qemu {
    /// 10.0.2, whose mirror and active commit miss the guest's writes while they read the leaf's tables.
    Faulty,
    /// Debian 13's, which has the fix.
    Fixed,
}

impl Default for Qemu {
    /// The faulty one, unless `SDM_TEST_QEMU` is `fixed`.
    fn default() -> Self {
        match std::env::var("SDM_TEST_QEMU").unwrap_or_default().as_str() {
            "" | "faulty" => Self::Faulty,
            "fixed" => Self::Fixed,
            other => panic!("SDM_TEST_QEMU is {other:?}, instead of faulty or fixed"),
        }
    }
}

/// A host has its own /run, /etc, /var, host name and boot id. Dropping it kills all of its processes.
pub struct LibvirtHost {
    pub name: &'static str,
    /// Runs `sdm` on this host.
    pub sdm: Sdm,
    pub directory: PathBuf,
    gates: PathBuf,
    /// The worker's IP address, which also receives migrations.
    pub address: String,
    sanlock: bool,
    qemu: Qemu,
    luns: Vec<Arc<LoopDevice>>,
    mapper: Option<LoopMapper>,
    process: Option<Process>,
}

impl LibvirtHost {
    pub(super) fn start(cluster: &Cluster, name: &'static str, layout: Layout, luns: &[Arc<LoopDevice>]) -> Self {
        let directory = cluster.scratch().dir(&format!("hosts/{name}"));
        let launcher = [SCRIPT, "run", text(&directory)].map(str::to_owned).to_vec();
        let mut host = Self {
            name,
            sdm: Sdm { launcher, ..cluster.sdm() },
            directory,
            gates: cluster.scratch().dir(&format!("gates/{name}")),
            address: cluster.address_of(name).split(':').next().unwrap_or_default().to_owned(),
            sanlock: layout.sanlock,
            qemu: layout.qemu,
            luns: luns.to_vec(),
            mapper: None,
            process: None,
        };
        host.boot();
        host
    }

    pub(super) fn boot(&mut self) {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", SCRIPT, "host"]).arg(&self.directory).env("LIBVIRT_DIR", libvirt_dir());
        command.arg("--sdm").arg(program().get_program()).args(self.sanlock.then_some("--sanlock"));
        if self.qemu == Qemu::Fixed {
            command.arg("--fixed-qemu");
        }
        let log = self.directory.join("host.log");
        let process = self.process.insert(start_process(command, &log));
        let pid = format!("{}\n", process.pid());
        until("the host has started", || {
            assert!(process.exit_status().is_none(), "the host did not start: {}", process.output());
            let started = std::fs::read_to_string(self.directory.join("pid")).is_ok_and(|written| written == pid);
            if started { Ok(()) } else { Err(process.output()) }
        });
        self.script("wait", &[]);
        for lun in &self.luns {
            lun.make_node(&self.path(&lun.path)).expect("the host gets the LUN");
        }
        self.mapper = (!self.luns.is_empty()).then(|| LoopMapper::create(&self.path("/"), &self.directory));
    }

    #[track_caller]
    pub fn mapper(&self) -> &LoopMapper {
        self.mapper.as_ref().expect("the host runs, and the rig has a block domain")
    }

    /// Replaces the host's `/usr/bin/sdm`, which its hook runs.
    pub fn install(&self, binary: &Path) {
        self.script("run", &["ln", "-sfn", text(binary), "/usr/bin/sdm"]);
    }

    pub(super) fn crash(&mut self) {
        self.script("stop", &[]);
        self.mapper = None;
        self.process = None;
    }

    pub(super) fn worker_launcher(&self, failpoints: &str) -> Vec<String> {
        let gates = format!("SDM_FAILPOINT_GATES={}", self.gates.display());
        [self.sdm.launcher.clone(), vec!["env".to_owned(), gates, format!("SDM_FAILPOINTS={failpoints}")]].concat()
    }

    #[track_caller]
    fn script(&self, verb: &str, arguments: &[&str]) {
        let output = Command::new(SCRIPT).arg(verb).arg(&self.directory).args(arguments).output().expect("it starts");
        assert!(output.status.success(), "libvirt.sh {verb}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// The path by which the test reaches an absolute path of the host, such as `/run/sdm`.
    #[track_caller]
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.process.as_ref().expect("the host runs").pid()).into()
    }

    /// A command that runs a program on this host.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg("run").arg(&self.directory).arg(program).env("LC_ALL", "C.UTF-8");
        command
    }

    /// Starts a program on this host.
    pub fn start_program(&self, program: &str, arguments: &[&str]) -> Started {
        let mut command = self.command(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Started::new(format!("{program} {}", arguments.join(" ")), command)
    }

    /// Runs a `virsh` command that may fail.
    #[track_caller]
    pub fn try_virsh(&self, arguments: &[&str]) -> Finished {
        self.start_program("virsh", &[&["--quiet"], arguments].concat()).finish()
    }

    /// Runs a `virsh` command that must succeed, and returns its trimmed output.
    #[track_caller]
    pub fn virsh(&self, arguments: &[&str]) -> String {
        let finished = self.try_virsh(arguments);
        assert_eq!(finished.code, 0, "on {}: {finished:?}", self.name);
        finished.stdout.trim().to_owned()
    }

    /// Runs `sdm vm start`, and waits until the guest writes.
    #[track_caller]
    pub fn start_vm(&self, vm: &Vm) {
        self.sdm.done(&["vm", "start", &vm.xml_file()]);
        vm.await_writes(3);
    }

    /// Runs `virsh create` on the output of `sdm disk xml`, and waits until the guest writes.
    #[track_caller]
    pub fn start_vm_with_virsh(&self, vm: &Vm) {
        self.virsh(&["create", &vm.virsh_xml_file(&self.sdm)]);
        vm.await_writes(3);
    }

    /// Starts `virsh migrate --live` from this host, with further options.
    pub fn migrate(&self, vm: &Vm, target: &Self, options: &[&str]) -> Started {
        let uri = format!("qemu+unix:///system?socket={}", target.path("/run/libvirt/libvirt-sock").display());
        let stream = format!("tcp://{}", target.address);
        let fixed =
            ["migrate", "--live", vm.name(), &uri, "--migrateuri", &stream, "--listen-address", &target.address];
        self.start_program("virsh", &[&fixed[..], options].concat())
    }

    /// The state and its reason, such as `paused (user)`, or `None` if libvirt does not know the VM.
    #[track_caller]
    pub fn state(&self, vm: &Vm) -> Option<String> {
        let shown = self.try_virsh(&["domstate", "--reason", vm.name()]);
        // The second message means that the VM ended between two of virsh's calls.
        let is_unknown = ["failed to get domain", "Domain not found"].iter().any(|text| shown.stderr.contains(text));
        assert!(shown.code == 0 || is_unknown, "{shown:?}");
        (shown.code == 0).then(|| shown.stdout.trim().to_owned())
    }

    /// Waits until `state` starts with this text.
    #[track_caller]
    pub fn await_state(&self, vm: &Vm, wanted: &str) {
        until(&format!("{} is {wanted} on {}", vm.name(), self.name), || match self.state(vm) {
            Some(state) if state.starts_with(wanted) => Ok(()),
            state => Err(format!("{state:?}")),
        });
    }

    /// Makes a busy guest stop writing. A guest is busy when it starts.
    #[track_caller]
    pub fn make_idle(&self, vm: &Vm) {
        self.virsh(&["send-key", vm.name(), "KEY_I"]);
        until("the guest is idle", || if vm.output().ends_with("I\n") { Ok(()) } else { Err("it writes".to_owned()) });
    }

    /// Makes the guest write, and waits until it does.
    #[track_caller]
    pub fn make_busy(&self, vm: &Vm) {
        self.virsh(&["send-key", vm.name(), "KEY_B"]);
        vm.await_writes(3);
    }

    /// The process id of the VM's QEMU, if it runs on this host.
    pub fn qemu_pid(&self, vm: &Vm) -> Option<u32> {
        self.process.as_ref()?;
        // libvirt escapes the name of this file as if it were XML.
        let name = quick_xml::escape::escape(vm.name());
        let written = std::fs::read_to_string(self.path(&format!("/run/libvirt/qemu/{name}.pid"))).ok()?;
        let pid: u32 = written.trim().parse().ok()?;
        let arguments = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        arguments.contains(&vm.guest.id.to_string()).then_some(pid)
    }

    /// Kills the VM's QEMU with SIGKILL, and waits until all of its threads have exited.
    #[track_caller]
    pub fn kill_qemu(&self, vm: &Vm) {
        let pid = self.qemu_pid(vm).unwrap_or_else(|| panic!("{} does not run on {}", vm.name(), self.name));
        send(pid, Signal::KILL);
        until("QEMU has exited", || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            let living = threads.filter(|thread| thread.path().join("ns/uts").exists()).count();
            if living == 0 { Ok(()) } else { Err(format!("{living} threads")) }
        });
    }

    /// Kills libvirtd with SIGKILL. The guests continue.
    #[track_caller]
    pub fn kill_libvirtd(&self) {
        self.script("libvirtd", &["kill"]);
    }

    /// Kills libvirtd if it runs, starts it, and waits until it responds.
    #[track_caller]
    pub fn restart_libvirtd(&self) {
        self.script("libvirtd", &["restart"]);
    }

    /// Holds the next process of the worker that reaches this failpoint, until the gate is dropped.
    pub fn gate(&self, failpoint: &str) -> Gate {
        let armed = self.gates.join(failpoint);
        std::fs::write(&armed, "").expect("the gate is created");
        Gate { armed, reached: self.gates.join(format!("{failpoint}.reached")) }
    }

    /// Holds libvirt after sdm's hook has run for this operation, such as `prepare`, until the gate is dropped.
    pub fn hook_gate(&self, operation: &str) -> Gate {
        // libvirt runs the hooks in the order of their names.
        let hook = self.path("/etc/libvirt/hooks/qemu.d/test-gate");
        if !hook.exists() {
            let script = format!(
                "#!/bin/sh\ncat >/dev/null\ngate='{}'/hook.$2\nmv \"$gate\" \"$gate.reached\" 2>/dev/null || exit 0\n\
                 while [ -e \"$gate.reached\" ]; do sleep 0.02; done\n",
                self.gates.display()
            );
            std::fs::write(&hook, script).expect("the hook is written");
            std::fs::set_permissions(&hook, Permissions::from_mode(0o755)).expect("the hook becomes executable");
        }
        self.gate(&format!("hook.{operation}"))
    }

    fn print_logs(&self) {
        let guests = std::fs::read_dir(self.directory.join("var/log/libvirt/qemu")).into_iter().flatten().flatten();
        let own = ["host.log", "libvirtd.log"].map(|name| self.directory.join(name));
        for log in own.into_iter().chain(guests.map(|entry| entry.path())) {
            print_end(&log);
        }
    }
}

/// The time from each of a VM's Suspended events to the next Resumed event, in the output of `virsh event --timestamp`.
pub fn pauses_ms(events: &str, vm: &str) -> Vec<f64> {
    let times = |event: &str| -> Vec<jiff::Timestamp> {
        let marker = format!(": event 'lifecycle' for domain '{vm}': {event}");
        events.lines().filter_map(|line| line.split_once(&marker)?.0.parse().ok()).collect()
    };
    let pauses = times("Suspended").into_iter().zip(times("Resumed"));
    pauses.map(|(from, to)| to.duration_since(from).as_millis_f64()).collect()
}

fn print_end(log: &Path) {
    let content = std::fs::read_to_string(log).unwrap_or_default();
    // QEMU's log starts with its command line.
    let lines: Vec<&str> = content.lines().filter(|line| !line.ends_with('\\')).collect();
    eprintln!("---- {}\n{}", log.display(), lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n"));
}

impl Drop for LibvirtHost {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        // A panic here could abort the test program, and hide the test's own failure.
        let stopped = Command::new(SCRIPT).arg("stop").arg(&self.directory).status();
        if !stopped.as_ref().is_ok_and(|status| status.success()) {
            eprintln!("libvirt.sh stop {}: {stopped:?}", self.directory.display());
        }
    }
}

/// A failpoint at which one process waits until this is dropped.
#[must_use]
pub struct Gate {
    armed: PathBuf,
    reached: PathBuf,
}

impl Gate {
    pub fn is_reached(&self) -> bool {
        self.reached.exists()
    }

    #[track_caller]
    pub fn await_reached(&self) {
        until(&format!("the worker reaches {}", self.armed.display()), || {
            if self.is_reached() { Ok(()) } else { Err("it has not; only a debug build has failpoints".to_owned()) }
        });
    }

    /// Lets the process continue.
    pub fn open(self) {}
}

impl Drop for Gate {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.armed);
        _ = std::fs::remove_file(&self.reached);
    }
}
