//! One connection to libvirt's daemon. It carries one call at a time.

use super::requests::Procedure;
use super::requests::QEMU_PROGRAM;
use super::requests::REMOTE_PROGRAM;
use super::xdr::Arguments;
use super::xdr::Values;
use super::xdr::malformed;
use crate::hypervisor::HypervisorError;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

const PROTOCOL_VERSION: u32 = 1;

/// The length, program, version, procedure, message type, serial number and status.
const HEADER_BYTES: usize = 28;

/// libvirt's own limit.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

const TYPE_CALL: u32 = 0;
const TYPE_REPLY: u32 = 1;
const STATUS_OK: u32 = 0;

const AUTH_NONE: u32 = 0;
const AUTH_POLKIT: u32 = 2;

/// The oldest version with which the live operations were tried: 9.0.0.
const OLDEST_VERSION: u64 = 9_000_000;

/// The wait when the daemon's listen queue is full. The caller's time limit ends the retries.
const CONNECT_AGAIN: Duration = Duration::from_millis(20);

const ERROR_SYSTEM: u32 = 38;
const ERROR_NO_DOMAIN: u32 = 42;
const ERROR_TIMEOUT: u32 = 68;
/// A read-only connection, failed or cancelled authentication, an access rule, and no authentication agent.
const ERRORS_DENIED: [u32; 5] = [29, 45, 79, 88, 94];

/// The module of errors on a link between two daemons, such as virtproxyd and virtqemud.
const MODULE_RPC: u32 = 7;

const INSTALL_HINT: &str = "install libvirt (`apt install libvirt-daemon-system qemu-system-x86`, or `dnf install libvirt \
                            qemu-kvm`) and start it with `sdm host prepare`, or with `systemctl start libvirtd`";
pub(super) const ACCESS_HINT: &str = "add this process's user to the group libvirt (`usermod -aG libvirt USER`), then restart the \
                           service or log in again";
pub(super) const STATUS_HINT: &str = "check libvirt with `virsh -c qemu:///system list`";

fn unavailable(message: String, hint: &str) -> HypervisorError {
    HypervisorError::Unavailable { message, hint: hint.to_owned() }
}

/// The error for a connection that failed after it was established.
pub(super) fn broken(error: io::Error) -> HypervisorError {
    let message = match error.kind() {
        io::ErrorKind::UnexpectedEof => "libvirt closed the connection".to_owned(),
        _ => format!("the connection to libvirt failed: {error}"),
    };
    unavailable(message, STATUS_HINT)
}

pub(super) fn version_text(version: u64) -> String {
    format!("{}.{}.{}", version / 1_000_000, version / 1_000 % 1_000, version % 1_000)
}

#[derive(Debug)]
pub(super) struct Connection {
    stream: UnixStream,
    serial: u32,
}

/// A connection between two calls. It belongs to no runtime, because each order's thread has its own.
#[derive(Debug)]
pub(super) struct IdleConnection {
    stream: std::os::unix::net::UnixStream,
    serial: u32,
}

impl IdleConnection {
    /// `None` if the daemon has closed the connection. It sends nothing without a call.
    pub(super) fn resume(mut self) -> Option<Connection> {
        self.stream.read(&mut [0]).err().filter(|error| error.kind() == io::ErrorKind::WouldBlock)?;
        Some(Connection { stream: UnixStream::from_std(self.stream).ok()?, serial: self.serial })
    }
}

impl Connection {
    /// Connects to the first socket that a daemon listens on, authenticates, and checks and returns the version.
    pub(super) async fn open(sockets: &[PathBuf]) -> Result<(Self, u64), HypervisorError> {
        let mut connection = Self { stream: connect_to_any(sockets).await?, serial: 0 };
        let methods = connection.setup(Procedure::AuthList, Arguments::default()).await?;
        let methods = Values(&methods).list(Values::u32).map_err(broken)?;
        if methods.contains(&AUTH_POLKIT) {
            connection.setup(Procedure::AuthPolkit, Arguments::default()).await?;
        } else if !methods.is_empty() && !methods.contains(&AUTH_NONE) {
            let hint = "set auth_unix_rw to \"polkit\" in /etc/libvirt/libvirtd.conf, and restart libvirtd";
            return Err(unavailable("libvirt asks for SASL authentication, which sdm does not support".into(), hint));
        }
        connection.setup(Procedure::Open, Arguments::default().optional_string(Some("qemu:///system")).u32(0)).await?;
        let version = connection.setup(Procedure::GetVersion, Arguments::default()).await?;
        let version = Values(&version).u64().map_err(broken)?;
        if version < OLDEST_VERSION {
            return Err(HypervisorError::TooOld { found: version_text(version), needed: version_text(OLDEST_VERSION) });
        }
        Ok((connection, version))
    }

