//! The shared secret of a cluster: its file, the credential that is derived from it, and the check of a call.

use crate::net::Peer;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use subtle::Choice;
use subtle::ConstantTimeEq;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataMap;

const HEADER: &str = "authorization";

/// Shortest secret, in bytes: 128 bits when it is random hex or better.
pub const SECRET_BYTES_MIN: usize = 16;

/// Largest secret file, as for cryptsetup's key files. A larger file is a mistake, such as a disk image or a device.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// The byte order mark that some editors put at the start of a UTF-8 file.
const BOM: &[u8] = b"\xef\xbb\xbf";

/// The shortest time between two log lines about refused calls. A worker with a wrong secret retries forever.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The shared secret of a cluster.
#[derive(Clone, Default)]
pub struct ClusterSecret(Option<Arc<Credentials>>);

struct Credentials {
    /// Derived from the file with its byte order mark, if it has one, because the first release accepts nothing else.
    sent: String,
    /// Also the credentials of the same file with and without a byte order mark.
    accepted: [String; 3],
    is_utf16: bool,
    /// When a refused call was last logged, and how many were refused since.
    refusals: Mutex<(Option<Instant>, u64)>,
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_set() { "ClusterSecret(set)" } else { "ClusterSecret(none)" })
    }
}

/// Only this derived value is sent, never the secret itself.
fn bearer(secret: &[u8]) -> String {
    let derived = blake3::derive_key("sdm 2026 call credential", secret);
    format!("Bearer {}", blake3::Hash::from_bytes(derived).to_hex())
}

/// Whether the bytes are ASCII text in UTF-16, as Windows PowerShell writes it.
fn is_utf16(bytes: &[u8]) -> bool {
    let text = bytes.strip_prefix(b"\xff\xfe").or_else(|| bytes.strip_prefix(b"\xfe\xff")).unwrap_or(bytes);
    text.chunks(2).all(|unit| matches!(unit, [1..=127, 0] | [0, 1..=127]))
}

impl ClusterSecret {
    /// Ignores surrounding whitespace. Fails if fewer than `SECRET_BYTES_MIN` bytes remain.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        let secret = bytes.trim_ascii();
        if secret.len() < SECRET_BYTES_MIN {
            let message = format!("the secret must have at least {SECRET_BYTES_MIN} bytes, but has {}", secret.len());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let bare = secret.strip_prefix(BOM).map_or(secret, <[u8]>::trim_ascii);
        // A mark with blanks after it must not turn a short secret into an accepted one.
        let bare = if bare.len() + BOM.len() < SECRET_BYTES_MIN { secret } else { bare };
        Ok(Self(Some(Arc::new(Credentials {
            sent: bearer(secret),
            accepted: [bearer(secret), bearer(bare), bearer(&[BOM, bare].concat())],
            is_utf16: is_utf16(bytes),
            refusals: Mutex::default(),
        }))))
    }

    pub fn from_file(path: &Path) -> io::Result<Self> {
        let read = || {
            let mut bytes = Vec::new();
            File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            if bytes.len() as u64 > FILE_BYTES_MAX {
                let message = format!("the file is too large: the limit is {} MiB", FILE_BYTES_MAX >> 20);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            Self::from_bytes(&bytes)
        };
        read().map_err(|error| io::Error::new(error.kind(), format!("secret file {}: {error}", path.display())))
    }

    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the secret is UTF-16 text. It is used as it is, because a cluster may have that file on every host.
    #[must_use]
    pub fn is_utf16(&self) -> bool {
        self.0.as_ref().is_some_and(|own| own.is_utf16)
    }

    /// Adds the credential to a call.
    pub(crate) fn put(&self, metadata: &mut MetadataMap) {
        if let Some(value) = self.0.as_ref().and_then(|own| own.sent.parse().ok()) {
            metadata.insert(HEADER, value);
        }
    }

    /// Refuses and logs a call that lacks the credential. Without a secret, every call passes.
    pub(crate) fn check<T>(&self, request: &Request<T>) -> Result<(), Refusal> {
        let Some(own) = &self.0 else { return Ok(()) };
        let (message, hint) = match request.metadata().get(HEADER) {
            Some(given) if own.accepts(given.as_bytes()) => return Ok(()),
            Some(_) => (
                "the caller's secret differs from this cluster's secret",
                "copy the secret file from a member, or check that the address belongs to the intended cluster",
            ),
            None => (
                "this cluster requires a secret, and the call has none",
                "pass the cluster's secret file with --secret-file (or SDM_SECRET_FILE)",
            ),
        };
        if let Some(calls) = own.count_refusal() {
            let peer = request.extensions().get::<Peer>().map_or("unknown", |peer| peer.address.as_str());
            tracing::warn!(peer, calls, "refused a call: {message}");
        }
        Err(Refusal::new(Class::Denied, Reason::BadSecret, message).hint(hint))
    }
}

impl Credentials {
    fn accepts(&self, given: &[u8]) -> bool {
        self.accepted.iter().fold(Choice::from(0), |found, own| found | given.ct_eq(own.as_bytes())).into()
    }

    /// Counts a refused call. When a log line is due, returns the number of calls since the last one.
    fn count_refusal(&self) -> Option<u64> {
        let (logged, calls) = &mut *self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        *calls += 1;
        logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL).then(|| {
            *logged = Some(Instant::now());
            std::mem::take(calls)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &[u8] = b"correct horse battery\r\n";

    fn call(client: &[u8], server: &[u8]) -> Result<(), Refusal> {
        let mut request = Request::new(());
        ClusterSecret::from_bytes(client).unwrap().put(request.metadata_mut());
        ClusterSecret::from_bytes(server).unwrap().check(&request)
    }

    #[test]
    fn a_byte_order_mark_is_ignored_on_either_side() {
        let marked = [BOM, PLAIN].concat();
        for (client, server) in [(&marked[..], PLAIN), (PLAIN, &marked), (&marked, &marked)] {
            assert_eq!(call(client, server), Ok(()));
        }
        assert!(call(&[BOM, b"wrong horse battery"].concat(), &marked).is_err());
    }

    #[test]
    fn the_credential_that_is_sent_is_that_of_the_first_release() {
        for file in [&[BOM, PLAIN].concat()[..], PLAIN, b"\xff\xfes\0e\0c\0r\0e\0t\0s\0!\0\n\0", &[0x80; 4096]] {
            assert_eq!(ClusterSecret::from_bytes(file).unwrap().0.unwrap().sent, bearer(file.trim_ascii()));
            assert_eq!(call(file, file), Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refused_calls_are_logged_once_per_interval() {
        let own = ClusterSecret::from_bytes(PLAIN).unwrap().0.unwrap();
        assert_eq!([own.count_refusal(), own.count_refusal(), own.count_refusal()], [Some(1), None, None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!(own.count_refusal(), Some(3));
    }
}
