//! A disk with known content that is moved to and fro between two domains.

use crate::history::History;
use crate::verify;
use crate::workload::Endpoints;
use crate::workload::ask_for;
use crate::workload::disks;
use crate::workload::follow;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

/// Its name.
pub const NAME: &str = "moved";

/// Who asks for the moves, in the history.
const MOVER: &str = "mover";

/// Content is made and compared in pieces of so many bytes; every fourth is a hole.
const PIECE: usize = 1 << 20;
const PIECES: u64 = 384;

/// Its size in bytes.
pub const BYTES: u64 = PIECES * PIECE as u64;

/// How long it may take to make it.
const MADE_WITHIN: Duration = Duration::from_secs(60);

/// The disk.
#[derive(Debug)]
pub struct MovedDisk {
    seed: u64,
    /// Name of the domain that it lies in.
    pub domain: String,
}

impl MovedDisk {
    /// Makes it, and writes into it as a guest would.
    ///
    /// # Errors
    /// It cannot be made.
    pub async fn make(members: &mut Endpoints, history: &History, domain: &str, seed: u64) -> Result<Self, String> {
        let call = |channel, header| {
            let (name, domain, format) = (NAME.to_owned(), domain.to_owned(), v1::DiskFormat::Raw.into());
            let request = v1::CreateDiskRequest { header, name, domain, size: BYTES, format, ..Default::default() };
            async move { disks(channel).create_disk(request).await }
        };
        history.event("invoke", MOVER, "create", NAME, json!({ "domain": domain }));
        let id = ask_for(members, history, call).await?;
        let made = follow(members, &id, MADE_WITHIN).await?;
        if made.phase != "committed" {
            return Err(format!("the disk was not made: {:?}", made.refusal));
        }
        history.event("ok", MOVER, "create", NAME, json!(null));
        let disk = Self { seed, domain: domain.to_owned() };
        disk.write(&disk.path(members).await?).map_err(|error| format!("a guest cannot write: {error}"))?;
        Ok(disk)
    }

    fn piece(&self, number: u64) -> Vec<u8> {
        let mut piece = vec![0; PIECE];
        if number % 4 != 3 {
            StdRng::seed_from_u64(self.seed ^ number).fill(piece.as_mut_slice());
        }
        piece
    }

    fn write(&self, path: &PathBuf) -> std::io::Result<()> {
        let file = File::options().write(true).open(path)?;
        for number in (0..PIECES).filter(|number| number % 4 != 3) {
            file.write_all_at(&self.piece(number), number * PIECE as u64)?;
        }
        file.sync_all()
    }

    async fn path(&self, members: &mut Endpoints) -> Result<PathBuf, String> {
        let all = verify::all_disks(members).await?;
        let disk = all.into_iter().find(|disk| disk.name == NAME).ok_or("the disk is not in the catalog")?;
        if disk.domain != self.domain {
            return Err(format!("the disk is in {} instead of {}", disk.domain, self.domain));
        }
        disk.volumes.last().map(|volume| PathBuf::from(&volume.path)).ok_or_else(|| "a disk without volumes".to_owned())
    }

    /// Asks for a move; the answer is the transaction's id.
    ///
    /// # Errors
    /// It was refused, or nobody answers.
    pub async fn begin_move(&self, members: &mut Endpoints, history: &History, to: &str) -> Result<String, String> {
        let call = |channel, header| {
            let request = v1::MoveDiskRequest { header, disk: NAME.to_owned(), to_domain: to.to_owned() };
            async move { disks(channel).move_disk(request).await }
        };
        history.event("invoke", MOVER, "move", NAME, json!({ "to": to }));
        ask_for(members, history, call).await
    }

    /// The move that was asked for last has come to this end; None: nobody says to which.
    pub fn moved(history: &History, committed: Option<bool>) {
        let kind = match committed {
            Some(true) => "ok",
            Some(false) => "fail",
            None => "info",
        };
        history.event(kind, MOVER, "move", NAME, json!(null));
    }

    /// Compares every byte of the file that the catalog names with what was written.
    ///
    /// # Errors
    /// It is not there, or differs.
    pub async fn compare(&self, members: &mut Endpoints) -> Result<(), String> {
        let path = self.path(members).await?;
        let told = |error: std::io::Error| format!("{}: {error}", path.display());
        let file = File::open(&path).map_err(told)?;
        let length = file.metadata().map_err(told)?.len();
        if length != BYTES {
            return Err(format!("{} has {length} bytes instead of {BYTES}", path.display()));
        }
        let mut found = vec![0; PIECE];
        for number in 0..PIECES {
            file.read_exact_at(&mut found, number * PIECE as u64).map_err(told)?;
            if found != self.piece(number) {
                return Err(format!("{} differs in its MiB {number}", path.display()));
            }
        }
        Ok(())
    }
}
