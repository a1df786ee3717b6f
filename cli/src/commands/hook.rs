//! `sdm hook`: libvirt's hook. It reads no configuration and starts no runtime, because every start of a VM waits for it.

use crate::output::ExitCode;
use crate::output::one_line;
use clap::Args;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::paths;
use sdm_host_io::hypervisor::xml;
use sdm_host_io::runs::DiskRunDir;
use sdm_host_io::runs::HookCall;
use sdm_host_io::runs::HookOperation;
use sdm_host_io::runs::apparmor;
use sdm_host_io::runs::apparmor::Profile;
use sdm_host_io::runs::ask_worker;
use sdm_host_io::runs::firmware::FirmwareFiles;
use sdm_host_io::runs::firmware::StoredFirmware;
use sdm_host_io::runs::holding::holds_disks;
use sdm_host_io::runs::is_worker_listening;
use sdm_host_io::runs::last_chains;
use sdm_host_io::runs::migration;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::abridged;
use sdm_proto::text::quoted;
use std::ffi::OsStr;
use std::ffi::OsString;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::process::Stdio;

/// The operation of the process that the hook starts for a VM with firmware state.
const WATCH: &str = "watch-firmware";

/// The operation with which the agent `ocf:sdm:vm` asks whether this host has released a VM's disks.
const CHECK_RELEASE: &str = "check-release";

const MANAGED_SAVES: &str = "/var/lib/libvirt/qemu/save";

#[derive(Args, Debug)]
pub struct HookCommand {
    /// Name of the VM
    vm: OsString,
    /// libvirt's operation, such as prepare or release
    operation: OsString,
    /// begin or end
    suboperation: OsString,
    /// For release, why the VM has stopped; otherwise -
    extra: OsString,
}

impl HookCommand {
    /// Reads libvirt's arguments without clap, which takes longer and would read a VM named `-x` as an option.
    pub fn of_process() -> Option<Self> {
        let [_, command, vm, operation, suboperation, extra] = Vec::from_iter(std::env::args_os()).try_into().ok()?;
        (command == "hook").then_some(Self { vm, operation, suboperation, extra })
    }

    pub fn run(&self) -> ExitCode {
        let operation = match self.operation.to_str() {
            Some("migrate") => HookOperation::Migrate,
            Some("restore") if has_managed_save(&self.vm) => HookOperation::ManagedRestore,
            Some("restore") => HookOperation::Restore,
            Some("prepare") => HookOperation::Prepare,
            Some("start") => HookOperation::Start,
            Some("release") if self.extra == "failed" => HookOperation::FailedStart,
            Some("release") => HookOperation::Release { saved: self.extra == "saved" },
            Some("reconnect") => HookOperation::Reconnect,
            Some("attach") => HookOperation::Attach,
            Some(WATCH) => return watch_firmware().map_or(ExitCode::Internal, |()| ExitCode::Done),
            Some(CHECK_RELEASE) => return check_release(&self.vm.to_string_lossy()),
            _ => return ExitCode::Done,
        };
        let Err(Refusal { class, reason, message, hint, .. }) = call(operation) else { return ExitCode::Done };
        let hint = if hint.is_empty() { "see the log of this host's worker" } else { hint.as_str() };
        let message = abridged(&one_line(message.as_str()));
        let hint = abridged(&one_line(hint));
        // `sdm vm start` finds this line in libvirt's error.
        _ = writeln!(std::io::stderr(), "sdm: {reason}: {message}; hint: {hint}");
        if operation.may_refuse() { class.into() } else { ExitCode::Done }
    }
}

/// libvirt does not tell the hook which file it restores.
fn has_managed_save(vm: &OsStr) -> bool {
    Path::new(MANAGED_SAVES).join(vm).with_added_extension("save").exists()
}

/// The agent tells the cases apart by the exit code.
fn check_release(vm: &str) -> ExitCode {
    let (code, cause) = match holds_disks(&DiskRunDir::default(), vm) {
        Ok(false) => return ExitCode::Done,
        Ok(true) if is_worker_listening() => (ExitCode::Precondition, "see the log of this host's worker".to_owned()),
        Ok(true) => (ExitCode::Unavailable, "this host's worker does not answer".to_owned()),
        Err(error) => (ExitCode::Aborted, format!("cannot read /run/sdm/notes: {error}")),
    };
    _ = writeln!(io::stderr(), "{cause}");
    code
}

