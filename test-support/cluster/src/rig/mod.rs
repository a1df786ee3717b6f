//! A cluster whose workers run on libvirt hosts, with two domains and guests that write to sdm disks.
//!
//! ```ignore
//! let Some(rig) = Rig::start(Layout::default()) else { return };
//! let vm = rig.running_vm("web", &["root"]);
//! rig.sdm.done(&["disk", "move", "root", "--to", DOMAIN_2]);
//! vm.await_writes(5);
//! rig.verify(&[&vm]);
//! ```
//!
//! - `host`: one libvirt host, and the failpoints of its worker.
//! - `vm`: one guest, and its acknowledged writes.
//! - `large_disks`: disks and storage on which a live operation can lose writes.
//! - `verify`: checks the writes and the storage.

mod host;
mod large_disks;
mod verify;
mod vm;

pub use host::Gate;
pub use host::LibvirtHost;
pub use host::Qemu;
pub use host::pauses_ms;
pub use large_disks::BYTES_PER_TABLE;
pub use large_disks::MEDIUM_DISK_BYTES;
pub use sdm_demo_support::guest::LARGE_DISK_BYTES;
pub use vm::Vm;

use crate::Cluster;
use crate::Sdm;
use crate::Topology;
use crate::list;
use crate::text_of;
use sdm_test_processes::LoopDevice;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

pub const HOST_1: &str = "host-1";
pub const HOST_2: &str = "host-2";
pub const DOMAIN_1: &str = "d1";
pub const DOMAIN_2: &str = "d2";

/// The size of the disks that [`Rig::create_vm`] creates.
pub const DISK_BYTES: u64 = 64 << 20;

/// The extent size of a block domain.
pub const EXTENT_BYTES: u64 = 1 << 20;
/// The settings `thin_headroom` and `thin_reserve` of a rig with a block domain.
pub const HEADROOM_EXTENTS: u64 = 2;
pub const RESERVE_EXTENTS: u64 = 16;
/// What the extents of a new LUN contain.
const OLD_BYTE: u8 = 0xa5;

/// What a rig consists of. The default is one member and one host.
#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub members: usize,
    /// One or two.
    pub hosts: usize,
    /// Whether the hosts run sanlock as libvirt's lock manager, and have joined the lockspaces of both domains.
    pub sanlock: bool,
    /// Puts the second domain on a file system of this size.
    pub small_second_domain: Option<u64>,
    /// Makes the first domain a block domain on a loop device.
    pub block_first_domain: bool,
    /// Gives the hosts a second loop device, which is in no domain.
    pub spare_lun: bool,
    /// Puts the first domain on a file system that takes 2 ms for each read.
    pub slow_first_domain: bool,
    pub qemu: Qemu,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            members: 1,
            hosts: 1,
            sanlock: false,
            small_second_domain: None,
            block_first_domain: false,
            spare_lun: false,
            slow_first_domain: false,
            qemu: Qemu::default(),
        }
    }
}

impl Layout {
    pub fn two_hosts() -> Self {
        Self { hosts: 2, ..Self::default() }
    }

    /// For tests of the active commits that sdm avoids on a faulty QEMU.
    pub fn fixed_qemu() -> Self {
        Self { qemu: Qemu::Fixed, ..Self::default() }
    }

    pub fn block() -> Self {
        Self { block_first_domain: true, ..Self::default() }
    }
}

/// Dropping it kills all of its processes.
pub struct Rig {
    // Declared before the cluster, so that they end before its directory is removed.
    hosts: Vec<LibvirtHost>,
    _mounts: Vec<Mount>,
    layout: Layout,
    /// Its workers are the hosts' workers: `cluster.kill(HOST_1)` kills only the worker.
    pub cluster: Cluster,
    /// Runs commands on the first host.
    pub sdm: Sdm,
    /// The path of the device that [`Layout::spare_lun`] adds.
    pub spare_lun: Option<String>,
}

impl Rig {
    /// Returns `None`, after printing a notice, if this machine cannot run the test.
    pub fn start(layout: Layout) -> Option<Self> {
        Self::start_with(layout, None)
    }

