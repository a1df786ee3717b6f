//! `sdm disk export`: streams a disk from a worker into a local file. The file gets its name only when it is complete,
//! verified and synced.

use super::copies::reference_or_none;
use super::hashing::HashingArgs;
use crate::commands::common::JobMutation;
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
use sdm_client::transfer::Checksums;
use sdm_client::transfer::Downloaded;
use sdm_client::transfer::Hashing;
use sdm_client::transfer::SourceFile;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// Members below this feature level ignore `--snapshot` and `--collapse`.
const CHAINS_LEVEL: u32 = 3;

/// How often to check whether another command with the same request id is still writing the file.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
#[command(after_help = "A disk with one volume is exported in its own format. A disk with several volumes needs \
        --collapse, which exports the chain as a single raw image.\n\nExamples: sdm disk export web-02 \
        web.img\n          sdm disk export web-02 old.img --snapshot before-upgrade --collapse")]
pub struct ExportDisk {
    /// Disk name or id
    disk: String,
    /// Local file to write
    file: PathBuf,
    /// Export this snapshot (name or id) instead of the current content
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Export a chain of several volumes as a single raw image
    #[arg(long)]
    collapse: bool,
    /// Overwrite FILE if it exists, unless QEMU has it open
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    hashing: HashingArgs,
    #[command(flatten)]
    mutation: JobMutation,
}

/// A completed export.
pub struct Exported {
    transaction: v1::Transaction,
    bytes: u64,
    /// The checksums of the exported bytes.
    pub hash: Checksums,
}

#[derive(Serialize)]
struct ExportResult {
    transaction: TransactionView,
    file: String,
    bytes: u64,
    /// Null with `--no-blake3`.
    blake3: Option<String>,
    digest: String,
}

impl Report for ExportResult {
    fn text(&self) -> String {
        format!("exported to {}: {} (digest {})\n", self.file, bytes_text(self.bytes), self.digest)
    }
}

impl ExportDisk {
    /// An export of `disk` to a new file, with default options.
    #[must_use]
    pub fn of(disk: &str, file: PathBuf) -> Self {
        let (disk, mutation) = (disk.to_owned(), JobMutation::default());
        Self {
            disk,
            file,
            snapshot: None,
            collapse: false,
            overwrite: false,
            hashing: HashingArgs::default(),
            mutation,
        }
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Some(exported) = self.export(context).await? else { return Ok(ExitCode::Done) };
        context.printer.print(&ExportResult {
            transaction: exported.transaction.into(),
            file: self.file.display().to_string(),
            bytes: exported.bytes,
            blake3: exported.hash.blake3.map(|hash| hash.to_string()),
            digest: exported.hash.digest.to_string(),
        })
    }

    /// Runs the export. Returns `None` for a dry run.
    pub async fn export(&self, context: &Context) -> Result<Option<Exported>, Failure> {
        let header = self.mutation.header()?;
        let id = header.request_id.clone();
        let disk = parse_reference("DISK", &self.disk)?;
        if let Some(txn) = self.completed(context, &id).await {
            return self.repeat(context, txn).await.map(Some);
        }
        let target = match TargetPath::new(&self.file, self.overwrite, &id, &context.parts) {
            Ok(target) => target,
            // The existing file may be the result of this same request, published a moment ago.
            Err(failure) => match self.completed(context, &id).await {
                Some(txn) => return self.repeat(context, txn).await.map(Some),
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
        let (txn, received) =
            sdm_client::transfer::export(&context.cluster, txn, create, self.hashing.hashing(context), progress)
                .await?;
        // Another command with the same request id received the data.
        let Some(Downloaded { sink: part, bytes, hash }) = received else { return self.repeat(context, txn).await };
        let published = tokio::task::spawn_blocking(move || part.publish()).await;
        published.map_err(|error| Failure::new(Class::Internal, Reason::ExportFailed, error.to_string()))??;
        Ok(Exported { transaction: txn, bytes, hash })
    }

    /// Returns the transaction if an earlier command already completed this request.
    async fn completed(&self, context: &Context, id: &str) -> Option<v1::Transaction> {
        if !self.mutation.is_repetition() {
            return None;
        }
        let txn = transaction_of(context, id).await.ok()?.transaction?;
        (txn.kind == "disk-export" && txn.phase == "committed").then_some(txn)
    }

    /// Handles a repeated request. The data is not sent again, so FILE must already hold it.
    async fn repeat(&self, context: &Context, transaction: v1::Transaction) -> Result<Exported, Failure> {
        let outcome = transaction.outcome.clone().unwrap_or_default();
        let hashing = if outcome.digest.is_empty() { Hashing::WithBlake3 } else { self.hashing.hashing(context) };
        self.wait_for_other_writer(&transaction.id).await;
        let path = self.file.clone();
        let hashed = tokio::task::spawn_blocking(move || SourceFile::open(&path)?.content_hash(hashing)).await;
        match hashed {
            Ok(Ok(content)) if content.is_content_of(&outcome) == Some(true) => {
                Ok(Exported { transaction, bytes: content.bytes, hash: content.file })
            }
            _ => Err(self.already_exported(&transaction.id)),
        }
    }

    /// Waits until any other command with this request id has published FILE or exited.
    async fn wait_for_other_writer(&self, id: &str) {
        loop {
            let (path, id) = (self.file.clone(), id.to_owned());
            let written = tokio::task::spawn_blocking(move || is_being_written(&path, &id)).await;
            if !written.unwrap_or(false) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn already_exported(&self, id: &str) -> Failure {
        let message = format!(
            "export {id} has already completed, but {} does not contain its data; an export sends its data \
                 only once",
            self.file.display()
        );
        let refusal = Refusal::new(Class::Precondition, Reason::ExportIsOver, message)
            .hint("export again, without --request-id or with a new one");
        Failure::from(refusal).of_request(id)
    }
}
