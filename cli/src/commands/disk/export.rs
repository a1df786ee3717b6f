//! `sdm disk export`: streams a disk from a worker into a file, a block device or standard output. A file gets its name
//! only when it is complete, verified and synced.

use super::format::DiskFormat;
use super::format::format_on_the_wire;
use super::hashing::HashingArgs;
use super::show::disk_of;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::begin;
use crate::commands::txn::remembered_transaction;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::detail;
use crate::transfer::Compression;
use crate::transfer::ExportTarget;
use crate::transfer::is_being_written;
use crate::transfer::is_block_device;
use crate::transfer::is_stdout;
use crate::transfer::show_transfer;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use crate::views::allocated_bytes;
use clap::Args;
use clap::ValueEnum;
use sdm_client::transfer::Checksums;
use sdm_client::transfer::Downloaded;
use sdm_client::transfer::Hashing;
use sdm_client::transfer::SourceFile;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use serde::Serialize;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

/// How often to check whether another command with the same request id is still writing the file.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
#[command(after_help = "Without --format or --collapse, a disk with one volume is exported unchanged, in its own \
        format, and a disk with several volumes is refused. The name of FILE never selects a format.\n\n\
        Examples: sdm disk export web-02 web.qcow2 --format qcow2\n          \
        sdm disk export web-02 old.img --snapshot before-upgrade --collapse\n          \
        sdm disk export web-02 /dev/vg0/web --format raw --overwrite\n          \
        sdm disk export web-02 --format qcow2 --compress zstd -")]
pub struct ExportDisk {
    /// Disk name or id
    disk: String,
    /// Local file or block device to write, or - for standard output
    file: PathBuf,
    /// Export this snapshot (name or id) instead of the current content
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Export only what --snapshot has changed since this earlier snapshot, as a qcow2 overlay
    #[arg(long, value_name = "SNAPSHOT", requires = "snapshot")]
    since: Option<String>,
    /// The backing file that the overlay names [default: the earlier snapshot's name, with the backing format as its extension]
    #[arg(long, value_name = "FILE", requires = "since")]
    backing: Option<String>,
    /// The format of that file [default: qcow2]
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT", requires = "since")]
    backing_format: Option<DiskFormat>,
    /// Export a single image of this format, whatever the disk's format and chain
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<DiskFormat>,
    /// Export a single raw image, unless --format names another format
    #[arg(long, conflicts_with = "since")]
    collapse: bool,
    /// Compress the image
    #[arg(long, value_enum, ignore_case = true, value_name = "METHOD")]
    compress: Option<Compression>,
    /// Overwrite FILE if it exists or is a block device, unless it is in use
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    hashing: HashingArgs,
    #[command(flatten)]
    mutation: JobMutation,
}

/// A completed export.
pub struct Exported {
    transaction: v1::Transaction,
    bytes: u64,
    compressed_bytes: Option<u64>,
    /// The checksums of the image, before compression.
    pub hash: Checksums,
}

#[derive(Serialize)]
struct ExportResult {
    transaction: v1::Transaction,
    file: String,
    /// Null only below feature level 8, if the disk is gone right after the export.
    format: Option<String>,
    /// The size and the checksums are those of the image before compression.
    bytes: u64,
    /// Null with `--no-blake3`.
    blake3: Option<String>,
    digest: String,
    compression: Option<Compression>,
    compressed_bytes: Option<u64>,
}

impl Report for ExportResult {
    fn text(&self) -> String {
        let file = if is_stdout(self.file.as_ref()) { "standard output" } else { &self.file };
        let format = self.format.as_ref().map(|format| format!("{format}, ")).unwrap_or_default();
        let compressed = self.compression.zip(self.compressed_bytes);
        let compressed = compressed.map(|(method, bytes)| format!(", {} with {}", bytes_text(bytes), method.as_str()));
        let bytes = bytes_text(self.bytes);
        let compressed = compressed.unwrap_or_default();
        let digest = detail(format!(" (digest {})", self.digest));
        format!("exported to {file}: {format}{bytes}{digest}{compressed}\n")
    }
}