    /// Like `start`, with another binary for the members, the workers and the hooks.
    pub fn start_with(layout: Layout, binary: Option<&Path>) -> Option<Self> {
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test of VMs");
        let mut needs = vec![Need::Libvirt, Need::Tool("qemu-img"), Need::Tool("setpriv")];
        needs.extend(layout.small_second_domain.map(|_| Need::Device("/dev/loop-control")));
        if layout.block_first_domain || layout.slow_first_domain {
            needs.extend([Need::Device("/dev/loop-control"), Need::Device("/dev/fuse"), Need::Tool("losetup")]);
        }
        (ready(test, &[Need::Root]) && ready(test, &needs)).then(|| Self::start_here(layout, binary))
    }

    fn start_here(layout: Layout, binary: Option<&Path>) -> Self {
        let names = &[HOST_1, HOST_2][..layout.hosts];
        let workers: Vec<(&str, &[&str])> = names.iter().map(|name| (*name, &[][..])).collect();
        let mut cluster =
            Cluster::prepare(&Topology { members: layout.members, ..Topology::standard() }.hosts(&workers).http());
        cluster.use_binary(binary.map(Path::to_owned));
        // A host sees only the mounts that are older than itself.
        let mut mounts = Vec::new();
        if let Some(bytes) = layout.small_second_domain {
            mounts.push(Mount::small_ext4(&cluster.path(DOMAIN_2), bytes));
        }
        if layout.slow_first_domain {
            mounts.push(large_disks::mount_slow_storage(&cluster.path(DOMAIN_1)));
        }
        for name in cluster.member_names() {
            cluster.start_node(&name);
        }
        let mut luns = Vec::from_iter(layout.block_first_domain.then(|| Arc::new(create_lun(&cluster.path(DOMAIN_1)))));
        let spare = layout.spare_lun.then(|| Arc::new(create_spare_lun(&cluster.path("spare-lun"))));
        let spare_lun = spare.as_ref().map(|lun| lun.path.clone());
        luns.extend(spare);
        let hosts: Vec<_> = names.iter().map(|name| LibvirtHost::start(&cluster, name, layout, &luns)).collect();
        if let Some(binary) = binary {
            for host in &hosts {
                host.install(binary);
            }
        }
        cluster.await_members(layout.members);
        let mut rig = Self { sdm: hosts[0].sdm.clone(), hosts, _mounts: mounts, layout, cluster, spare_lun };
        for name in names {
            rig.cluster.add_options(name, &["--vms"]);
            rig.start_worker(name);
        }
        for domain in [DOMAIN_1, DOMAIN_2] {
            match luns.first().filter(|_| domain == DOMAIN_1) {
                Some(lun) => rig.create_block_domain(lun),
                None => _ = rig.cluster.make_domain(domain),
            }
            rig.cluster.await_reach(domain, names);
            if layout.sanlock {
                rig.sdm.done(&["domain", "sanlock", "enable", domain, "--io-timeout", "1s"]);
            }
        }
        if layout.sanlock {
            for name in names {
                rig.await_lockspaces(name);
            }
        }
        rig
    }

    fn create_block_domain(&self, lun: &LoopDevice) {
        let options = ["--extent-size", &EXTENT_BYTES.to_string(), "--volumes", "16", "--no-sanlock"];
        self.sdm.done(&[&["domain", "create", DOMAIN_1, "--device", &lun.path], &options[..]].concat());
        for (key, extents) in [("thin_headroom", HEADROOM_EXTENTS), ("thin_reserve", RESERVE_EXTENTS)] {
            self.sdm.done(&["settings", "set", key, &extents.to_string()]);
        }
    }

    /// The URI of each host's libvirt, with %n for its name. Also the options that virsh needs to migrate here.
    pub fn migration_settings(&self) -> (String, String) {
        for host in &self.hosts {
            std::os::unix::fs::symlink(
                host.path("/run/libvirt/libvirt-sock"),
                self.cluster.path(&format!("{}.sock", host.name)),
            )
            .expect("a link");
        }
        let (socket, address) = (self.cluster.path("%n.sock"), &self.hosts[0].address);
        (
            format!("qemu+unix:///system?socket={}", socket.display()),
            format!("--migrateuri tcp://{address} --listen-address {address}"),
        )
    }