fn call(operation: HookOperation) -> Result<(), Refusal> {
    let mut input = Vec::new();
    // One more byte lets the parser report the size.
    std::io::stdin().take(xml::BYTES_MAX as u64 + 1).read_to_end(&mut input).map_err(|error| {
        Refusal::new(Class::Invalid, Reason::BadVmDefinition, format!("cannot read the VM's XML: {error}"))
            .hint("pass it on standard input")
    })?;
    if input.len() <= xml::BYTES_MAX && !xml::mentions_sdm_disk(&input) {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&input);
    let vm = xml::parse_vm(&text)?;
    if vm.disks.is_empty() {
        return Ok(());
    }
    if operation.may_refuse() {
        xml::check_disks(&text)?;
    }
    follow_migration(operation, &vm, &text)?;
    let prepared = keep_last_chains(operation, &vm).and(confine(operation, vm.id, &text));
    let firmware = FirmwareFiles::of(vm.id, &text);
    let ask = || ask_worker(paths::ROOT.as_ref(), &HookCall { operation, vm: vm.clone() }).and(prepared.clone());
    let failed = |error| {
        let message = format!("cannot pass on the VM's UEFI variables or TPM state: {error}");
        Refusal::new(Class::Precondition, Reason::FolderUnusable, message)
            .hint("check that /var/lib/libvirt and /run have space")
    };
    let begin = || {
        ask()?;
        // A token that stays only makes the next start withdraw an announcement that has ended.
        _ = migration::forget(vm.id);
        let stored = StoredFirmware::take(vm.id).map_err(failed)?;
        stored.remove_deleted_tpms();
        Ok::<_, Refusal>(stored)
    };
    let Some(firmware) = firmware else {
        return if operation == HookOperation::Prepare { begin().map(drop) } else { ask() };
    };
    let watch = || firmware.begin_watch().and_then(|()| start_watcher(&vm.name, &text)).map_err(failed);
    match operation {
        HookOperation::Prepare => {
            firmware.end_watch().map_err(failed)?;
            if let Some((path, other)) = firmware.shared_variables().map_err(failed)? {
                return Err(shared_variables_refusal(&vm, path, &other));
            }
            firmware.install(&begin()?).map_err(failed)
        }
        HookOperation::Start => {
            ask()?;
            watch()
        }
        // In the next two cases, the worker is called even if the first step fails.
        HookOperation::Reconnect | HookOperation::Attach => {
            let watched = watch();
            let reported = ask();
            watched.and(reported)
        }
        HookOperation::Release { .. } | HookOperation::FailedStart => {
            let ended = firmware.end_watch().map_err(failed);
            let reported = ask();
            ended.and(reported)
        }
        HookOperation::Migrate | HookOperation::Restore | HookOperation::ManagedRestore => ask(),
    }
}

fn shared_variables_refusal(vm: &Vm, path: &Path, other: &str) -> Refusal {
    let message = format!("{} has the UEFI variables of libvirt's VM {}", path.display(), quoted(other));
    let own = path.with_file_name(format!("{}_VARS.fd", vm.id));
    let hint = format!(
        "give this VM a file of its own: add <nvram>{}</nvram> to its <os>, with `sdm vm edit {}` if it is defined",
        own.display(),
        vm.id
    );
    Refusal::new(Class::Conflict, Reason::FirmwareShared, message).hint(hint)
}

fn keep_last_chains(operation: HookOperation, vm: &Vm) -> Result<(), Refusal> {
    if !matches!(operation, HookOperation::Release { .. }) {
        return Ok(());
    }
    last_chains::keep(&DiskRunDir::default(), vm).map_err(|error| {
        Refusal::new(Class::Precondition, Reason::FolderUnusable, format!("cannot note the VM's last chains: {error}"))
            .hint("check that /run has space")
    })
}

/// Marks the definition of an incoming migration, and withdraws its announcement before any other start.
fn follow_migration(operation: HookOperation, vm: &Vm, xml: &str) -> Result<(), Refusal> {
    let failed = |error| {
        Refusal::new(Class::Precondition, Reason::FolderUnusable, format!("cannot track the VM's migration: {error}"))
            .hint("check that /run has space, and that this host's worker runs")
    };
    match operation {
        HookOperation::Migrate if is_worker_listening() => {
            let marked =
                migration::announce(vm.id, xml, &format!("{:032x}", rand::random::<u128>())).map_err(failed)?;
            // libvirt continues with what its hook prints.
            io::stdout().write_all(marked.as_bytes()).map_err(failed)
        }
        HookOperation::Prepare | HookOperation::Restore | HookOperation::ManagedRestore => {
            if migration::has_failed(vm.id, xml).map_err(failed)? {
                ask_worker(paths::ROOT.as_ref(), &HookCall { operation: HookOperation::FailedStart, vm: vm.clone() })?;
                migration::forget(vm.id).map_err(failed)?;
            }
            Ok(())
        }
        HookOperation::Migrate
        | HookOperation::Start
        | HookOperation::Release { .. }
        | HookOperation::FailedStart
        | HookOperation::Reconnect
        | HookOperation::Attach => Ok(()),
    }
}

/// The process outlives the hook. It gets none of the hook's pipes, because libvirt waits until those are closed.
fn start_watcher(vm: &str, xml: &str) -> io::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["hook", vm, WATCH, "-", "-"])
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let Some(mut input) = command.spawn()?.stdin.take() else { return Ok(()) };
    input.write_all(xml.as_bytes())
}

fn watch_firmware() -> io::Result<()> {
    let text = io::read_to_string(io::stdin())?;
    let vm = xml::parse_vm(&text).map_err(io::Error::other)?;
    let Some(files) = FirmwareFiles::of(vm.id, &text) else { return Ok(()) };
    files.watch()
}

/// Connects the VM's AppArmor profile to its rules. The worker cannot, because only root may write a profile.
fn confine(operation: HookOperation, vm: uuid::Uuid, xml: &str) -> Result<(), Refusal> {
    match operation {
        // libvirt has generated the profile by now.
        HookOperation::Start | HookOperation::Reconnect | HookOperation::Attach => {
            Profile::of(xml).map_or(Ok(()), |profile| profile.include_rules())
        }
        HookOperation::Prepare | HookOperation::FailedStart | HookOperation::Release { .. } => {
            apparmor::remove_rules(vm).map_err(|error| {
                let message = format!("cannot remove the AppArmor rules of the VM's last run: {error}");
                Refusal::new(Class::Precondition, Reason::FolderUnusable, message)
                    .hint(format!("remove /run/sdm/apparmor/{vm} as root"))
            })
        }
        HookOperation::Migrate | HookOperation::Restore | HookOperation::ManagedRestore => Ok(()),
    }
}
