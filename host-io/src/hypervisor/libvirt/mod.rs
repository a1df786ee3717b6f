//! The client of libvirt's socket protocol.
//!
//! - `xdr`: the encoding of values.
//! - `requests`: procedures and their arguments.
//! - `events`: thresholds and I/O errors.
//! - `connection`: messages, authentication and libvirt's errors.
//! - `addresses`: the IP addresses of a guest.
//! - `pivot_bitmap`: a bitmap of libvirt that would crash QEMU.

mod addresses;
mod connection;
mod events;
mod pivot_bitmap;
mod requests;
mod xdr;

use super::Answer;
use super::BlockJob;
use super::Call;
use super::DiskEvent;
use super::Hypervisor;
use super::HypervisorError;
use super::JobKind;
use super::Pause;
use super::QemuBuild;
use super::Vm;
use super::VmState;
use super::xml;
use connection::Connection;
use connection::IdleConnection;
use requests::Procedure;
use requests::flag;
use sdm_proto::limits;
use sdm_proto::vm::Backport;
use sdm_proto::vm::QemuRelease;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use uuid::Uuid;
use xdr::Arguments;
use xdr::Values;

/// The sockets of the modular daemon and of libvirtd. Beside the modular daemon, the second one is only a proxy's.
const DEFAULT_SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];

/// The first version that tells the hook why a VM has stopped: 10.5.0.
const VERSION_WITH_SAVES: u64 = 10_005_000;

/// The protocol's limit for one list of disk errors.
const DISK_ERRORS_MAX: u32 = 256;

// libvirt's states of a VM, and reasons for a pause.
const RUNNING: u32 = 1;
const PAUSED: u32 = 3;
const SHUTTING_DOWN: u32 = 4;
const SHUT_OFF: u32 = 5;
const BY_UNKNOWN: u32 = 0;
const BY_USER: u32 = 1;
const BY_IO_ERROR: u32 = 5;
/// A migration, a save, a dump, a shutdown, a snapshot, a start and a post-copy migration.
const BY_OPERATION: [u32; 7] = [2, 3, 4, 8, 9, 11, 12];

/// Enough for systemd to start the daemon on demand.
const CONNECT_LIMIT: Duration = Duration::from_secs(15);

/// libvirt itself waits 30 s for an earlier call on the same VM.
const CALL_LIMIT: Duration = Duration::from_secs(45);

/// A start may wait 30 s in the hook, and up to 540 s for the sanlock lease of a host that has just died.
const CREATE_LIMIT: Duration = Duration::from_secs(720);

/// A process rarely has more calls in progress at once. Further connections are closed after their call.
const IDLE_CONNECTIONS_MAX: usize = 4;

/// This host's libvirt. It connects at the first call, and keeps connections open so that a switch pauses a guest briefly.
#[derive(Debug)]
pub struct Libvirt {
    sockets: Vec<PathBuf>,
    idle: Mutex<Vec<IdleConnection>>,
    /// The daemon's version at the last connection, or 0.
    last_version: AtomicU64,
    backports: Vec<Backport>,
}

impl Libvirt {
    /// Without a socket, it uses that of virtqemud, or else that of libvirtd.
    pub fn new(socket: Option<PathBuf>) -> Self {
        let sockets = socket.map_or_else(|| DEFAULT_SOCKETS.map(PathBuf::from).into(), |socket| vec![socket]);
        Self { sockets, idle: Mutex::default(), last_version: AtomicU64::new(0), backports: Vec::new() }
    }

    /// Makes it believe that these builds of QEMU have these fixes.
    #[must_use]
    pub fn with_backports(self, backports: Vec<Backport>) -> Self {
        Self { backports, ..self }
    }

    /// The daemon's version, such as `11.3.0`. It fails for a version that is too old.
    pub async fn version(&self) -> Result<String, HypervisorError> {
        let version = self.ask(Procedure::GetVersion, Arguments::default(), |reply| reply.u64()).await?;
        Ok(connection::version_text(version))
    }

    /// Starts a transient VM, and returns its UUID.
    pub async fn create(&self, xml: &str, paused: bool) -> Result<Uuid, HypervisorError> {
        if xml.len() > xml::BYTES_MAX {
            let message = format!("the VM's XML is larger than {} MiB, the limit of libvirt", xml::BYTES_MAX >> 20);
            return Err(HypervisorError::Refused { message });
        }
        let arguments = Arguments::default().string(xml).u32(if paused { flag::START_PAUSED } else { 0 });
        self.ask(Procedure::Create, arguments, |reply| reply.domain()).await
    }

