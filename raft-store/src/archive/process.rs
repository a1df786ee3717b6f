//! Runs sled in a child process. sled 0.34 can panic, abort or hang on a damaged file, and it does not keep to its cache
//! size. A process can be killed, and it returns all its memory when it ends.

use super::block::damaged;
use bytes::Bytes;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Child;
use std::process::Command;
use std::process::Stdio;
use std::time::Duration;
use std::time::Instant;

/// The first argument with which the program must call [`process_main`].
pub const PROCESS_ARGUMENT: &str = "archive-process";

/// A request that takes longer counts as a hang. It covers a few syncs on an overloaded disk.
const TIMEOUT: Duration = Duration::from_secs(20);

/// An unused process is ended after this time.
const IDLE: Duration = Duration::from_secs(10);

/// A process is replaced after this many blocks, which bounds what sled can cache.
const BLOCKS_MAX: usize = 1_024;

/// Bounds the memory for a message from a process that misbehaves.
const MESSAGE_BYTES_MAX: usize = 128 << 20;

/// The first and the last log index of a block.
pub(super) type Key = (u64, u64);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Stores the message's values under these keys, durably.
    Put(Vec<Key>),
    /// Returns one value.
    Get(Key),
    /// Returns all keys.
    Keys,
}

type Reply = Result<Vec<Key>, String>;

/// Sends a header and values, each with its length.
fn send(mut socket: &UnixStream, header: &impl Serialize, values: &[Bytes]) -> io::Result<()> {
    let lengths: Vec<usize> = values.iter().map(Bytes::len).collect();
    let header = rmp_serde::to_vec(&(header, lengths)).map_err(io::Error::other)?;
    let mut message = [&(header.len() as u32).to_be_bytes()[..], &header].concat();
    for value in values {
        message.extend_from_slice(value);
    }
    socket.write_all(&message)
}

fn receive<H: for<'de> Deserialize<'de>>(mut socket: &UnixStream) -> io::Result<(H, Vec<Bytes>)> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut read = |length: usize| {
        if length > MESSAGE_BYTES_MAX {
            return Err(damaged("a message of the archive process is too long"));
        }
        let mut bytes = vec![0; length];
        socket.read_exact(&mut bytes).map(|()| Bytes::from(bytes))
    };
    let header = read(u32::from_be_bytes(length) as usize)?;
    let (header, lengths): (H, Vec<usize>) = rmp_serde::from_slice(&header).map_err(damaged)?;
    Ok((header, lengths.into_iter().map(read).collect::<io::Result<_>>()?))
}

/// The member's handle on the process, which starts on first use.
#[derive(Debug)]
pub(super) struct Process {
    program: PathBuf,
    dir: PathBuf,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    child: Child,
    socket: UnixStream,
    blocks: usize,
    used_at: Instant,
}

impl Drop for Running {
    fn drop(&mut self) {
        // Every acknowledged write is durable, so there is nothing to shut down.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl Process {
    pub fn new(program: PathBuf, dir: PathBuf) -> Self {
        Self { program, dir, running: None }
    }

    pub fn stop(&mut self) {
        self.running = None;
    }

    pub fn stop_if_idle(&mut self) {
        self.running.take_if(|running| running.used_at.elapsed() >= IDLE);
    }

    /// Runs a request on the database with this name.
    pub fn call(&mut self, name: &str, request: &Request, values: &[Bytes]) -> io::Result<(Vec<Key>, Vec<Bytes>)> {
        let was_running = self.running.is_some();
        match self.call_once(name, request, values) {
            // The process may have been killed, or may have failed on another database.
            Err(error) if was_running && error.kind() != io::ErrorKind::TimedOut => {
                self.call_once(name, request, values)
            }
            outcome => outcome,
        }
    }

    fn call_once(&mut self, name: &str, request: &Request, values: &[Bytes]) -> io::Result<(Vec<Key>, Vec<Bytes>)> {
        let mut running = match self.running.take() {
            Some(running) => running,
            None => self.start().map_err(|error| io::Error::other(format!("cannot start a process: {error}")))?,
        };
        let answer = send(&running.socket, &(name, request), values).and_then(|()| receive::<Reply>(&running.socket));
        let (reply, returned) = answer.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::Error::new(io::ErrorKind::TimedOut, "sled does not respond"),
            _ => io::Error::other(format!("the sled process ended: {error}")),
        })?;
        let keys = reply.map_err(io::Error::other)?;
        running.blocks += values.len().max(1);
        running.used_at = Instant::now();
        self.running = Some(running).filter(|running| running.blocks < BLOCKS_MAX);
        Ok((keys, returned))
    }

    fn start(&self) -> io::Result<Running> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let mut command = Command::new(&self.program);
        command.arg0("sdm").arg(PROCESS_ARGUMENT).arg(&self.dir);
        let child = command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Running { child, socket, blocks: 0, used_at: Instant::now() })
    }
}

