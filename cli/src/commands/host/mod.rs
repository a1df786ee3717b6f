//! `sdm host`: prepares this host for VMs, LUNs and SANLock, or checks that it is prepared. Both go through the same steps.
//!
//! - `steps`: runs a step, and reports the results.
//! - `system`: services, groups and configuration files.
//! - `ownership`: the owner of the service's directories.
//! - `vms`: the steps for libvirt, AppArmor and the worker.
//! - `qemu`: the known faults and the devices of the installed QEMU.
//! - `sanlock`: the steps for sanlock and the watchdog.
//! - `luns`, `multipath`, `nvme`, `lvm_filter`, `lvm_scan`: the steps for block domains. `devices` finds their LUNs, and
//!   `host_use` those of the host itself.
//! - `nfs`, `selinux`, `firewall`: the steps for the NFS client, SELinux and firewalld.
//! - `domains`: creates local domains.

mod devices;
mod domains;
mod firewall;
mod host_use;
mod luns;
mod lvm_filter;
mod lvm_scan;
mod multipath;
mod nfs;
mod nvme;
mod ownership;
mod qemu;
mod sanlock;
mod selinux;
mod steps;
mod system;
mod vms;

pub(super) use qemu::installed_devices;
pub(super) use qemu::installed_qemu;
pub(super) use vms::HOOK;
pub(super) use vms::is_hook_loaded;

use crate::configuration::Section;
use crate::configuration::places;
use crate::options::GlobalOptions;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Printer;
use crate::shutdown::Shutdown;
use clap::Args;
use clap::Subcommand;
use domains::LocalDomain;
use luns::Luns;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use std::path::PathBuf;
use steps::Steps;
use system::Service;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum HostCommand {
    /// Prepare this host to run VMs, start its service, and list what was changed
    ///
    /// Run it as root, after `sdm init` or `sdm join`. It installs libvirt's hook, sets worker.vms, adds the worker's
    /// user to the group libvirt and QEMU's user to the worker's group, and restarts the services that need it. Guests
    /// keep running. It installs no package, and can be repeated. It exits with 5 if something is still missing.
    ///
    /// For each LUN it sets up its paths with a time limit, the iSCSI or NVMe connection at boot, the worker's access and
    /// an LVM filter that rejects only that LUN and the guests' disks. It starts sdm-mapper.
    ///
    /// If firewalld runs, it opens sdm's ports. If SELinux is enforced, it sets booleans, and loads the modules that sdm needs.
    Prepare(PrepareHost),
    /// List what this host lacks to run VMs, and change nothing
    ///
    /// Run it as root. It exits with 5 if something is missing.
    Check(Scope),
}

#[derive(Args, Debug)]
pub struct Scope {
    /// Include sanlock, its watchdog and libvirt's lock manager [default: if libvirt's lock manager is sanlock]
    #[arg(long)]
    sanlock: bool,
    /// Leave out libvirt, for a host that runs no VMs
    #[arg(long)]
    no_vms: bool,
    /// Include a LUN for a block domain, by its WWID or a path to it; can be repeated [default: the LUNs of the cluster's domains, and those that were included before]
    #[arg(long, value_name = "WWID")]
    lun: Vec<String>,
}

impl Scope {
    /// The command that makes the changes which a check finds missing.
    fn prepare_command(&self, uses_sanlock: bool) -> String {
        let mut command = "sdm host prepare".to_owned();
        if uses_sanlock {
            command += " --sanlock";
        }
        if self.no_vms {
            command += " --no-vms";
        }
        for lun in &self.lun {
            command += &format!(" --lun {}", shell_word(lun));
        }
        command
    }
}

#[derive(Args, Debug)]
pub struct PrepareHost {
    #[command(flatten)]
    scope: Scope,
    /// Watchdog driver to load now and at each boot, such as softdog [default: the driver of /dev/watchdog]
    #[arg(long, value_name = "MODULE", requires = "sanlock", value_parser = sanlock::parse_module)]
    watchdog: Option<String>,
    /// Create this directory, and a local domain in it that is named after it; can be repeated
    #[arg(long, value_name = "DIR")]
    local_domain: Vec<PathBuf>,
}