    /// The UUID of the running or defined VM that has this name.
    pub async fn id_of(&self, name: &str) -> Result<Uuid, HypervisorError> {
        self.ask(Procedure::LookupByName, Arguments::default().string(name), |reply| reply.domain()).await
    }

    async fn list(&self, flags: u32) -> Result<Vec<Uuid>, HypervisorError> {
        // The first argument asks for the list, and not only its length.
        self.ask(Procedure::ListDomains, Arguments::default().u32(1).u32(flags), |reply| reply.list(Values::domain))
            .await
    }

    async fn xml_of(&self, vm: Uuid) -> Result<String, HypervisorError> {
        self.ask(Procedure::GetXml, Arguments::of(vm).u32(0), |reply| reply.string()).await
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reuse(&self) -> Option<Connection> {
        let mut idle = self.idle();
        std::iter::from_fn(|| idle.pop()).find_map(IdleConnection::resume)
    }

    fn keep(&self, connection: Connection) {
        let mut idle = self.idle();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.extend(connection.into_idle());
        }
    }

    /// Makes one call. It never repeats one, because a call without a reply may have taken effect.
    async fn ask<T>(
        &self,
        procedure: Procedure,
        arguments: Arguments,
        decode: Decode<T>,
    ) -> Result<T, HypervisorError> {
        let mut connection = match self.reuse() {
            Some(connection) => connection,
            None => {
                let (connection, version) = within(CONNECT_LIMIT, Connection::open(&self.sockets)).await??;
                self.last_version.store(version, Ordering::Relaxed);
                connection
            }
        };
        let limit = if procedure == Procedure::Create {
            CREATE_LIMIT
        } else if procedure == Procedure::Freeze {
            // The caller has a shorter limit.
            limits::FREEZE_TIMEOUT_MAX + CALL_LIMIT
        } else {
            CALL_LIMIT
        };
        let reply = within(limit, connection.call(procedure, arguments)).await?.map_err(connection::broken)?;
        // A proxy that has lost its daemon keeps the connection open, and fails every further call on it.
        if !matches!(reply, Err(HypervisorError::Unavailable { .. })) {
            self.keep(connection);
        }
        decode(&mut Values(&reply?)).map_err(connection::broken)
    }

    /// Makes a call that needs a running VM. For a stopped one, libvirt's error has only a translated text to tell so.
    async fn ask_running<T>(
        &self,
        vm: Uuid,
        (procedure, arguments): (Procedure, Arguments),
        decode: Decode<T>,
    ) -> Result<T, HypervisorError> {
        let refusal = match self.ask(procedure, arguments, decode).await {
            Err(refusal @ HypervisorError::Refused { .. }) => refusal,
            answer => return answer,
        };
        Err(self.state(vm).await.err().filter(|error| *error == HypervisorError::NotRunning).unwrap_or(refusal))
    }

    /// The VM's state and its reason. QEMU delays an error's event that follows another one within a second, and libvirt
    /// then never learns the reason of the pause. The disks still show that error, until the guest resumes.
    async fn state_and_reason(&self, vm: Uuid) -> Result<(u32, u32), HypervisorError> {
        let arguments = Arguments::of(vm).u32(0);
        let found = self.ask(Procedure::GetState, arguments, |reply| Ok((reply.u32()?, reply.u32()?))).await?;
        if found != (PAUSED, BY_UNKNOWN) {
            return Ok(found);
        }
        let arguments = Arguments::of(vm).u32(DISK_ERRORS_MAX).u32(0);
        match self.ask(Procedure::GetDiskErrors, arguments, |reply| reply.u32()).await {
            Ok(count) if count > 0 => Ok((PAUSED, BY_IO_ERROR)),
            Ok(_) | Err(HypervisorError::Refused { .. }) => Ok(found),
            Err(error) => Err(error),
        }
    }
}