/// Serves the requests on standard input for the databases in `dir`, and exits when the member does.
pub fn process_main(dir: &Path) -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let for_panics = socket.try_clone()?;
    let for_requests = socket.try_clone()?;
    std::panic::set_hook(Box::new(move |panic| {
        let cause = panic.payload_as_str().unwrap_or("unknown cause");
        _ = send(&for_panics, &Reply::Err(format!("sled failed: {cause}")), &[]);
        std::process::exit(1);
    }));
    let (sender, requests) = std::sync::mpsc::channel();
    // A separate thread notices the member's exit even while sled hangs.
    std::thread::spawn(move || {
        while let Ok(request) = receive::<(String, Request)>(&for_requests) {
            _ = sender.send(request);
        }
        std::process::exit(0);
    });
    // Waits for the process of a previous member. Otherwise its locks would look like damaged databases.
    let lock = File::open(dir)?;
    lock.lock()?;
    let mut open = BTreeMap::new();
    for ((name, request), values) in requests {
        match serve(&mut open, dir.join(name), request, &values) {
            Ok((keys, values)) => send(&socket, &Reply::Ok(keys), &values)?,
            Err(error) => send(&socket, &Reply::Err(error.to_string()), &[])?,
        }
    }
    Ok(())
}

fn serve(
    open: &mut BTreeMap<PathBuf, sled::Db>,
    dir: PathBuf,
    request: Request,
    values: &[Bytes],
) -> io::Result<(Vec<Key>, Vec<Bytes>)> {
    let encode = |(first, last): Key| (u128::from(first) << 64 | u128::from(last)).to_be_bytes();
    let db = match open.entry(dir.clone()) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(_) if !matches!(request, Request::Put(_)) && !dir.join("db").exists() => {
            return Err(damaged("the database is missing"));
        }
        Entry::Vacant(entry) => entry.insert(open_database(&dir)?),
    };
    match request {
        Request::Put(keys) => {
            let started = file_clock();
            for (key, value) in keys.into_iter().zip(values) {
                db.insert(encode(key), &value[..])?;
            }
            db.flush()?;
            sync_changes(&dir, started)?;
            Ok((Vec::new(), Vec::new()))
        }
        Request::Get(key) => {
            let value = db.get(encode(key))?.ok_or_else(|| damaged("a block is missing"))?;
            Ok((Vec::new(), vec![Bytes::copy_from_slice(&value)]))
        }
        Request::Keys => {
            let decode = |key: sled::Result<sled::IVec>| -> io::Result<Key> {
                let key = u128::from_be_bytes(key?[..].try_into().map_err(damaged)?);
                Ok(((key >> 64) as u64, key as u64))
            };
            Ok((db.iter().keys().map(decode).collect::<io::Result<_>>()?, Vec::new()))
        }
    }
}

fn open_database(dir: &Path) -> io::Result<sled::Db> {
    // Without the periodic flush, sled does no background work, and a database changes only during a request.
    let open = || sled::Config::new().path(dir).cache_capacity(1 << 20).flush_every_ms(None).open();
    match open() {
        // If only its snapshot file is damaged, sled can rebuild that from its log.
        Err(sled::Error::Corruption { .. }) => {
            for file in std::fs::read_dir(dir)?.flatten() {
                if file.file_name().to_string_lossy().starts_with("snap.") {
                    std::fs::remove_file(file.path())?;
                }
            }
            Ok(open()?)
        }
        opened => Ok(opened?),
    }
}

/// The clock with which the kernel dates files.
fn file_clock() -> (i64, i64) {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    (now.tv_sec, now.tv_nsec)
}

/// sled's flush does not sync its log, its large values or its directories.
fn sync_changes(dir: &Path, since: (i64, i64)) -> io::Result<()> {
    let blobs = dir.join("blobs");
    let files = std::fs::read_dir(&blobs)?.flatten().map(|file| file.path());
    let is_new = |path: &PathBuf| path.metadata().is_ok_and(|file| (file.mtime(), file.mtime_nsec()) >= since);
    let always = ["conf", "db", "."].map(|name| dir.join(name));
    for path in files.chain([blobs.clone()]).filter(is_new).chain(always) {
        match File::open(path) {
            // sled has replaced this value.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => file?.sync_data()?,
        }
    }
    Ok(())
}
