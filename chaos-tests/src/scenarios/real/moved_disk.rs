//! A disk with known content that is moved back and forth between two domains.

use crate::history::History;
use crate::verify;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::submit;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_client::services::disks;
use sdm_proto::wire::v1;
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

pub const NAME: &str = "moved";

/// The history's process name for moves.
const MOVER: &str = "mover";

/// Content is generated and compared in chunks of this size. Every fourth chunk is a hole.
const CHUNK: usize = 1 << 20;
const CHUNKS: u64 = 384;

pub const BYTES: u64 = CHUNKS * CHUNK as u64;

const MADE_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct MovedDisk {
    seed: u64,
    pub domain: String,
}

impl MovedDisk {
    /// Creates the disk and writes to it as a guest would.
    pub async fn make(members: &mut Endpoints, history: &History, domain: &str, seed: u64) -> Result<Self, String> {
        let call = |channel, header| {
            let (name, domain, format) = (NAME.to_owned(), domain.to_owned(), v1::DiskFormat::Raw.into());
            let request = v1::CreateDiskRequest { header, name, domain, size: BYTES, format, ..Default::default() };
            async move { disks(channel).create_disk(request).await }
        };
        history.event("invoke", MOVER, "create", NAME, json!({ "domain": domain }));
        let id = submit(members, history, call).await?;
        let made = follow(members, &id, MADE_WITHIN).await?;
        if made.phase != "committed" {
            return Err(format!("the disk was not created: {:?}", made.refusal));
        }
        history.event("ok", MOVER, "create", NAME, json!(null));
        let disk = Self { seed, domain: domain.to_owned() };
        disk.write(&disk.path(members).await?).map_err(|error| format!("a guest cannot write: {error}"))?;
        Ok(disk)
    }

    fn chunk(&self, number: u64) -> Vec<u8> {
        let mut chunk = vec![0; CHUNK];
        if number % 4 != 3 {
            StdRng::seed_from_u64(self.seed ^ number).fill(chunk.as_mut_slice());
        }
        chunk
    }

    fn write(&self, path: &PathBuf) -> std::io::Result<()> {
        let file = File::options().write(true).open(path)?;
        for number in (0..CHUNKS).filter(|number| number % 4 != 3) {
            file.write_all_at(&self.chunk(number), number * CHUNK as u64)?;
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

    /// Requests a move and returns its transaction id.
    pub async fn begin_move(&self, members: &mut Endpoints, history: &History, to: &str) -> Result<String, String> {
        let call = |channel, header| {
            let request =
                v1::MoveDiskRequest { header, disk: NAME.to_owned(), to_domain: to.to_owned(), keep_sharing: false };
            async move { disks(channel).move_disk(request).await }
        };
        history.event("invoke", MOVER, "move", NAME, json!({ "to": to }));
        submit(members, history, call).await
    }

    /// Records the outcome of the last move. `None` means unknown.
    pub fn moved(history: &History, committed: Option<bool>) {
        let kind = match committed {
            Some(true) => "ok",
            Some(false) => "fail",
            None => "info",
        };
        history.event(kind, MOVER, "move", NAME, json!(null));
    }

    /// Compares every byte of the volume with what was written.
    pub async fn compare(&self, members: &mut Endpoints) -> Result<(), String> {
        let path = self.path(members).await?;
        let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
        let file = File::open(&path).map_err(with_path)?;
        let length = file.metadata().map_err(with_path)?.len();
        if length != BYTES {
            return Err(format!("{} has {length} bytes instead of {BYTES}", path.display()));
        }
        let mut found = vec![0; CHUNK];
        for number in 0..CHUNKS {
            file.read_exact_at(&mut found, number * CHUNK as u64).map_err(with_path)?;
            if found != self.chunk(number) {
                return Err(format!("{} differs in MiB {number}", path.display()));
            }
        }
        Ok(())
    }
}
