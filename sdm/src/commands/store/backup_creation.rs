//! `sdm backup create`: streams a backup from any member or builds one from a stopped member's data directory, and
//! gives the file its final name only after reading it back and verifying it.

use super::backup_file::checked;
use super::backup_file::warn_if_unconfirmed;
use super::stopped_member::not_opened;
use sdm_cli::commands::store::CreateBackup;
use sdm_cli::context::Context;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Progress;
use sdm_cli::output::Report;
use sdm_cli::output::bytes_text;
use sdm_cli::transfer::BackupFile;
use sdm_client::services;
use sdm_proto::human::hex;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::create_backup_response::Message;
use sdm_raft_store::backup::BackupFacts;
use sdm_raft_store::backup::Unconfirmed;
use sdm_raft_store::backup::write_backup;
use sdm_raft_store::offline::StoppedDataDir;
use sdm_raft_store::offline::StoppedError;
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

/// Longest wait for the next message of the stream.
const SILENCE_MAX: Duration = Duration::from_secs(30);

#[derive(Serialize)]
struct CreatedBackup {
    file: String,
    cluster_id: String,
    pool_id: String,
    epoch: u64,
    /// Index of the last log entry in the backup.
    index: u64,
    feature_level: u32,
    state_hash: String,
    bytes: u64,
    /// BLAKE3 of the file, excluding its last 32 bytes.
    blake3: String,
    member: String,
    /// Null if a quorum confirmed the backup.
    unconfirmed: Option<Unconfirmed>,
}

impl Report for CreatedBackup {
    fn text(&self) -> String {
        format!(
            "backup of cluster {} up to entry {} (epoch {}) in {}: {}\nstate {}\nblake3 {}\n\
             it has the catalog, and no data of any VM; to back up VMs: sdm vm backup --help\n",
            self.cluster_id,
            self.index,
            self.epoch,
            self.file,
            bytes_text(self.bytes),
            self.state_hash,
            self.blake3
        )
    }
}

pub(super) async fn create(command: CreateBackup, context: &Context) -> Result<ExitCode, Failure> {
    if command.force {
        command.confirmed.ask_to_overwrite(&command.file).await?;
    }
    let mut file = BackupFile::create(&command.file, command.force, &context.parts)?;
    let (bytes, blake3) = match &command.data_dir {
        Some(dir) => copy_stopped(dir, command.scratch.as_deref().unwrap_or(Path::new("/tmp")), &file).await?,
        None => receive(context, &mut file).await?,
    };
    // Read the file back as a restore would, so that an unreadable backup is never published.
    let backup = checked(file.part().to_owned()).await?;
    if backup.bytes != bytes || backup.blake3.as_slice() != blake3 {
        return Err(interrupted(format!("the data is incomplete or corrupt ({} of {bytes} bytes)", backup.bytes)));
    }
    tokio::task::block_in_place(|| file.publish())?;
    let header = backup.header;
    warn_if_unconfirmed(context, &header);
    context.printer.print(&CreatedBackup {
        file: command.file.display().to_string(),
        cluster_id: header.cluster_id.to_string(),
        pool_id: header.pool_id.to_string(),
        epoch: header.epoch,
        index: header.index,
        feature_level: header.feature_level,
        state_hash: header.state_hash,
        bytes,
        blake3: hex(&backup.blake3),
        member: header.member,
        unconfirmed: header.unconfirmed,
    })
}

/// Writes the backup of a stopped member, and returns its length and hash.
async fn copy_stopped(dir: &Path, scratch: &Path, file: &BackupFile) -> Result<(u64, Vec<u8>), Failure> {
    let refused = |error: StoppedError| {
        let mut failure = not_opened(&error);
        if failure.refusal.reason == Reason::MemberRunning {
            failure.refusal.hint = "to back up a running member, run: sdm backup create FILE --stale".into();
        } else if failure.refusal.reason == Reason::FolderDamaged {
            failure.refusal.hint = "nothing was changed; use another member, or restore a scheduled backup".into();
        }
        failure
    };
    let stopped = StoppedDataDir::open(dir, scratch).await.map_err(refused)?;
    let survivor = stopped.survivor().await;
    stopped.close().await;
    let (member, survivor) = survivor.map_err(refused)?;
    let written = tokio::task::block_in_place(|| {
        let (view, unconfirmed) = survivor.into_view();
        if view.state.meta.cluster_id.is_none() {
            let message = format!("{} holds no state: member {member} never joined its cluster", dir.display());
            let refusal = Refusal::new(Class::Precondition, Reason::NotFounded, message);
            return Err(Failure::from(refusal.hint("use the data directory of another member")));
        }
        let facts = BackupFacts::now(member, Some(unconfirmed));
        Ok(file.write_with(|file| write_backup(&view, facts, Box::new(file)))?)
    })?;
    Ok((written.bytes, written.blake3.to_vec()))
}

/// Streams a backup from a member, and returns the length and hash that the member reports.
async fn receive(context: &Context, file: &mut BackupFile) -> Result<(u64, Vec<u8>), Failure> {
    let mut progress = Progress::begin("backup", context.printer.format);
    let ask = async |link| services::backups(link).create_backup(v1::CreateBackupRequest {}).await;
    let mut stream = context.cluster.call(ask).await?;
    let mut bytes = 0_u64;
    let end = loop {
        let Ok(message) = tokio::time::timeout(SILENCE_MAX, stream.message()).await else {
            return Err(interrupted(format!("no data received for {} s", SILENCE_MAX.as_secs())));
        };
        match message.map_err(|status| Failure::from(from_status(&status)))?.and_then(|message| message.message) {
            Some(Message::Piece(chunk)) => {
                bytes += chunk.len() as u64;
                // Blocking is acceptable: chunks are small, and no other task is waiting.
                tokio::task::block_in_place(|| file.append(&chunk))?;
                progress.state(&bytes_text(bytes));
            }
            Some(Message::End(end)) => break end,
            None => return Err(interrupted("the stream ended early".to_owned())),
        }
    };
    progress.end();
    tokio::task::block_in_place(|| file.sync())?;
    Ok((end.bytes, end.blake3.to_vec()))
}

fn interrupted(why: String) -> Failure {
    Refusal::new(Class::Unavailable, Reason::BackupInterrupted, format!("the backup transfer failed: {why}"))
        .hint("no file was written; retry the command")
        .into()
}