    fn is_block(&self, domain: &str) -> bool {
        self.layout.block_first_domain && domain == DOMAIN_1
    }

    #[track_caller]
    pub fn host(&self, name: &str) -> &LibvirtHost {
        self.hosts.iter().find(|host| host.name == name).unwrap_or_else(|| panic!("there is no {name}"))
    }

    fn host_mut(&mut self, name: &str) -> &mut LibvirtHost {
        self.hosts.iter_mut().find(|host| host.name == name).unwrap_or_else(|| panic!("there is no {name}"))
    }

    /// Describes a guest that writes to these existing disks, without starting it.
    pub fn vm(&self, name: &str, disks: &[&str]) -> Vm {
        let mut vm = Vm::create(self.cluster.scratch(), name, disks);
        for disk in list(&self.cluster.sdm(), "disk") {
            if disk["volumes"][0]["preallocated"] == false {
                vm.sparse_disks.extend(disk["name"].as_str().map(str::to_owned));
            }
        }
        vm
    }

    /// Like `vm`, and creates the disks in the first domain, raw and sparse.
    #[track_caller]
    pub fn create_vm(&self, name: &str, disks: &[&str]) -> Vm {
        self.create_vm_with_size(name, disks, DISK_BYTES)
    }

    /// Like `create_vm`, with disks of this size.
    #[track_caller]
    pub fn create_vm_with_size(&self, name: &str, disks: &[&str], bytes: u64) -> Vm {
        let size = bytes.to_string();
        for disk in disks {
            self.sdm.done(&["disk", "create", disk, "--domain", DOMAIN_1, "--size", &size, "--format", "raw"]);
        }
        self.vm(name, disks)
    }

    /// Like `create_vm`, and starts the guest on the first host.
    #[track_caller]
    pub fn running_vm(&self, name: &str, disks: &[&str]) -> Vm {
        let vm = self.create_vm(name, disks);
        self.host(HOST_1).start_vm(&vm);
        vm
    }

    /// The process id of the VM's QEMU, for a test that stops it. The worker asks each new QEMU for its version, and that
    /// call would block the one that the test waits for.
    #[track_caller]
    pub fn idle_qemu(&self, vm: &Vm) -> u32 {
        until("the worker has reported the VM's QEMU", || match self.run_of(vm) {
            Some(run) if run["qemu"].as_str().is_some_and(|qemu| !qemu.is_empty()) => Ok(()),
            run => Err(format!("{run:?}")),
        });
        self.host(HOST_1).qemu_pid(vm).expect("it runs")
    }

    /// The VM's row in `sdm vm list`, if it has a run.
    #[track_caller]
    pub fn run_of(&self, vm: &Vm) -> Option<Value> {
        list(&self.cluster.sdm(), "vm")
            .into_iter()
            .find(|run| run["state"] != "stopped" && run["id"] == vm.guest.id.to_string())
    }

    /// Waits until the VM's run is on this host only.
    #[track_caller]
    pub fn await_run_on(&self, vm: &Vm, host: &str) {
        until(&format!("{} runs only on {host}", vm.name()), || match self.run_of(vm) {
            Some(run) if run["worker"] == host && run["incoming_worker"].as_str().is_none_or(str::is_empty) => Ok(()),
            run => Err(format!("{run:?}")),
        });
    }

    /// Waits until `sdm vm list` has this state and reason for the VM.
    #[track_caller]
    pub fn await_shown(&self, vm: &Vm, state: &str, reason: Option<&str>) {
        until(&format!("{} is shown as {state} ({reason:?})", vm.name()), || match self.run_of(vm) {
            Some(run) if run["state"] == state && run["state_reason"].as_str() == reason => Ok(()),
            run => Err(format!("{run:?}")),
        });
    }

