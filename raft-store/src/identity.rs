//! The member's identity: a small checksummed file that is written before Raft first starts. It binds the data
//! directory to one member permanently, because node ids are never reused.

use crate::disk::Files;
use crate::disk::IDENTITY_FILE;
use crate::disk::MemberDisk;
use crate::disk::WITNESS_FILE;
use crate::disk::read_exact_at;
use crate::fatal::OLD_BUILD;
use crate::fatal::REPLACE_MEMBER;
use crate::types::NodeId;
use sdm_proto::failpoint;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PoolId;
use serde::Deserialize;
use serde::Serialize;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use uuid::Uuid;

const TEMPORARY: &str = "identity.json.tmp";
/// The only supported format. The identity is read first, so its format also guards the rest of the directory.
const FORMAT: u32 = 2;

/// Sorts after every key of the log.
const LAST_KEY: [u8; 8] = [u8::MAX; 8];

/// Larger files are rejected.
const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster; a restore makes a new one.
    pub cluster_id: ClusterId,
    /// The pool that the cluster manages; it outlives a restore.
    pub pool_id: PoolId,
    /// Number of times that the pool was restored.
    pub epoch: u64,
    pub node_id: NodeId,
    pub name: String,
    /// Random value that distinguishes this member from an earlier one with the same name.
    pub incarnation: Uuid,
}

impl Identity {
    /// The owner string that is stored in the log. It must never change.
    pub(crate) fn owner(&self) -> String {
        format!("member {} ({}) of cluster {}", self.node_id, self.incarnation, self.cluster_id)
    }
}

/// Why an identity cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{IDENTITY_FILE} is damaged: {0}; restore the file from a copy, or: {REPLACE_MEMBER}")]
    Damaged(String),
    #[error("{IDENTITY_FILE} has format {0}; start this member with the newer version of sdm")]
    Newer(u32),
    #[error("{IDENTITY_FILE} has format {0}, {OLD_BUILD}")]
    Older(u32),
    /// The directory contains a member's data but no identity.
    #[error("the data directory contains {0} but no {IDENTITY_FILE}: it is damaged, and its owner is unknown")]
    Gone(&'static str),
    #[error("cannot {operation} {IDENTITY_FILE}: {source}; check the data directory and its disk")]
    Io { operation: &'static str, source: io::Error },
}

impl IdentityError {
    /// Whether the data is corrupt.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged(_) | Self::Gone(_))
    }

    /// Whether a newer version of sdm wrote it.
    #[must_use]
    pub fn is_newer(&self) -> bool {
        matches!(self, Self::Newer(_))
    }
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    /// CRC-32C of the identity as compact JSON.
    crc32c: u32,
    identity: serde_json::Value,
}

/// Reads and writes the identity in a data directory.
#[derive(Clone, Debug)]
pub struct IdentityFile {
    disk: MemberDisk,
}

impl IdentityFile {
    pub fn of(disk: &MemberDisk) -> Self {
        IdentityFile { disk: disk.clone() }
    }

    /// Returns `None` if the directory has never belonged to a member.
    pub async fn read(&self) -> Result<Option<Identity>, IdentityError> {
        let files = self.disk.root.clone();
        let bytes = self.disk.blocking(move || read_all(&files)).await;
        match bytes {
            Ok(None) => Ok(None),
            Ok(Some(bytes)) => decode(&bytes).map(Some),
            Err(source) => Err(IdentityError::Io { operation: "read", source }),
        }
    }

    /// Fails if a directory without an identity contains member data. The identity is written first, so such data is
    /// left from a former member and must not be overwritten by a bootstrap or join.
    pub async fn refuse_leftover_data(&self) -> Result<(), IdentityError> {
        let disk = self.disk.clone();
        let look = move || {
            if disk.root.names()?.iter().any(|name| name == WITNESS_FILE) {
                return Ok(Some("a log witness"));
            }
            if !disk.snapshots.names()?.is_empty() {
                return Ok(Some("snapshots"));
            }
            let mut entries = false;
            disk.log.scan(&[], &LAST_KEY, &mut |_, _| {
                entries = true;
                ControlFlow::Break(())
            })?;
            Ok(entries.then_some("a log"))
        };
        match self.disk.blocking(look).await {
            Ok(None) => Ok(()),
            Ok(Some(found)) => Err(IdentityError::Gone(found)),
            Err(source) => Err(IdentityError::Io { operation: "check for member data without", source }),
        }
    }

