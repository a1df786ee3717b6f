//! Reads a backup and verifies its checksums, rows, state hash and invariants.

use super::END;
use super::TRAILER_BYTES;
use super::header;
use super::header::BackupHeader;
use super::header::FRONT_BYTES;
use crate::disk::FileReader;
use crate::disk::read_exact_at;
use crate::snapshot::Contents;
use crate::snapshot::SnapshotError;
use crate::snapshot::read_contents;
use sdm_proto::human::hex;
use sdm_state::State;
use sdm_state::encoding::envelope::EnvelopeError;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Bytes that are hashed at once.
const HASH_BYTES: usize = 1 << 20;

/// Maximum number of broken invariants to report.
const NAMED_MAX: usize = 8;

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("the file is not a backup made by sdm")]
    Foreign,
    #[error("the backup is truncated: {0}")]
    Truncated(String),
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    #[error("a newer version of sdm wrote the backup ({0})")]
    Newer(String),
    #[error("the backup cannot be read: {0}")]
    Io(#[from] io::Error),
}

impl From<SnapshotError> for BackupError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Io(error) => BackupError::Io(error),
            SnapshotError::Newer(format) => BackupError::Newer(format!("snapshot format {format}")),
            error @ SnapshotError::Older(_) => BackupError::Io(error.into()),
            SnapshotError::Rows(error) => error.into(),
            error => BackupError::Damaged(error.to_string()),
        }
    }
}

impl From<EnvelopeError> for BackupError {
    fn from(error: EnvelopeError) -> Self {
        match error {
            EnvelopeError::Newer { .. } => BackupError::Newer(error.to_string()),
            error => BackupError::Damaged(error.to_string()),
        }
    }
}

/// A fully verified backup.
#[derive(Debug)]
pub struct Backup {
    pub header: BackupHeader,
    pub bytes: u64,
    /// BLAKE3 of the file, excluding the last 32 bytes, which store this hash.
    pub blake3: [u8; 32],
    pub state: State,
    /// Voters and learners at that time, by name.
    pub members: Vec<String>,
}

/// A backup whose bytes match its hash.
#[derive(Debug)]
pub(super) struct CheckedFile {
    header: BackupHeader,
    bytes: u64,
    blake3: [u8; 32],
    snapshot: Section,
}

/// A part of a file, read as a file.
#[derive(Debug)]
struct Section {
    file: File,
    from: u64,
    length: u64,
}

impl FileReader for Section {
    fn len(&self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let left = usize::try_from(self.length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let wanted = buffer.len().min(left);
        let Some(buffer) = buffer.get_mut(..wanted) else { return Ok(0) };
        loop {
            match self.file.read_at(buffer, self.from.saturating_add(offset)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Reads a backup and checks all of it. Blocks; holds its whole state in memory afterwards.
pub fn check_backup(path: &Path) -> Result<Backup, BackupError> {
    let CheckedFile { header, bytes, blake3, snapshot } = check_file(path)?;
    let (state, members) = read_state(&snapshot, &header)?;
    Ok(Backup { header, bytes, blake3, state, members })
}

/// Checks the header, the trailer and the hash of all bytes, without loading the state. Blocks.
pub(super) fn check_file(path: &Path) -> Result<CheckedFile, BackupError> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let whole = Section { file: file.try_clone()?, from: 0, length: bytes };
    let (header, from) = read_header(&whole)?;
    let (snapshot_bytes, blake3) = read_trailer(&whole)?;
    let expected = bytes.saturating_sub(from).saturating_sub(TRAILER_BYTES);
    if snapshot_bytes != expected {
        return Err(BackupError::Damaged(format!(
            "it has {expected} bytes of state, but its trailer records {snapshot_bytes}"
        )));
    }
    if hash_of(&whole, bytes.saturating_sub(32))? != blake3 {
        return Err(BackupError::Damaged("the file's hash is wrong".to_owned()));
    }
    Ok(CheckedFile { header, bytes, blake3, snapshot: Section { file, from, length: snapshot_bytes } })
}

fn read(file: &Section, buffer: &mut [u8], offset: u64) -> Result<(), BackupError> {
    match read_exact_at(file, buffer, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(BackupError::Truncated(format!("it ends after {} bytes", file.length)))
        }
        result => Ok(result?),
    }
}

/// Returns the header and the offset of the snapshot.
fn read_header(file: &Section) -> Result<(BackupHeader, u64), BackupError> {
    let mut front = [0; FRONT_BYTES];
    match read(file, &mut front, 0) {
        // A file this short cannot be identified as a backup.
        Err(BackupError::Truncated(_)) => return Err(BackupError::Foreign),
        result => result?,
    }
    let (length, sum) = header::decode_front(&front)?;
    let mut json = vec![0; length];
    read(file, &mut json, FRONT_BYTES as u64)?;
    Ok((header::decode(&json, sum)?, (FRONT_BYTES + length) as u64))
}

/// The length of the snapshot and the hash of the file.
fn read_trailer(file: &Section) -> Result<(u64, [u8; 32]), BackupError> {
    let cut = || BackupError::Truncated("its trailer is missing; the copy may be incomplete".to_owned());
    let at = file.length.checked_sub(TRAILER_BYTES).ok_or_else(cut)?;
    let mut end = [0; 8];
    let mut length = [0; 8];
    let mut hash = [0; 32];
    read(file, &mut end, at)?;
    read(file, &mut length, at + 8)?;
    read(file, &mut hash, at + 16)?;
    if end != *END {
        return Err(cut());
    }
    Ok((u64::from_le_bytes(length), hash))
}

fn hash_of(file: &Section, bytes: u64) -> Result<[u8; 32], BackupError> {
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; HASH_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let chunk = usize::try_from(bytes - offset).unwrap_or(usize::MAX).min(HASH_BYTES);
        let Some(chunk) = buffer.get_mut(..chunk) else { break };
        read(file, chunk, offset)?;
        hasher.update(chunk);
        offset += chunk.len() as u64;
    }
    Ok(*hasher.finalize().as_bytes())
}

/// The error for a state that violates these invariants.
pub(super) fn inconsistent(mut broken: Vec<String>) -> BackupError {
    broken.truncate(NAMED_MAX);
    BackupError::Damaged(format!("its state is inconsistent: {}", broken.join("; ")))
}

fn read_state(file: &Section, header: &BackupHeader) -> Result<(State, Vec<String>), BackupError> {
    let Contents { header: snapshot, state, .. } = read_contents(file)?;
    let hash = snapshot.state_hash;
    let hex = hex(&hash);
    let meta = &state.meta;
    let fits = hex == header.state_hash
        && meta.cluster_id == Some(header.cluster_id)
        && (meta.pool_id, meta.epoch) == (header.pool_id, header.epoch)
        && snapshot.meta.last_log_id.map(|id| id.index) == Some(header.index);
    if !fits {
        return Err(BackupError::Damaged("its rows do not match the recorded state".to_owned()));
    }
    sdm_state::invariants::check(&state).map_err(inconsistent)?;
    let members = snapshot.meta.last_membership.membership().nodes().map(|(_, node)| node.name.clone()).collect();
    Ok((state, members))
}