    /// A call that prepares the connection. Its refusal says nothing about any VM.
    async fn setup(&mut self, procedure: Procedure, arguments: Arguments) -> Result<Vec<u8>, HypervisorError> {
        self.call(procedure, arguments).await.map_err(broken)?.map_err(|error| match error {
            HypervisorError::Unavailable { .. } => error,
            _ => unavailable(format!("libvirt cannot open its QEMU driver: {error}"), INSTALL_HINT),
        })
    }

    /// Returns libvirt's reply or its error. After an I/O error, the connection cannot be used again.
    pub(super) async fn call(
        &mut self,
        procedure: Procedure,
        arguments: Arguments,
    ) -> io::Result<Result<Vec<u8>, HypervisorError>> {
        self.serial = self.serial.wrapping_add(1);
        let length = u32::try_from(HEADER_BYTES + arguments.0.len()).unwrap_or(u32::MAX);
        let (program, number) = procedure.address();
        let header = [length, program, PROTOCOL_VERSION, number, TYPE_CALL, self.serial, STATUS_OK];
        let message: Vec<u8> = header.into_iter().flat_map(u32::to_be_bytes).chain(arguments.0).collect();
        self.stream.write_all(&message).await?;

        let (header, body) = self.receive().await?;
        if header[..3] != [number, TYPE_REPLY, self.serial] {
            return Err(malformed());
        }
        Ok(if header[3] == STATUS_OK { Ok(body) } else { Err(decode_error(&body)?) })
    }

    /// The next message: its procedure, type, serial number and status, and its body.
    pub(super) async fn receive(&mut self) -> io::Result<([u32; 4], Vec<u8>)> {
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header).await?;
        let mut header = Values(&header);
        let length = header.u32()? as usize;
        if ![REMOTE_PROGRAM, QEMU_PROGRAM].contains(&header.u32()?)
            || header.u32()? != PROTOCOL_VERSION
            || !(HEADER_BYTES..=MESSAGE_BYTES_MAX).contains(&length)
        {
            return Err(malformed());
        }
        let mut body = vec![0; length - HEADER_BYTES];
        self.stream.read_exact(&mut body).await?;
        Ok(([header.u32()?, header.u32()?, header.u32()?, header.u32()?], body))
    }

    pub(super) fn into_idle(self) -> Option<IdleConnection> {
        Some(IdleConnection { stream: self.stream.into_std().ok()?, serial: self.serial })
    }
}

fn decode_error(body: &[u8]) -> io::Result<HypervisorError> {
    let mut values = Values(body);
    let code = values.u32()?;
    let module = values.u32()?;
    let has_message = values.u32()? != 0;
    let mut message =
        if has_message { values.string()?.trim_end().to_owned() } else { format!("libvirt error {code}") };
    // The message is in the daemon's language, and callers look for the C library's English text.
    if code == ERROR_SYSTEM
        && let Ok(errno @ 1..) = decode_errno(values).map(u32::cast_signed)
    {
        let text = io::Error::from_raw_os_error(errno).to_string();
        let english = text.split(" (").next().unwrap_or_default();
        if !message.contains(english) {
            message = format!("{message} ({english})");
        }
    }
    Ok(match code {
        ERROR_NO_DOMAIN => HypervisorError::NotRunning,
        ERROR_TIMEOUT => unavailable(format!("libvirt is busy with an earlier call: {message}"), STATUS_HINT),
        _ if ERRORS_DENIED.contains(&code) => unavailable(format!("libvirt denies access: {message}"), ACCESS_HINT),
        _ if module == MODULE_RPC => {
            unavailable(format!("libvirt cannot reach one of its daemons: {message}"), STATUS_HINT)
        }
        _ => HypervisorError::Refused { message },
    })
}

/// Reads the part of an error that follows its message: a level, an optional domain, three optional strings and `errno`.
fn decode_errno(mut values: Values<'_>) -> io::Result<u32> {
    values.u32()?;
    if values.u32()? != 0 {
        values.domain()?;
    }
    for _ in 0..3 {
        if values.u32()? != 0 {
            values.string()?;
        }
    }
    values.u32()
}

async fn connect_to_any(sockets: &[PathBuf]) -> Result<UnixStream, HypervisorError> {
    for socket in sockets {
        let error = match connect(socket).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let hint = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => continue,
            io::ErrorKind::PermissionDenied => ACCESS_HINT,
            _ => STATUS_HINT,
        };
        return Err(unavailable(format!("cannot connect to libvirt at {}: {error}", socket.display()), hint));
    }
    let sockets: Vec<_> = sockets.iter().map(|socket| socket.display().to_string()).collect();
    Err(unavailable(format!("libvirt is not running: no daemon listens at {}", sockets.join(" or ")), INSTALL_HINT))
}

async fn connect(socket: &Path) -> io::Result<UnixStream> {
    loop {
        match UnixStream::connect(socket).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => tokio::time::sleep(CONNECT_AGAIN).await,
            connected => return connected,
        }
    }
}
