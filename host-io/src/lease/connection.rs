//! One connection to the sanlock daemon.

use super::protocol;
use super::protocol::Command;
use super::protocol::Reply;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

/// The largest reply. The status of 2,000 hosts takes less than 1 MiB.
const REPLY_BYTES_MAX: u64 = 16 << 20;

/// The daemon's listen queue holds only five connections. The caller's timeout limits the retries.
const CONNECT_AGAIN: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Connection(UnixStream);

impl Connection {
    /// Connects, and checks the version of the protocol, which sanlock does not promise to keep.
    pub(super) async fn open(socket: &Path) -> io::Result<Self> {
        let mut connection = loop {
            match UnixStream::connect(socket).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => tokio::time::sleep(CONNECT_AGAIN).await,
                connected => break Self(connected?),
            }
        };
        if !connection.call(Command::Version, 0, [0, 0], &[]).await?.is_compatible {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its protocol version is not supported"));
        }
        Ok(connection)
    }

    /// Makes this process the one that the daemon kills for this connection's leases. There is no reply.
    pub(super) async fn register(&mut self) -> io::Result<()> {
        self.0.write_all(&protocol::request(Command::Register, 0, [0, 0], &[])).await
    }

    pub(super) async fn call(
        &mut self,
        command: Command,
        flags: u32,
        data: [u32; 2],
        body: &[u8],
    ) -> io::Result<Reply> {
        // One write, because the daemon blocks on an incomplete request.
        self.0.write_all(&protocol::request(command, flags, data, body)).await?;
        let mut header = [0; protocol::HEADER_BYTES];
        self.0.read_exact(&mut header).await?;
        Reply::decode(&header)
    }

    /// Reads this many bytes, or up to the end of the connection.
    pub(super) async fn body(self, bytes: Option<usize>) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        let limit = bytes.map_or(u64::MAX, |bytes| bytes as u64).min(REPLY_BYTES_MAX);
        self.0.take(limit).read_to_end(&mut body).await?;
        Ok(body)
    }

    /// Completes when the daemon closes the connection. It sends nothing without a request.
    pub(super) async fn closed(&mut self) {
        let _ = self.0.read(&mut [0]).await;
    }
}
