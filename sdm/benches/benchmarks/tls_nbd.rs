//! The peer of a transfer between two workers: `qemu-nbd` and `nbdcopy` with TLS.

use sdm_demo_support::Process;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

/// The options of `nbdcopy` among which a benchmark chooses the fastest.
pub const NBDCOPY: [&str; 6] = [
    "-C 4",
    "-C 4 -T 4",
    "-C 8 -T 8",
    "-C 8 -T 8 --request-size 1048576",
    "-C 2 -T 2 --request-size 1048576",
    "-C 4 -T 4 --request-size 4194304",
];

const PORT: u16 = 10809;

/// With a pre-shared key, GnuTLS would choose ChaCha20, which is several times slower.
const CIPHER: &str = "NORMAL:-CIPHER-ALL:+AES-128-GCM";

/// Serves a raw file until it is dropped.
pub struct TlsServer {
    _process: Process,
    keys: PathBuf,
}

impl TlsServer {
    /// `directory` gets the key and the log.
    pub fn start(directory: &Path, address: &str, source: &str, options: &str) -> Self {
        let keys = directory.join("keys.psk");
        std::fs::write(&keys, format!("bench:{}\n", "5a".repeat(32))).expect("a key");
        let credentials = format!("tls-creds-psk,id=tls,endpoint=server,dir={},priority={CIPHER}", text(directory));
        let mut command = Command::new("qemu-nbd");
        command.args(["--object", &credentials, "--tls-creds", "tls"]).args(options.split(' '));
        command.args(["-r", "-t", "-e", "8", "-b", address, "-p", &PORT.to_string(), "-f", "raw", source]);
        let process = start_process(command, &directory.join("qemu-nbd.log"));
        until("qemu-nbd listens", || std::net::TcpStream::connect((address, PORT)).map_err(|error| error.to_string()));
        Self { _process: process, keys }
    }

    /// Copies the file durably, from the server at `address`.
    pub fn copy(&self, address: &str, options: &str, output: &str) {
        let uri = format!("nbds://bench@{address}:{PORT}/?tls-psk-file={}", text(&self.keys));
        let arguments: Vec<&str> = options.split(' ').chain(["--flush", &uri, output]).collect();
        sdm_test_processes::run("nbdcopy", &arguments);
    }
}
