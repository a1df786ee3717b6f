//! `sdm mapper`: the privileged service that creates the devices of block volumes.

use crate::output::ExitCode;
use crate::output::Failure;
use crate::shutdown::Shutdown;
use sdm_host_io::mapper::DeviceMapper;
use sdm_host_io::mapper::SOCKET;
use sdm_host_io::mapper::Service;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

/// Runs the mapper until it is shut down. Its devices remain afterwards.
pub async fn run(shutdown: Shutdown) -> Result<ExitCode, Failure> {
    let failure = |error: io::Error| {
        let refusal =
            Refusal::new(Class::Precondition, Reason::MapperUnavailable, format!("the mapper cannot run: {error}"));
        Failure::from(
            refusal.hint("run it once on each host, as root, after `modprobe dm_mod`: systemctl start sdm-mapper"),
        )
    };
    let service = Arc::new(Service::new(Box::new(DeviceMapper::open().map_err(failure)?)));
    let listener = listen().map_err(failure)?;
    let (end, ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || end.send(service.serve(listener)));
    _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    tokio::select! {
        () = shutdown.requested() => Ok(ExitCode::Done),
        result = ended => result.map_err(io::Error::other).flatten().map(|()| ExitCode::Done).map_err(failure),
    }
}

fn listen() -> io::Result<UnixListener> {
    if UnixStream::connect(SOCKET).is_ok() {
        return Err(io::Error::other(format!("another mapper listens at {SOCKET}")));
    }
    if let Some(directory) = Path::new(SOCKET).parent() {
        fs::create_dir_all(directory)?;
    }
    _ = fs::remove_file(SOCKET);
    let listener = UnixListener::bind(SOCKET)?;
    fs::set_permissions(SOCKET, fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}