    /// Writes the identity atomically and durably.
    pub async fn write(&self, identity: &Identity) -> Result<(), IdentityError> {
        let failed = |source| IdentityError::Io { operation: "write", source };
        let bytes = encode(identity).map_err(failed)?;
        let files = self.disk.root.clone();
        let write = move || {
            failpoint::hit("identity.write.before")?;
            let mut file = files.create(TEMPORARY)?;
            file.append(&bytes)?;
            file.sync()?;
            files.publish(TEMPORARY, IDENTITY_FILE)?;
            failpoint::hit("identity.write.after")
        };
        self.disk.blocking(write).await.map_err(failed)
    }
}

/// Reads the identity in a data directory that a member may be using. `None` if it is absent or unreadable.
#[must_use]
pub fn peek(data_dir: &Path) -> Option<Identity> {
    decode(&std::fs::read(data_dir.join(IDENTITY_FILE)).ok()?).ok()
}

fn read_all(files: &Arc<dyn Files>) -> io::Result<Option<Vec<u8>>> {
    let file = match files.open(IDENTITY_FILE) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let length = file.len()?.min(FILE_BYTES_MAX);
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    read_exact_at(file.as_ref(), &mut bytes, 0)?;
    Ok(Some(bytes))
}

fn encode(identity: &Identity) -> io::Result<Vec<u8>> {
    let identity = serde_json::to_value(identity)?;
    let crc32c = crc32c::crc32c(identity.to_string().as_bytes());
    let mut bytes = serde_json::to_vec_pretty(&Stored { format: FORMAT, crc32c, identity })?;
    bytes.push(b'\n');
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
    let damaged = |error: serde_json::Error| IdentityError::Damaged(error.to_string());
    let stored: Stored = serde_json::from_slice(bytes).map_err(damaged)?;
    if stored.format > FORMAT {
        return Err(IdentityError::Newer(stored.format));
    }
    if stored.format < FORMAT {
        return Err(IdentityError::Older(stored.format));
    }
    if crc32c::crc32c(stored.identity.to_string().as_bytes()) != stored.crc32c {
        return Err(IdentityError::Damaged("its checksum is wrong".to_owned()));
    }
    serde_json::from_value(stored.identity).map_err(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity {
            cluster_id: ClusterId::from_uuid(Uuid::from_u128(1)),
            pool_id: PoolId::from_uuid(Uuid::from_u128(2)),
            epoch: 3,
            node_id: 4,
            name: "alpha".to_owned(),
            incarnation: Uuid::from_u128(5),
        }
    }

    #[test]
    fn older_and_newer_formats_are_refused() {
        let of_format = |format: u32| {
            let stored: Stored = serde_json::from_slice(&encode(&identity()).expect("encodable")).expect("valid");
            decode(&serde_json::to_vec(&Stored { format, ..stored }).expect("encodable"))
        };
        assert_eq!(of_format(FORMAT).expect("supported"), identity());
        let older = of_format(1).expect_err("older").to_string();
        assert!(older.contains("format 1") && older.contains("unsupported development build"), "{older}");
        assert!(matches!(of_format(FORMAT + 1), Err(IdentityError::Newer(newer)) if newer == FORMAT + 1));
    }

    #[test]
    fn a_changed_identity_is_refused() {
        let bytes = encode(&identity()).expect("encodable");
        assert_eq!(decode(&bytes).expect("good"), identity());
        let text = String::from_utf8(bytes).expect("text").replace("alpha", "omega");
        assert!(matches!(decode(text.as_bytes()), Err(IdentityError::Damaged(_))));
        assert!(matches!(decode(b"{"), Err(IdentityError::Damaged(_))));
    }
}