impl ExportDisk {
    /// An export of `disk` to a new file, with default options.
    #[must_use]
    pub fn of(disk: &str, file: PathBuf) -> Self {
        let disk = disk.to_owned();
        let mutation = JobMutation::default();
        Self {
            disk,
            file,
            snapshot: None,
            since: None,
            backing: None,
            backing_format: None,
            format: None,
            collapse: false,
            compress: None,
            overwrite: false,
            confirmed: Confirmation::default(),
            hashing: HashingArgs::default(),
            mutation,
        }
    }

    #[must_use]
    pub fn is_to_stdout(&self) -> bool {
        is_stdout(&self.file)
    }

    /// A disk that a guest writes is exported through a snapshot.
    fn suggest_snapshot(&self, mut failure: Failure) -> Failure {
        let refusal = &mut failure.refusal;
        if refusal.reason == Reason::Attached && refusal.hint.as_str().contains("sdm vm ") {
            let hint =
                format!("take a snapshot with `sdm snapshot create {} NAME`, then add --snapshot NAME", self.disk);
            refusal.hint = hint.into();
        }
        failure
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        self.warn_of_holes(context).await;
        let exported =
            self.export(context).await.map_err(|failure| self.suggest_format(self.suggest_snapshot(failure)))?;
        let Some(exported) = exported else { return Ok(ExitCode::Done) };
        let recorded = exported.transaction.outcome.as_ref().map(|outcome| outcome.format.clone());
        let format = match recorded.filter(|format| !format.is_empty()) {
            None => self.default_format(context).await.ok(),
            recorded => recorded,
        };
        self.warn_of_name(context, format.as_deref());
        context.printer.print(&ExportResult {
            transaction: exported.transaction,
            file: self.file.display().to_string(),
            format,
            bytes: exported.bytes,
            blake3: exported.hash.blake3.map(|hash| hash.to_string()),
            digest: exported.hash.digest.to_string(),
            compression: self.compress,
            compressed_bytes: exported.compressed_bytes,
        })
    }

    /// The export itself reports a disk that cannot be found.
    async fn warn_of_holes(&self, context: &Context) {
        let is_qcow2 = self.format == Some(DiskFormat::Qcow2) || self.since.is_some();
        if is_qcow2 || self.hashing.hashing(context) == Hashing::DigestOnly {
            return;
        }
        let Ok(reference) = parse_reference("DISK", &self.disk) else { return };
        let Ok(disk) = disk_of(context, &reference).await else { return };
        let file_bytes = match &disk.volumes[..] {
            [volume] if self.format.is_none() && !self.collapse => volume.file_size,
            _ => disk.virtual_size,
        };
        self.hashing.warn_of_holes(context, file_bytes, allocated_bytes(&disk));
    }

    /// The format that FILE suggests.
    fn format_of_name(&self) -> Option<DiskFormat> {
        let is_compressed = Compression::of_name(&self.file).is_some();
        let image = if is_compressed { self.file.with_extension("") } else { self.file.clone() };
        match image.extension().and_then(OsStr::to_str) {
            _ if is_block_device(&self.file) => {
                if self.format.is_none() {
                    Some(DiskFormat::Raw)
                } else {
                    None
                }
            }
            extension => extension.and_then(|extension| DiskFormat::from_str(extension, true).ok()),
        }
    }

    /// The cluster suggests a raw image for a chain, because it does not know the name of FILE.
    fn suggest_format(&self, mut failure: Failure) -> Failure {
        if failure.refusal.reason == Reason::ChainTooLong && matches!(self.format_of_name(), Some(DiskFormat::Qcow2)) {
            let disk = &self.disk;
            let file = shell_word(&self.file.to_string_lossy());
            let mut hint = format!("export the chain as a single image: sdm disk export {disk} {file} --format qcow2");
            hint.extend(self.snapshot.iter().map(|snapshot| format!(" --snapshot {snapshot}")));
            hint.extend(self.compress.map(|method| format!(" --compress {}", method.as_str())));
            hint.extend(self.overwrite.then_some(" --overwrite"));
            failure.refusal.hint = hint.into();
        }
        failure
    }

