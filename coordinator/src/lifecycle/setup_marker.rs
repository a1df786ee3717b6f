//! A file that records an unfinished bootstrap or join. It is written before the first step and removed after the last,
//! so that a restart continues the setup whatever its flags say.

use crate::error::MemberError;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::disk::Files;
use sdm_raft_store::disk::read_exact_at;
use sdm_state::tables::cluster::certificates::CertificateChange;
use serde::Deserialize;
use serde::Serialize;
use std::io;
use std::sync::Arc;
use uuid::Uuid;

/// Stored next to the identity file. The shared prefix makes the data directory check accept it.
const PENDING_FILE: &str = "identity.json.pending";
const TEMPORARY: &str = "identity.json.pending.tmp";

/// A larger file is invalid.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The setup that is still unfinished.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum SetupStep {
    /// This member founds its cluster.
    Founding,
    /// Like `Founding`, and then records the certificates and join tokens that `sdm init` created.
    FoundingWith { changes: Vec<CertificateChange> },
    Joining {
        /// The address of a member of the cluster to join.
        via: String,
        stay_learner: bool,
        /// Distinguishes a repeated join from another process with the same name.
        incarnation: Uuid,
    },
}

/// The marker file in the data directory.
#[derive(Clone, Debug)]
pub(crate) struct SetupMarker {
    disk: MemberDisk,
}

impl SetupMarker {
    pub fn of(disk: &MemberDisk) -> Self {
        Self { disk: disk.clone() }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&dyn Files) -> io::Result<T> + Send + 'static,
    ) -> Result<T, MemberError> {
        let files: Arc<dyn Files> = self.disk.root();
        let done = self.disk.blocking(move || work(files.as_ref())).await;
        done.map_err(|source| MemberError::SetupFile { operation, file: PENDING_FILE, source })
    }

    pub async fn read(&self) -> Result<Option<SetupStep>, MemberError> {
        self.on_disk("read", read).await
    }

    /// Writes the marker durably.
    pub async fn write(&self, pending: SetupStep) -> Result<(), MemberError> {
        self.on_disk("write", move |files| write(files, Some(&pending))).await
    }

    /// Durably clears the marker. It must not reappear after a power cut, because the member that it names may be gone.
    pub async fn clear(&self) -> Result<(), MemberError> {
        self.on_disk("remove", |files| match files.open(PENDING_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(_) => {
                // A removed file may reappear after a crash, so clear its contents first.
                write(files, None)?;
                files.remove(PENDING_FILE)
            }
        })
        .await
    }
}

fn write(files: &dyn Files, pending: Option<&SetupStep>) -> io::Result<()> {
    let mut file = files.create(TEMPORARY)?;
    file.append(&serde_json::to_vec_pretty(&pending)?)?;
    file.sync()?;
    files.publish(TEMPORARY, PENDING_FILE)
}

fn read(files: &dyn Files) -> io::Result<Option<SetupStep>> {
    let file = match files.open(PENDING_FILE) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = vec![0; usize::try_from(file.len()?.min(FILE_BYTES_MAX)).map_err(io::Error::other)?];
    read_exact_at(file.as_ref(), &mut bytes, 0)?;
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_test_member::Crash;
    use sdm_test_member::SimulatedDisk;

    #[tokio::test]
    async fn marker_survives_crash_until_cleared() {
        let machine = SimulatedDisk::new();
        let restarted = || {
            machine.crash(Crash::LoseUnsynced);
            SetupMarker::of(&machine.start())
        };
        assert_eq!(restarted().read().await.unwrap(), None);
        let pending = SetupStep::Joining { via: "a:1".to_owned(), stay_learner: true, incarnation: Uuid::from_u128(7) };
        restarted().write(pending.clone()).await.unwrap();
        let file = restarted();
        assert_eq!(file.read().await.unwrap(), Some(pending));
        file.clear().await.unwrap();
        file.clear().await.unwrap();
        assert_eq!(file.read().await.unwrap(), None);
        assert_eq!(restarted().read().await.unwrap(), None, "a power cut does not bring it back");
    }
}
