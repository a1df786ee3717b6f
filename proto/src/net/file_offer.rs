//! The protocol by which a client passes an open file to an I/O process on its own host.
//!
//! The client listens at an abstract Unix socket, and sends a random key with its ticket. The I/O process connects and
//! proves that it has the key. The client answers with its own proof and the descriptor. The I/O process then sends
//! reports, and the client acknowledges each with one byte. The supervisor never holds the descriptor, because even
//! closing one can block.
//!
//! A client that reads ranges passes no descriptor. The I/O process then answers each range on the connection itself, with
//! a [`RangeHeader`] and the data.

use crate::order::Checksums;
use crate::order::FileHash;
use rustix::net::AddressFamily;
use rustix::net::RecvAncillaryBuffer;
use rustix::net::RecvAncillaryMessage;
use rustix::net::RecvFlags;
use rustix::net::SendAncillaryBuffer;
use rustix::net::SendAncillaryMessage;
use rustix::net::SendFlags;
use rustix::net::SocketAddrUnix;
use rustix::net::SocketFlags;
use rustix::net::SocketType;
use serde::Deserialize;
use serde::Serialize;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How long each side waits for the other. After that, the data goes through the gRPC stream.
pub const OFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// The secret of one offer.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOffer(pub [u8; 32]);

impl std::fmt::Debug for FileOffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.socket_name())
    }
}

impl FileOffer {
    /// `None` if the field has no key.
    #[must_use]
    pub fn from_wire(key: &[u8]) -> Option<Self> {
        key.try_into().ok().map(Self)
    }

    /// Every local user can see the name, and can bind it when the client has closed it. So both sides give a proof.
    #[must_use]
    pub fn socket_name(&self) -> String {
        format!("sdm-file-{}", blake3::keyed_hash(&self.0, b"socket"))
    }

    /// Hashes are compared in constant time.
    #[must_use]
    pub fn worker_proof(&self) -> blake3::Hash {
        blake3::keyed_hash(&self.0, b"worker")
    }

    #[must_use]
    pub fn client_proof(&self) -> blake3::Hash {
        blake3::keyed_hash(&self.0, b"client")
    }

    /// Connects without waiting, and returns a non-blocking socket. Fails if the client is on another host.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(self.socket_name().as_bytes())?)?;
        Ok(socket.into())
    }
}

/// How far the I/O process has come in the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileReport {
    pub position: u64,
    /// Known only when the whole file of an import has been read.
    pub checksums: Checksums,
}

impl FileReport {
    pub const BYTES: usize = 72;

    /// A checksum of zeros stands for none.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let blake3 = self.checksums.blake3.map_or([0; 32], |hash| hash.0);
        let digest = self.checksums.digest.map_or([0; 32], |hash| hash.0);
        [&self.position.to_le_bytes()[..], &blake3, &digest].concat()
    }

    #[must_use]
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let hash = |at: usize| bytes[at..].first_chunk().copied().filter(|hash| *hash != [0; 32]).map(FileHash);
        let position = bytes.first_chunk().copied().map_or(0, u64::from_le_bytes);
        Self { position, checksums: Checksums { blake3: hash(8), digest: hash(40) } }
    }
}

/// Precedes the data of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeHeader {
    pub offset: u64,
    pub length: u64,
}

impl RangeHeader {
    pub const BYTES: usize = 16;

    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [self.offset.to_le_bytes(), self.length.to_le_bytes()].concat()
    }

    #[must_use]
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let number = |at: usize| bytes[at..].first_chunk().copied().map_or(0, u64::from_le_bytes);
        Self { offset: number(0), length: number(8) }
    }
}

/// Sends a short first message on a Unix socket, with a descriptor if there is one.
pub fn send_descriptor(socket: impl AsFd, message: &[u8], file: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if file.is_some() {
        control.push(SendAncillaryMessage::ScmRights(file.as_slice()));
    }
    rustix::net::sendmsg(socket, &[io::IoSlice::new(message)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives what [`send_descriptor`] has sent. `None` without a descriptor, also at the end of the stream.
pub fn receive_descriptor(socket: impl AsFd, message: &mut [u8]) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    rustix::io::retry_on_intr(|| {
        rustix::net::recvmsg(&socket, &mut [io::IoSliceMut::new(message)], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    }))
}