    /// Warns if FILE suggests another content than it got.
    fn warn_of_name(&self, context: &Context, format: Option<&str>) {
        let file = self.file.display();
        let named = Compression::of_name(&self.file);
        if let Some(method) = named.filter(|method| Some(*method) != self.compress).map(Compression::as_str) {
            let message = format!("{file} is not compressed with {method}, despite its name");
            context.printer.warn(&message, &format!("to compress it, export again with --compress {method}"));
        }
        if let Some((suggested, format)) =
            self.format_of_name().map(DiskFormat::as_str).zip(format).filter(|(a, b)| a != b)
        {
            let hint = format!("for a {suggested} image, export again with --format {suggested}");
            context.printer.warn(&format!("{file} holds a {format} image"), &hint);
        }
    }

    /// The format that the cluster exports if the request names none: that of a single volume, or raw for a chain.
    async fn default_format(&self, context: &Context) -> Result<String, Failure> {
        let request = v1::GetDiskRequest { disk: parse_reference("DISK", &self.disk)? };
        let get = async |link| DiskServiceClient::new(link).get_disk(request.clone()).await;
        let v1::Disk { volumes, snapshots, .. } = context.cluster.call(get).await?.disk.unwrap_or_default();
        let snapshot = parse_optional_reference("--snapshot", self.snapshot.as_deref())?;
        let is_base = |named: &v1::Snapshot| named.layers == 1 && [&named.id, &named.name].contains(&&snapshot);
        let is_single = volumes.len() == 1 || snapshots.iter().any(is_base);
        if is_single && let Some(base) = volumes.first() {
            return Ok(base.format.clone());
        }
        Ok(DiskFormat::Raw.as_str().to_owned())
    }

    /// The format for the request. An older member would ignore it, so until all are upgraded the default must do.
    async fn requested_format(&self, context: &Context) -> Result<Option<DiskFormat>, Failure> {
        let Some(format) = self.format.or(self.collapse.then_some(DiskFormat::Raw)) else { return Ok(None) };
        let what = format!("exports that convert to {}", format.as_str());
        match require_level(context, &what, LEVEL_8).await {
            Ok(()) => Ok(Some(format)),
            Err(failure) if failure.refusal.reason != Reason::FeatureLevel => Err(failure),
            Err(_) if self.default_format(context).await? == format.as_str() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// An increment that took the place of its backing file would be useless, and the base would be lost.
    async fn refuse_to_replace_base(&self, context: &Context) -> Result<(), Failure> {
        let (Some(since), Ok(file)) = (&self.since, self.file.canonicalize()) else { return Ok(()) };
        let backing = match &self.backing {
            Some(backing) => backing.clone(),
            None => {
                let since = parse_reference("--since", since)?;
                let disk = disk_of(context, &parse_reference("DISK", &self.disk)?).await?;
                let name = disk.snapshots.iter().find(|base| base.id == since).map_or(&since, |base| &base.name);
                format!("{name}.{}", self.backing_format.unwrap_or(DiskFormat::Qcow2).as_str())
            }
        };
        if self.file.with_file_name(backing).canonicalize().is_ok_and(|base| base == file) {
            let message = format!("{} is the backing file of this increment", self.file.display());
            let hint = "export the increment to another file, or name its real base with --backing";
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint(hint).into());
        }
        Ok(())
    }

    /// Runs the export. Returns `None` for a dry run.
    pub async fn export(&self, context: &Context) -> Result<Option<Exported>, Failure> {
        let header = self.mutation.header()?;
        let id = header.request_id.clone();
        let disk = parse_reference("DISK", &self.disk)?;
        if self.since.is_some() {
            if self.format == Some(DiskFormat::Raw) {
                let message =
                    "an increment is always qcow2, because a raw file cannot tell unchanged blocks from zeros";
                return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("omit --format").into());
            }
            require_level(context, "increments", LEVEL_9).await?;
        }
        if let Some(txn) = self.completed(context, &id).await {
            return self.repeat(context, txn).await.map(Some);
        }
        self.refuse_to_replace_base(context).await?;
        if self.overwrite && !header.dry_run && !self.is_to_stdout() {
            self.confirmed.ask_to_overwrite(&self.file).await?;
        }
        let target = match ExportTarget::open(&self.file, self.overwrite, self.compress, &id, &context.parts) {
            Ok(target) => target,
            // The existing file may be the result of this same request, published a moment ago.
            Err(failure) => match self.completed(context, &id).await {
                Some(txn) => return self.repeat(context, txn).await.map(Some),
                None => return Err(failure.into()),
            },
        };
        if let (ExportTarget::File(file), false) = (&target, header.dry_run) {
            file.remove_leftovers();
        }
        let snapshot = parse_optional_reference("--snapshot", self.snapshot.as_deref())?;
        let format = format_on_the_wire(self.requested_format(context).await?);
        let collapse = self.collapse || self.format.is_some();
        let since = parse_optional_reference("--since", self.since.as_deref())?;
        let backing = self.backing.clone().unwrap_or_default();
        let backing_format = format_on_the_wire(self.backing_format);
        let request = v1::ExportDiskRequest {
            header: Some(header.clone()),
            disk,
            snapshot,
            collapse,
            format,
            since,
            backing,
            backing_format,
            ranges: false,
        };
        let export = async |link| DiskServiceClient::new(link).export_disk(request.clone()).await;
        let ask = context.cluster.call(export);
        let begun = Begun::Transfer { id: id.clone(), is_id_given: self.mutation.is_repetition() };
        let Some(txn) = begin(context, &header, begun, ask).await? else { return Ok(None) };
        self.receive(context, txn, target).await.map(Some).map_err(|failure| failure.of_request(&id))
    }

