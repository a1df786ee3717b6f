//! Reads or writes the file that a client on this host has passed, in place of the data of its stream. A client that reads
//! ranges gets their data on its socket.
//!
//! Whatever cannot be read or written here goes through the stream. The client then meets the same error, and reports it
//! with the file's name.

use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::send_unhashed;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::FileHandle;
use sdm_host_io::order::CHUNK_BYTES_MAX;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::net::file_offer::FileReport;
use sdm_proto::net::file_offer::OFFER_TIMEOUT;
use sdm_proto::net::file_offer::RangeHeader;
use sdm_proto::net::file_offer::receive_descriptor;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::sync::watch;

const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The connection to the client. Its methods block.
struct Client {
    socket: UnixStream,
    report: FileReport,
    reported: Instant,
}

/// Returns the connection and the passed descriptor, which the kernel may have dropped. `None` if the client is on
/// another host.
fn connect(offer: FileOffer) -> Option<(UnixStream, Option<OwnedFd>)> {
    let mut socket = offer.connect().ok()?;
    socket.set_nonblocking(false).ok()?;
    socket.set_read_timeout(Some(OFFER_TIMEOUT)).ok()?;
    socket.write_all(offer.worker_proof().as_bytes()).ok()?;
    let mut proof = [0_u8; 32];
    let file = receive_descriptor(&socket, &mut proof).ok()?;
    (offer.client_proof() == proof).then_some((socket, file))
}

impl Client {
    /// Returns `None` unless the client has passed a regular file.
    fn new(socket: UnixStream, file: OwnedFd) -> Option<(Self, Arc<dyn DomainFile>)> {
        let stat = rustix::fs::fstat(&file).ok()?;
        if !rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file() {
            return None;
        }
        socket.set_read_timeout(None).ok()?;
        let mut client = Self { socket, report: FileReport::default(), reported: Instant::now() };
        client.send_report().ok()?;
        Some((client, Arc::new(FileHandle::of_client(file))))
    }

    /// Waits for the acknowledgement, so that a stopped client stops the transfer, as it stops a stream.
    fn send_report(&mut self) -> io::Result<()> {
        self.socket.write_all(&self.report.encode())?;
        self.reported = Instant::now();
        self.socket.read_exact(&mut [0])
    }

    fn advance(&mut self, position: u64) -> io::Result<()> {
        self.report.position = position;
        if self.reported.elapsed() >= REPORT_INTERVAL { self.send_report() } else { Ok(()) }
    }
}

/// Gives an import the data and holes of the offered file, which must have `bytes` bytes. The client continues its stream
/// at the last reported position. After the whole file it gets the `checksums` that the import has computed. Blocks.
pub(super) fn read(
    offer: FileOffer,
    bytes: u64,
    order: &mpsc::Sender<Chunk>,
    mut checksums: watch::Receiver<Checksums>,
) {
    let Some((socket, Some(file))) = connect(offer) else { return };
    let Some((mut client, file)) = Client::new(socket, file) else { return };
    // The hole map is only accurate for synced data.
    if file.sync().and_then(|()| file.stat()).map(|stat| stat.bytes).ok() != Some(bytes) {
        return;
    }
    let (outgoing, chunks) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let reading = async move { send_unhashed(file, bytes, &outgoing).await };
    let forwarding = async {
        // Dropping the receiver ends the reading.
        let mut chunks: mpsc::Receiver<Chunk> = chunks;
        while let Some(chunk) = chunks.recv().await {
            let end = match &chunk {
                Chunk::Data { offset, bytes } => offset + bytes.len() as u64,
                Chunk::Hole { offset, length } => offset + length,
                Chunk::Open { .. } | Chunk::Mark(_) | Chunk::End { .. } => return,
            };
            if order.send(chunk).await.is_err() || client.advance(end).is_err() {
                return;
            }
            // This fails if the order has ended.
            if end == bytes && checksums.changed().await.is_ok() {
                client.report.checksums = *checksums.borrow();
            }
        }
    };
    if let (Err(error), ()) = Handle::current().block_on(async { tokio::join!(reading, forwarding) }) {
        tracing::debug!(%error, "stopped reading the client's file");
    }
    let _ = client.send_report();
}

/// Answers the ranges of an export on the client's socket, and passes the maps to `forward`. Without that socket, it
/// leaves the chunks in the channel. Blocks.
pub(super) fn write_ranges(offer: FileOffer, chunks: &mut mpsc::Receiver<Chunk>, forward: impl Fn(Chunk)) {
    let Some((mut socket, None)) = connect(offer) else { return };
    // With the default size, a range would wait for the client several times.
    _ = rustix::net::sockopt::set_socket_send_buffer_size(&socket, CHUNK_BYTES_MAX);
    while let Some(chunk) = chunks.blocking_recv() {
        match chunk {
            Chunk::Data { offset, bytes } => {
                let header = RangeHeader { offset, length: bytes.len() as u64 };
                if socket.write_all(&header.encode()).and_then(|()| socket.write_all(&bytes)).is_err() {
                    // The supervisor learns from the stream whether the client has left.
                    return forward(Chunk::Data { offset, bytes });
                }
            }
            Chunk::Open { .. } | Chunk::Hole { .. } | Chunk::Mark(_) | Chunk::End { .. } => forward(chunk),
        }
    }
}

/// Writes an export's chunks, from after its `Open`, to the offered file. Passes the `End` and each chunk that it cannot
/// write to `forward`. Without a file, it leaves all chunks in the channel. Blocks.
pub(super) fn write(offer: FileOffer, chunks: &mut mpsc::Receiver<Chunk>, forward: impl Fn(Chunk)) {
    let Some((socket, Some(file))) = connect(offer) else { return };
    let Some((mut client, file)) = Client::new(socket, file) else { return };
    let mut writes = Pipeline::new(file.io_threads());
    loop {
        let chunk = chunks.blocking_recv();
        let is_last = chunk.is_none();
        if let Some(chunk) = chunk {
            let file = Arc::clone(&file);
            writes.push(move || write_chunk(file.as_ref(), chunk));
        }
        while is_last || writes.is_full() {
            // The supervisor ends this process when the client has left, so a failed report is ignored.
            match writes.wait() {
                Ok(Some(Ok(position))) => drop(client.advance(position)),
                Ok(Some(Err(chunk))) => {
                    if matches!(chunk, Chunk::End { .. }) {
                        let _ = client.send_report();
                    }
                    forward(chunk);
                }
                Ok(None) => return,
                // After a lost write, the stream must not get its `End`.
                Err(_) => {
                    chunks.close();
                    while chunks.try_recv().is_ok() {}
                    return;
                }
            }
        }
    }
}

/// Returns the end of the chunk, or the chunk itself if the client needs it.
fn write_chunk(file: &dyn DomainFile, chunk: Chunk) -> Result<u64, Chunk> {
    // The client writes whole blocks, so it must get all chunks that share one.
    let is_aligned = |number: u64| number.is_multiple_of(DIRECT_ALIGNMENT as u64);
    match chunk {
        Chunk::Data { offset, ref bytes }
            if is_aligned(offset) && is_aligned(bytes.len() as u64) && file.write_at(bytes, offset).is_ok() =>
        {
            Ok(offset + bytes.len() as u64)
        }
        Chunk::Hole { offset, length } => Ok(offset + length),
        Chunk::Open { .. } | Chunk::Data { .. } | Chunk::Mark(_) | Chunk::End { .. } => Err(chunk),
    }
}