type Decode<T> = fn(&mut Values<'_>) -> io::Result<T>;

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, HypervisorError> {
    tokio::time::timeout(limit, work).await.map_err(|_| HypervisorError::Unavailable {
        message: format!("libvirt did not answer within {} s", limit.as_secs()),
        hint: connection::STATUS_HINT.to_owned(),
    })
}

/// `None` for a VM that is shut off.
fn vm_state(state_and_reason: (u32, u32)) -> Option<VmState> {
    match state_and_reason {
        (SHUT_OFF, _) => None,
        (RUNNING | SHUTTING_DOWN, _) => Some(VmState::Running),
        (PAUSED, BY_USER) => Some(VmState::Suspended),
        (PAUSED, BY_IO_ERROR) => Some(VmState::IoError),
        _ => Some(VmState::Paused),
    }
}

fn decode_disk_errors(reply: &mut Values<'_>) -> io::Result<Pause> {
    const NO_SPACE: u32 = 2;
    let errors = reply.list(|error| Ok((error.string()?, error.u32()?)))?;
    if errors.is_empty() || errors.iter().any(|(_, error)| *error != NO_SPACE) {
        return Ok(Pause::IoError);
    }
    Ok(Pause::NoSpace(errors.into_iter().map(|(device, _)| device).collect()))
}

fn active_vm(text: &str) -> Result<Vm, HypervisorError> {
    let vm = xml::parse_active_vm(text).map_err(|error| HypervisorError::Refused { message: error.message })?;
    vm.ok_or(HypervisorError::NotRunning)
}

fn decode_job(reply: &mut Values<'_>) -> io::Result<Option<BlockJob>> {
    let is_found = reply.u32()? != 0;
    let kind = match reply.u32()? {
        1 => JobKind::Pull,
        2 => JobKind::Copy,
        3 => JobKind::Commit,
        4 => JobKind::ActiveCommit,
        _ => JobKind::Other,
    };
    let bytes_per_second = reply.u64()?;
    let done_bytes = reply.u64()?;
    let total_bytes = reply.u64()?;
    Ok(is_found.then_some(BlockJob { kind, done_bytes, total_bytes, bytes_per_second }))
}

/// Whether libvirt has answered, but with a refusal of its own or of an access rule.
fn is_refusal(error: &HypervisorError) -> bool {
    matches!(error, HypervisorError::Refused { .. }) || error.hint() == connection::ACCESS_HINT
}

/// Reads QEMU's reply to `query-version`.
fn decode_qemu(reply: &str, backports: &[Backport]) -> Option<QemuBuild> {
    let reply: serde_json::Value = serde_json::from_str(reply).ok()?;
    let number = |part: &str| u32::try_from(reply["return"]["qemu"][part].as_u64()?).ok();
    let release = QemuRelease(number("major")?, number("minor")?, number("micro")?);
    Some(QemuBuild::new(release, reply["return"]["package"].as_str()?, backports))
}

impl Hypervisor for Libvirt {
    fn active_vms(&self) -> Answer<'_, Vec<Uuid>> {
        Box::pin(self.list(flag::LIST_ACTIVE))
    }

    fn paused_vms(&self) -> Answer<'_, Vec<Uuid>> {
        Box::pin(self.list(flag::LIST_PAUSED))
    }

    fn pause(&self, vm: Uuid) -> Answer<'_, Option<Pause>> {
        Box::pin(async move {
            Ok(match self.state_and_reason(vm).await? {
                (PAUSED, BY_USER) => Some(Pause::Suspended),
                (PAUSED, BY_IO_ERROR) => {
                    let arguments = Arguments::of(vm).u32(DISK_ERRORS_MAX).u32(0);
                    Some(self.ask_running(vm, (Procedure::GetDiskErrors, arguments), decode_disk_errors).await?)
                }
                (PAUSED, reason) if !BY_OPERATION.contains(&reason) => Some(Pause::Other),
                _ => None,
            })
        })
    }

    fn version_without_saves(&self) -> Option<String> {
        let version = self.last_version.load(Ordering::Relaxed);
        (1..VERSION_WITH_SAVES).contains(&version).then(|| connection::version_text(version))
    }

    fn describe(&self, vm: Uuid) -> Answer<'_, Vm> {
        Box::pin(async move { active_vm(&self.xml_of(vm).await?) })
    }

    fn state(&self, vm: Uuid) -> Answer<'_, VmState> {
        Box::pin(async move { vm_state(self.state_and_reason(vm).await?).ok_or(HypervisorError::NotRunning) })
    }

    fn block_job(&self, vm: Uuid, device: String) -> Answer<'_, Option<BlockJob>> {
        let arguments = Arguments::of(vm).string(&device).u32(flag::JOB_BYTES);
        Box::pin(self.ask_running(vm, (Procedure::GetBlockJob, arguments), decode_job))
    }

    // libvirt's own calls tell only the version that is installed.
    fn qemu(&self, vm: Uuid) -> Answer<'_, QemuBuild> {
        Box::pin(async move {
            let arguments = Arguments::of(vm).string(r#"{"execute":"query-version"}"#).u32(0);
            match self.ask_running(vm, (Procedure::QemuCommand, arguments), |reply| reply.string()).await {
                Ok(reply) => Ok(decode_qemu(&reply, &self.backports).unwrap_or_else(QemuBuild::unknown)),
                Err(error) if is_refusal(&error) => {
                    tracing::warn!(%vm, %error, "cannot ask QEMU for its version");
                    Ok(QemuBuild::unknown())
                }
                Err(error) => Err(error),
            }
        })
    }

    fn addresses(&self, vm: Uuid) -> Answer<'_, Option<Vec<IpAddr>>> {
        Box::pin(self.guest_addresses(vm))
    }

    fn write_count(&self, vm: Uuid, device: String) -> Answer<'_, u64> {
        let arguments = Arguments::of(vm).string(&device);
        // The count and the bytes of the reads come first.
        let decode: Decode<u64> = |reply| reply.u64().and(reply.u64()).and(reply.u64());
        Box::pin(self.ask_running(vm, (Procedure::GetBlockStats, arguments), decode))
    }

    fn capacity(&self, vm: Uuid, device: String) -> Answer<'_, u64> {
        let arguments = Arguments::of(vm).string(&device).u32(0);
        // The allocation comes first.
        Box::pin(self.ask_running(vm, (Procedure::GetBlockInfo, arguments), |reply| reply.u64().and(reply.u64())))
    }

    fn set_thresholds(&self, vm: Uuid, thresholds: Vec<(Uuid, Uuid, u64)>) -> Answer<'_, bool> {
        Box::pin(async move {
            let layers = xml::layer_names(&self.xml_of(vm).await?);
            let mut has_all = true;
            for (domain, volume, offset) in thresholds {
                let Some(name) = layers.get(&(domain, volume)) else {
                    has_all = false;
                    continue;
                };
                let arguments = Arguments::of(vm).string(name).u64(offset.max(1)).u32(0);
                self.ask_running(vm, (Procedure::SetBlockThreshold, arguments), |_| Ok(())).await?;
            }
            Ok(has_all)
        })
    }

    fn highest_write(&self, vm: Uuid, device: String) -> Answer<'_, u64> {
        let arguments = Arguments::of(vm).string(&device).u32(0);
        Box::pin(self.ask_running(vm, (Procedure::GetBlockInfo, arguments), |reply| reply.u64()))
    }

    fn watch_disks(&self, events: tokio::sync::mpsc::Sender<DiskEvent>) -> Answer<'_, ()> {
        Box::pin(async move {
            events::forward(within(CONNECT_LIMIT, Connection::open(&self.sockets)).await??.0, events).await
        })
    }

    fn call(&self, vm: Uuid, call: Call) -> Answer<'_, ()> {
        Box::pin(async move {
            let mut devices = Vec::new();
            let mut text = String::new();
            if matches!(
                call,
                Call::Snapshot { .. } | Call::Copy { .. } | Call::AttachDisk(_) | Call::ChangeMedium { .. }
            ) {
                text = self.xml_of(vm).await?;
                let Vm { disks, other_devices, .. } = active_vm(&text)?;
                devices.extend(disks.into_iter().map(|disk| disk.device).chain(other_devices));
            }
            if let Call::AttachDisk(disk) = &call
                && disk.bus == "virtio"
                && xml::needs_new_port(&text, &disk.device)
            {
                let message = "the VM has no free PCI slots after those of its other disks".to_owned();
                return Err(HypervisorError::Refused { message });
            }
            if let Call::Commit { base, .. } = &call
                && base.block
                && !base.qcow2
            {
                self.remove_pivot_bitmap(vm, base.volume).await?;
            }
            self.ask_running(vm, requests::encode(vm, &call, &devices, &text), |_| Ok(())).await
        })
    }
}
