//! `sdm backup create`: streams a backup from any member, and gives the file its final name only after reading it back
//! and verifying it.

use super::file::checked;
use crate::commands::common::confirm::Confirmation;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::bytes_text;
use crate::transfer::BackupFile;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::create_backup_response::Message;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// Longest wait for the next message of the stream.
const SILENCE_MAX: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct CreateBackup {
    /// Backup file to write
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Overwrite FILE if it exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmed: Confirmation,
}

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
}

impl Report for CreatedBackup {
    fn text(&self) -> String {
        format!(
            "backup of cluster {} up to entry {} (epoch {}) in {}: {}\nstate {}\nblake3 {}\n",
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

impl CreateBackup {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        if self.force {
            self.confirmed.ask_to_overwrite(&self.file).await?;
        }
        let mut file = BackupFile::create(&self.file, self.force, &context.parts)?;
        let mut progress = Progress::begin("backup", context.printer.format);
        let ask = async |link| services::backups(link).create_backup(v1::CreateBackupRequest {}).await;
        let mut stream = context.cluster.call(ask).await?;
        let mut bytes = 0_u64;
        let end = loop {
            let Ok(message) = tokio::time::timeout(SILENCE_MAX, stream.message()).await else {
                return Err(interrupted(format!("no data received for {} s", SILENCE_MAX.as_secs())));
            };
            match message.map_err(|status| Failure::from(from_status(&status)))?.and_then(|message| message.message) {
                Some(Message::Piece(piece)) => {
                    bytes += piece.len() as u64;
                    // Blocking is acceptable: pieces are small, and no other task is waiting.
                    tokio::task::block_in_place(|| file.append(&piece))?;
                    progress.state(&bytes_text(bytes));
                }
                Some(Message::End(end)) => break end,
                None => return Err(interrupted("the stream ended early".to_owned())),
            }
        };
        progress.end();
        tokio::task::block_in_place(|| file.sync())?;
        // Read the file back as a restore would, so that an unreadable backup is never published.
        let backup = checked(file.part().to_owned()).await?;
        let same = backup.bytes == end.bytes && backup.blake3.as_slice() == end.blake3.as_ref();
        if !same || bytes != end.bytes {
            return Err(interrupted(format!(
                "the received data is incomplete or corrupt ({bytes} of {} bytes)",
                end.bytes
            )));
        }
        tokio::task::block_in_place(|| file.publish())?;
        context.printer.print(&CreatedBackup {
            file: self.file.display().to_string(),
            cluster_id: end.cluster_id,
            pool_id: end.pool_id,
            epoch: end.epoch,
            index: end.index,
            feature_level: end.feature_level,
            state_hash: end.state_hash,
            bytes: end.bytes,
            blake3: blake3::Hash::from_bytes(backup.blake3).to_hex().to_string(),
            member: end.member,
        })
    }
}

fn interrupted(why: String) -> Failure {
    Refusal::new(Class::Unavailable, Reason::BackupInterrupted, format!("the backup transfer failed: {why}"))
        .hint("no file was written; retry the command")
        .into()
}