impl HostCommand {
    pub async fn run(self, global: &GlobalOptions, shutdown: Shutdown) -> Result<ExitCode, Failure> {
        let (may_change, PrepareHost { scope, watchdog, local_domain }) = match self {
            Self::Prepare(prepare) => (true, prepare),
            Self::Check(scope) => (false, PrepareHost { scope, watchdog: None, local_domain: Vec::new() }),
        };
        let domains: Vec<_> = local_domain.iter().map(|path| LocalDomain::at(path)).collect::<Result<_, _>>()?;
        let (file, worker) = require_setup(global)?;
        let uses_sanlock = scope.sanlock || sanlock::is_lock_manager();
        let luns = Luns::find(global, &scope.lun).await?;
        let mut steps = Steps::new(may_change, scope.prepare_command(uses_sanlock));
        ownership::prepare(&mut steps, &worker, &global.configuration);
        let runs_vms = !scope.no_vms && vms::prepare(&mut steps, &worker, &file, &global.configuration);
        selinux::prepare(&mut steps, &worker, runs_vms, uses_sanlock);
        firewall::prepare(&mut steps, &global.configuration, runs_vms);
        if !luns.is_empty() {
            luns.prepare(&mut steps, &worker, &global.configuration);
            sanlock::prepare_for_luns(&mut steps, uses_sanlock, &luns.leased_domains);
        }
        if uses_sanlock {
            sanlock::prepare(&mut steps, &worker, watchdog.as_deref(), runs_vms);
        }
        vms::start_worker(&mut steps, &worker, runs_vms, uses_sanlock, !luns.is_empty());
        luns.require_complete(&mut steps, global).await;
        if runs_vms {
            vms::reload_libvirt(&mut steps);
            vms::check_apparmor(&mut steps);
            qemu::check(&mut steps, &global.configuration);
        }
        nfs::check(&mut steps);
        // A domain needs the worker.
        if steps.is_prepared() {
            for domain in &domains {
                let created = tokio::select! {
                    created = domain.create(global, &worker) => created,
                    () = shutdown.clone().requested() => {
                        Printer::new(global.output).print(&steps)?;
                        return Ok(ExitCode::Interrupted);
                    }
                };
                domain.report(&mut steps, created);
            }
        }
        Printer::new(global.output).print(&steps)?;
        Ok(if steps.is_prepared() { ExitCode::Done } else { ExitCode::Precondition })
    }
}

/// Returns the configuration file and the worker's service, which the steps need.
fn require_setup(global: &GlobalOptions) -> Result<(PathBuf, Service), Refusal> {
    let refused = |class, message: &str, hint: &str| Refusal::new(class, Reason::HostNotPrepared, message).hint(hint);
    if !rustix::process::geteuid().is_root() {
        return Err(refused(Class::Denied, "only root can read and change the host's setup", "run it with sudo"));
    }
    let configuration = &global.configuration;
    let default_file = configuration.file.clone().filter(|file| Some(file) == places::default_file().as_ref());
    let file = match default_file {
        Some(file) if configuration.has(Section::Worker) => file,
        _ => {
            let message = "this command needs the service's configuration /etc/sdm/sdm.toml, with a [worker] section";
            let hint = "run `sdm init` or `sdm join` first, and omit --config and --endpoints";
            return Err(refused(Class::Precondition, message, hint));
        }
    };
    // sdm.service would stop a member that has its own unit.
    let is_split = Service::find(&["sdm-member.service"]).is_some_and(|unit| unit.is_active() || unit.is_enabled());
    let units = if is_split { ["sdm-worker.service", "sdm.service"] } else { ["sdm.service", "sdm-worker.service"] };
    let worker = Service::find(&units).ok_or_else(|| {
        let hint = "install the package sdm, or its unit as docs/start/install.md describes";
        refused(Class::Precondition, "systemd does not run, or has no unit sdm.service", hint)
    })?;
    Ok((file, worker))
}
