//! `sdm disk export`: a disk becomes a file of this host. The bytes come from the worker that reads
//! the disk; the file appears when it is whole, checked and durable.

use super::copies::reference_or_none;
use crate::commands::common::Mutation;
use crate::commands::common::submit::begin;
use crate::commands::common::submit::require_level;
use crate::commands::txn::transaction_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::transfer::TargetPath;
use crate::transfer::is_being_written;
use crate::transfer::show_transfer;
use crate::values::parse_reference;
use crate::views::TransactionView;
use clap::Args;
use sdm_client::transfer::Downloaded;
use sdm_client::transfer::SourceFile;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// From this feature level on every member knows `--snapshot` and `--collapse`; an earlier one would send the disk as it is.
const CHAINS_LEVEL: u32 = 3;

/// Time between two looks for a file that another command of the same request writes.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Its options.
#[derive(Args, Debug)]
#[command(after_help = "Examples: sdm disk export web-02 web.img\n          \
    sdm disk export web-02 then.img --snapshot before-upgrade --collapse\n\n\
    A disk of one volume becomes a file of its format; what lies in several, one raw image of what a guest sees (--collapse).")]
pub struct ExportDisk {
    /// Its name or id
    disk: String,
    /// The file to write
    file: PathBuf,
    /// As it was at this snapshot (name or id) [default: as it is now]
    #[arg(long, value_name = "S")]
    snapshot: Option<String>,
    /// Make one raw image of a disk that has several volumes
    #[arg(long)]
    collapse: bool,
    /// Replace FILE if it exists, unless a QEMU has it open
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    mutation: Mutation,
}

/// A file that holds a disk's bytes.
pub struct Exported {
    transaction: v1::Transaction,
    bytes: u64,
    /// BLAKE3 of them.
    pub hash: blake3::Hash,
}

/// What it prints.
#[derive(Serialize)]
struct ExportResult {
    transaction: TransactionView,
    file: String,
    bytes: u64,
    blake3: String,
}

impl Report for ExportResult {
    fn text(&self) -> String {
        format!("{} holds {} (BLAKE3 {})\n", self.file, bytes_text(self.bytes), self.blake3)
    }
}

impl ExportDisk {
    /// Of a disk into a new file.
    #[must_use]
    pub fn of(disk: &str, file: PathBuf) -> Self {
        let (disk, mutation) = (disk.to_owned(), Mutation::default());
        Self { disk, file, snapshot: None, collapse: false, overwrite: false, mutation }
    }

    /// Does it and prints the result.
    ///
    /// # Errors
    /// The file cannot be written, or the export was refused or aborted.
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Some(exported) = self.export(context).await? else { return Ok(ExitCode::Done) };
        context.printer.print(&ExportResult {
            transaction: exported.transaction.into(),
            file: self.file.display().to_string(),
            bytes: exported.bytes,
            blake3: exported.hash.to_hex().to_string(),
        })
    }

    /// Does it; answers with none after a dry run.
    ///
    /// # Errors
    /// As `run`.
    pub async fn export(&self, context: &Context) -> Result<Option<Exported>, Failure> {
        let header = self.mutation.header()?;
        let id = header.request_id.clone();
        let disk = parse_reference("DISK", &self.disk)?;
        if let Some(txn) = self.completed(context, &id).await {
            return self.repeat(txn).await.map(Some);
        }
        let target = match TargetPath::new(&self.file, self.overwrite, &id, &context.parts) {
            Ok(target) => target,
            // What stands in its way may be what it asks for, named a moment ago.
            Err(failure) => match self.completed(context, &id).await {
                Some(txn) => return self.repeat(txn).await.map(Some),
                None => return Err(failure.into()),
            },
        };
        if !header.dry_run {
            target.remove_leftovers();
        }
        let snapshot = reference_or_none("--snapshot", self.snapshot.as_deref())?;
        if self.collapse || !snapshot.is_empty() {
            require_level(context, "exports of chains and snapshots", CHAINS_LEVEL).await?;
        }
        let request = v1::ExportDiskRequest { header: Some(header.clone()), disk, snapshot, collapse: self.collapse };
        let export = async |link| DiskServiceClient::new(link).export_disk(request.clone()).await;
        let ask = context.cluster.call(export);
        let Some(txn) = begin(context, &header, Begun::Transfer(id.clone()), ask).await? else { return Ok(None) };
        self.receive(context, txn, target).await.map(Some).map_err(|failure| failure.of_request(&id))
    }

    async fn receive(&self, context: &Context, txn: v1::Transaction, target: TargetPath) -> Result<Exported, Failure> {
        let finishing = "all bytes received; the worker is closing the export";
        let progress = show_transfer(&format!("export {}", self.disk), finishing, context.printer.format);
        let create = move |size| target.create(size);
        let (txn, received) = sdm_client::transfer::export(&context.cluster, txn, create, progress).await?;
        // Another command of the same request has got them.
        let Some(Downloaded { sink: part, bytes, hash }) = received else { return self.repeat(txn).await };
        let published = tokio::task::spawn_blocking(move || part.publish()).await;
        published.map_err(|error| Failure::new(Class::Internal, Reason::ExportFailed, error.to_string()))??;
        Ok(Exported { transaction: txn, bytes, hash })
    }

    /// The export that an earlier command with this id completed, if there was one.
    async fn completed(&self, context: &Context, id: &str) -> Option<v1::Transaction> {
        if !self.mutation.is_repetition() {
            return None;
        }
        let txn = transaction_of(context, id).await.ok()?.transaction?;
        (txn.kind == "disk-export" && txn.phase == "committed").then_some(txn)
    }

    /// Its bytes are not sent again: either FILE holds them, or a new export is needed.
    async fn repeat(&self, transaction: v1::Transaction) -> Result<Exported, Failure> {
        let expected = transaction.outcome.as_ref().map(|outcome| outcome.blake3.clone()).unwrap_or_default();
        self.let_others_finish(&transaction.id).await;
        let path = self.file.clone();
        let hashed = tokio::task::spawn_blocking(move || hash_of(&path)).await;
        match hashed {
            Ok(Ok((bytes, hash))) if hash.to_hex().as_str() == expected => Ok(Exported { transaction, bytes, hash }),
            _ => Err(self.gone(&transaction.id)),
        }
    }

    /// Waits for another command of the same request, which has the bytes: it makes them durable, names FILE, or ends.
    async fn let_others_finish(&self, id: &str) {
        loop {
            let (path, id) = (self.file.clone(), id.to_owned());
            let written = tokio::task::spawn_blocking(move || is_being_written(&path, &id)).await;
            if !written.unwrap_or(false) {
                return;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    fn gone(&self, id: &str) -> Failure {
        let message = format!(
            "the export {id} is complete, and {} does not hold its bytes: they are sent only once",
            self.file.display()
        );
        let refusal = Refusal::new(Class::Precondition, Reason::ExportIsOver, message)
            .hint("export again, without --request-id or with a new one");
        Failure::from(refusal).of_request(id)
    }
}

fn hash_of(path: &std::path::Path) -> Result<(u64, blake3::Hash), Failure> {
    let content = SourceFile::open(path)?.content_hash()?;
    Ok((content.bytes, content.file))
}