    async fn receive(
        &self,
        context: &Context,
        txn: v1::Transaction,
        target: ExportTarget,
    ) -> Result<Exported, Failure> {
        let finishing = "all bytes received; the worker is closing the export";
        let progress = show_transfer(&format!("export {}", self.disk), finishing, context.printer.format);
        let compression = self.compress;
        let create = move |size| target.create(size, compression);
        let (txn, received) =
            sdm_client::transfer::export(&context.cluster, txn, create, self.hashing.hashing(context), progress)
                .await?;
        // Another command with the same request id received the data.
        let Some(Downloaded { sink, bytes, hash }) = received else { return self.repeat(context, txn).await };
        let compressed_bytes = compression.map(|_| sink.written());
        let published = tokio::task::spawn_blocking(move || sink.publish()).await;
        published.map_err(|error| Failure::new(Class::Internal, Reason::ExportFailed, error.to_string()))??;
        Ok(Exported { transaction: txn, bytes, compressed_bytes, hash })
    }

    /// Returns the transaction if an earlier command already completed this request.
    async fn completed(&self, context: &Context, id: &str) -> Option<v1::Transaction> {
        if !self.mutation.is_repetition() {
            return None;
        }
        let txn = remembered_transaction(context, id).await?;
        (txn.kind == "disk-export" && txn.phase == "committed").then_some(txn)
    }

    /// Handles a repeated request. The data is not sent again, so FILE must already hold it.
    async fn repeat(&self, context: &Context, transaction: v1::Transaction) -> Result<Exported, Failure> {
        if self.is_to_stdout() || self.compress.is_some() || is_block_device(&self.file) {
            return Err(already_exported(&transaction.id, "only an uncompressed file can be compared with it"));
        }
        let outcome = transaction.outcome.clone().unwrap_or_default();
        let hashing = if outcome.digest.is_empty() { Hashing::WithBlake3 } else { self.hashing.hashing(context) };
        self.wait_for_other_writer(&transaction.id).await;
        let path = self.file.clone();
        let hashed = tokio::task::spawn_blocking(move || SourceFile::open(&path)?.content_hash(hashing)).await;
        match hashed {
            Ok(Ok(content)) if content.is_content_of(&outcome) == Some(true) => {
                Ok(Exported { transaction, bytes: content.bytes, compressed_bytes: None, hash: content.file })
            }
            _ => Err(already_exported(&transaction.id, &format!("{} does not contain its data", self.file.display()))),
        }
    }

    /// Waits until any other command with this request id has published FILE or exited.
    async fn wait_for_other_writer(&self, id: &str) {
        loop {
            let path = self.file.clone();
            let id = id.to_owned();
            let written = tokio::task::spawn_blocking(move || is_being_written(&path, &id)).await;
            if !written.unwrap_or(false) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn already_exported(id: &str, problem: &str) -> Failure {
    let message = format!("export {id} has already completed, but {problem}; an export sends its data only once");
    let refusal = Refusal::new(Class::Precondition, Reason::ExportIsOver, message)
        .hint("export again, without --request-id or with a new one");
    Failure::from(refusal).of_request(id)
}
