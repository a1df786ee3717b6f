//! A Unix socket in a temporary directory, for a daemon whose replies come from the fuzzer's input.

use std::path::PathBuf;

use tokio::net::UnixListener;
use tokio::net::UnixStream;

use super::block_on;

/// Separates the replies in an input. Unlike a length, it stays valid when a mutation resizes a reply.
pub const SEPARATOR: u8 = 0xfd;

/// Runs `client` on the socket's path, while `serve` handles one connection after the other.
pub fn run<T>(mut serve: impl AsyncFnMut(UnixStream) -> Option<()>, client: impl AsyncFnOnce(PathBuf) -> T) -> T {
    let directory = tempfile::tempdir().expect("a directory");
    let socket = directory.path().join("socket");
    block_on(async {
        let listener = UnixListener::bind(&socket).expect("a socket");
        let serving = async {
            loop {
                serve(listener.accept().await.expect("a connection").0).await;
            }
        };
        tokio::select! {
            result = client(socket) => result,
            result = serving => result,
        }
    })
}