    #[track_caller]
    pub fn await_run_ended(&self, vm: &Vm) {
        until(&format!("the run of {} has ended", vm.name()), || {
            self.run_of(vm).map_or(Ok(()), |run| Err(run.to_string()))
        });
    }

    /// The directory that contains a domain's `images`.
    #[track_caller]
    pub fn domain_dir(&self, domain: &str) -> PathBuf {
        let shown = self.cluster.sdm().done(&["domain", "show", domain]);
        self.cluster.path(domain).join(text_of(&shown, "id"))
    }

    /// Starts a host's worker, and waits until it is live and reaches the domains.
    #[track_caller]
    pub fn start_worker(&mut self, host: &str) {
        self.start_worker_with(host, "");
    }

    /// Like `start_worker`, with a plan in the syntax of `SDM_FAILPOINTS`.
    #[track_caller]
    pub fn start_worker_with(&mut self, host: &str, failpoints: &str) {
        let launcher = self.host(host).worker_launcher(failpoints);
        self.cluster.set_launcher(host, launcher);
        self.cluster.start_node(host);
        self.cluster.await_worker(host);
        for domain in crate::names(&list(&self.cluster.sdm(), "domain")) {
            self.cluster.await_reach(&domain, &[host]);
        }
    }

    /// Kills a host's worker with SIGKILL, and starts it again.
    #[track_caller]
    pub fn restart_worker(&mut self, host: &str) {
        self.cluster.kill(host);
        self.start_worker(host);
    }

    /// Kills the leader with SIGKILL and starts it again. With three members, another one leads in between.
    #[track_caller]
    pub fn restart_leader(&mut self) {
        let (leader, members) = (self.cluster.leader(), self.cluster.member_names().len());
        self.cluster.kill(&leader);
        if members >= 3 {
            self.cluster.leader_other_than(&leader);
        }
        self.cluster.start_node(&leader);
        self.cluster.await_members(members);
    }

    /// Kills every process of a host. `sdm` then fails if this is the first host; use `cluster.sdm()`.
    pub fn crash_host(&mut self, host: &str) {
        self.cluster.kill(host);
        self.host_mut(host).crash();
    }

    /// Starts a crashed host and its worker. It has a new boot id and an empty /run.
    #[track_caller]
    pub fn boot_host(&mut self, host: &str) {
        self.host_mut(host).boot();
        self.start_worker(host);
    }

    /// Waits until a host has joined the lockspaces of both domains.
    #[track_caller]
    pub fn await_lockspaces(&self, host: &str) {
        until(&format!("{host} has joined both lockspaces"), || {
            let shown = self.cluster.sdm().done(&["worker", "show", host])["lockspaces"].clone();
            let joined = shown.as_array().into_iter().flatten().filter(|lockspace| lockspace["state"] == "joined");
            if joined.count() == 2 { Ok(()) } else { Err(shown.to_string()) }
        });
    }
}

/// The space before the extents stays a hole, to save time.
fn create_lun(file: &Path) -> LoopDevice {
    let (lun, old) = (std::fs::File::create_new(file).expect("the LUN is new"), vec![OLD_BYTE; 1 << 20]);
    for mib in 124..284 {
        lun.write_all_at(&old, mib << 20).expect("the LUN is written");
    }
    LoopDevice::attach(file)
}

fn create_spare_lun(file: &Path) -> LoopDevice {
    std::fs::write(file, vec![OLD_BYTE; 64 << 20]).expect("the LUN is written");
    LoopDevice::attach(file)
}

/// Runs a command that races with the cluster. It must succeed, or be refused for one of these reasons.
#[track_caller]
pub fn done_unless_late(sdm: &Sdm, arguments: &[&str], reasons: &[&str]) {
    let finished = sdm.run(arguments);
    if finished.code != 0 {
        let refused = finished.refusal();
        assert!(reasons.contains(&refused.reason()), "{refused:?}");
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.cluster.assert_no_crashes();
        }
        // A host's end would kill its worker, which the cluster would report as a crash.
        for host in &self.hosts {
            if self.cluster.process(host.name).is_some() {
                self.cluster.kill(host.name);
            }
        }
    }
}
