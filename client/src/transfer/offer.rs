//! Offers an open file to a worker on this host, so that its I/O process reads or writes the file itself.

use rustix::fs::OFlags;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::net::file_offer::FileReport;
use sdm_proto::net::file_offer::OFFER_TIMEOUT;
use sdm_proto::net::file_offer::send_descriptor;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::AsRawFd;
use std::os::fd::BorrowedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::net::UnixStream;

/// ext4, XFS, Btrfs, ZFS and tmpfs. A file on NFS or FUSE could hang an I/O process that holds a disk's locks.
const LOCAL_FILE_SYSTEMS: [u32; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0x0102_1994];

/// Opens the file again with O_DIRECT. The new descriptor shares neither flags nor locks with the first.
pub(super) fn reopen_direct(file: BorrowedFd<'_>, access: OFlags) -> Option<File> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let flags = access | OFlags::DIRECT | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, rustix::fs::Mode::empty()).ok().map(File::from)
}

/// Returns a descriptor for the worker, if the file is on a local file system.
pub(super) fn reopen_for_worker(file: BorrowedFd<'_>, access: OFlags) -> Option<File> {
    let kind = rustix::fs::fstatfs(file).ok()?.f_type as u32;
    if !LOCAL_FILE_SYSTEMS.contains(&kind) {
        return None;
    }
    reopen_direct(file, access)
}

/// A socket at which the worker can ask for a file. Dropping it withdraws the offer.
pub(super) struct Offer {
    key: FileOffer,
    listener: UnixListener,
}

impl Offer {
    pub fn new() -> io::Result<Self> {
        // A test makes the worker look like one on another host.
        sdm_proto::failpoint::hit("client.offer")?;
        let key = FileOffer(rand::random());
        let listener =
            std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(key.socket_name())?)?;
        listener.set_nonblocking(true)?;
        Ok(Self { key, listener: UnixListener::from_std(listener)? })
    }

    /// The value of the field `file_offer`.
    pub fn to_wire(&self) -> bytes::Bytes {
        self.key.0.to_vec().into()
    }

    /// Passes the file, and calls `observe` with each report until the worker has closed the socket.
    pub async fn pass(self, file: File, mut observe: impl FnMut(FileReport)) {
        let Ok(Ok(mut socket)) = tokio::time::timeout(OFFER_TIMEOUT, self.accept(Some(file))).await else { return };
        let mut report = [0; FileReport::BYTES];
        while socket.read_exact(&mut report).await.is_ok() {
            observe(FileReport::decode(&report));
            // A failure shows in the next read.
            _ = socket.write_u8(0).await;
        }
    }

    /// Waits for the worker, and returns the connection.
    pub async fn accept(self, file: Option<File>) -> io::Result<UnixStream> {
        loop {
            let (mut socket, _) = self.listener.accept().await?;
            let mut proof = [0_u8; 32];
            if socket.read_exact(&mut proof).await.is_ok() && self.key.worker_proof() == proof {
                send_descriptor(&socket, self.key.client_proof().as_bytes(), file.as_ref().map(File::as_fd))?;
                return Ok(socket);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::net::file_offer::receive_descriptor;
    use std::io::Write;

    #[tokio::test]
    async fn file_is_passed_only_for_the_right_proof() {
        let offer = Offer::new().unwrap();
        let key = offer.key;
        let mut reports = Vec::new();
        let report = FileReport { position: 7, checksums: blake3::hash(b"abc").into() };
        let worker = tokio::task::spawn_blocking(move || {
            [key.client_proof(), key.worker_proof()].map(|proof| {
                let mut socket = key.connect().unwrap();
                socket.set_nonblocking(false).unwrap();
                socket.write_all(proof.as_bytes()).unwrap();
                let file = receive_descriptor(&socket, &mut [0; 32]).unwrap();
                _ = socket.write_all(&report.encode());
                file.is_some()
            })
        });
        offer.pass(tempfile::tempfile().unwrap(), |report| reports.push(report)).await;
        assert_eq!((worker.await.unwrap(), reports), ([false, true], vec![report]));
        assert!(key.connect().is_err());
    }
}
