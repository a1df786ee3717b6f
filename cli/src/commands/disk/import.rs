//! `sdm disk import`: reads an image on this host and streams it to the worker that builds the disk.

use super::hashing::HashingArgs;
use super::result::DiskResult;
use super::result::Verb;
use super::target_domain::target_domain;
use crate::commands::common::JobMutation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::labels::NewLabels;
use crate::commands::common::submit::begin;
use crate::commands::common::task::UploadStep;
use crate::commands::txn::remembered_transaction;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::is_verbose;
use crate::transfer::import::Checksum;
use crate::transfer::import::Compression;
use crate::transfer::import::Conversion;
use crate::transfer::import::Entry;
use crate::transfer::import::ImageFormat;
use crate::transfer::import::Input;
use crate::transfer::import::InputOptions;
use crate::transfer::import::Location;
use crate::transfer::show_transfer;
use crate::values::parse_disk_size;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use clap::Args;
use sdm_client::transfer::ContentHash;
use sdm_client::transfer::Source;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use serde::Serialize;
use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

/// How often, and how many times, a task's import is requested while a worker restarts.
const RESTART_POLL: Duration = Duration::from_secs(1);
const RESTART_POLLS_MAX: u32 = 600;

/// A committed import.
#[derive(Debug, Default)]
pub struct Imported {
    pub transaction: v1::Transaction,
    /// The file's hash; `None` if the request had already completed and the file was not read.
    pub content: Option<ContentHash>,
    source: SourceView,
}

/// What FILE was found or stated to be; null if it was not opened.
#[derive(Debug, Default, Serialize)]
struct SourceView {
    source_format: Option<&'static str>,
    /// Also null if FILE was not decompressed.
    source_compression: Option<&'static str>,
}

#[derive(Serialize)]
struct ImportResult {
    #[serde(flatten)]
    disk: DiskResult,
    #[serde(flatten)]
    source: SourceView,
}

impl Report for ImportResult {
    fn text(&self) -> String {
        self.disk.text()
    }
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk import web.qcow2.xz --name web-02 --domain nfs1")]
pub struct ImportDisk {
    /// File, block device, http(s) URL, or - for standard input; it must not change during the import
    file: PathBuf,
    #[arg(skip)]
    entry: Option<Entry>,
    #[arg(skip)]
    backing_files: BTreeMap<String, PathBuf>,
    #[arg(skip)]
    trusts_backing: bool,
    #[arg(skip)]
    drops_history: bool,
    #[arg(skip)]
    keeps_size: bool,
    #[arg(skip)]
    step: Option<Box<UploadStep>>,
    /// Name of the new disk
    #[arg(long, value_name = "NAME", required_unless_present = "onto")]
    name: Option<String>,
    /// Apply FILE, an increment from `sdm disk export --since`, to this disk as a new snapshot
    #[arg(long, value_name = "DISK", conflicts_with_all = ["name", "domain", "with_backing", "NewLabels"])]
    onto: Option<String>,
    /// Name or id of the domain to create the disk in [default: the cluster's only domain]
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// Format of the image. State raw for a disk that a guest wrote, because the guest controls its first bytes
    /// [default: detected]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<ImageFormat>,
    /// Decompress gzip, xz and zstd also with --format raw, which otherwise imports FILE unchanged
    #[arg(long)]
    decompress: bool,
    /// Convert the image to qcow2, so that a block domain stores only its data; this needs qemu-img, and room for that
    /// data in TMPDIR
    #[arg(long, conflicts_with = "onto")]
    thin: bool,
    /// Fail unless FILE has this SHA-256, before any decompression
    #[arg(long, value_name = "sha256:HEX")]
    checksum: Option<String>,
    /// Also read the backing files, data files and VMDK extents that the image names in its own directory, and import
    /// them as one volume
    #[arg(long)]
    with_backing: bool,
    /// Fail if the image's length after decompression, or its virtual size, exceeds this [default: 16TiB]
    #[arg(long, value_name = "SIZE")]
    max_size: Option<String>,
    /// Import FILE even if QEMU has it open for writing or it is mounted; the copy may be inconsistent. The import still
    /// fails if a regular file changes while it is read
    #[arg(long, short = 'U')]
    force_share: bool,
    #[command(flatten)]
    labels: NewLabels,
    #[command(flatten)]
    hashing: HashingArgs,
    #[command(flatten)]
    mutation: JobMutation,
}

/// Whether the file is a volume in a storage domain, and a `.meta` file beside it names it as a parent.
fn is_lower_layer(file: &Path) -> bool {
    let Some(name) = file.file_name() else { return false };
    if !file.with_extension("meta").is_file() {
        return false;
    }
    let key = format!("PUUID={}", name.display());
    let is_child = |path: PathBuf| {
        let is_small = std::fs::metadata(&path).is_ok_and(|found| found.is_file() && found.len() <= 4096);
        is_small && std::fs::read_to_string(path).is_ok_and(|text| text.lines().any(|line| line == key))
    };
    let siblings = std::fs::read_dir(file.with_file_name(".")).into_iter().flatten().flatten();
    siblings.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "meta")).any(is_child)
}

fn disk_format(format: ImageFormat) -> i32 {
    if format == ImageFormat::Qcow2 { v1::DiskFormat::Qcow2 } else { v1::DiskFormat::Raw }.into()
}

/// The checksums of the volume that a committed import stored, for messages.
fn stored_checksums(txn: &v1::Transaction) -> String {
    let kinds = txn.outcome.iter().flat_map(|outcome| [("digest", &outcome.digest), ("BLAKE3", &outcome.blake3)]);
    kinds.filter(|(_, hex)| !hex.is_empty()).map(|(kind, hex)| format!("{kind} {hex}")).collect::<Vec<_>>().join(", ")
}

impl ImportDisk {
    /// An import of a raw file, with default options.
    #[must_use]
    pub fn raw(file: PathBuf, name: &str, domain: &str) -> Self {
        let name = Some(name.to_owned());
        let domain = Some(domain.to_owned());
        let mutation = JobMutation::default();
        Self {
            file,
            name,
            onto: None,
            entry: None,
            backing_files: BTreeMap::new(),
            trusts_backing: false,
            drops_history: false,
            keeps_size: false,
            thin: false,
            step: None,
            domain,
            format: Some(ImageFormat::Raw),
            decompress: false,
            checksum: None,
            with_backing: false,
            max_size: None,
            force_share: false,
            labels: NewLabels::default(),
            hashing: HashingArgs::default(),
            mutation,
        }
    }

    /// An import of a qcow2 file with its backing files, which are given by the names that the headers have.
    #[must_use]
    pub fn chain(file: PathBuf, backing_files: BTreeMap<String, PathBuf>, name: &str) -> Self {
        Self { format: Some(ImageFormat::Qcow2), with_backing: true, backing_files, ..Self::raw(file, name, "") }
    }

    /// An import of a file in an OVA, or of one that the command has made. `format` is `None` if it is to be detected.
    #[must_use]
    pub fn entry(entry: Entry, format: Option<ImageFormat>, decompress: bool, name: &str) -> Self {
        Self { entry: Some(entry), format, decompress, ..Self::raw(PathBuf::new(), name, "") }
    }

    /// An import of a file or a URL for a task. `format` is `None` if it is to be detected.
    #[must_use]
    pub fn file(file: PathBuf, format: Option<ImageFormat>, decompress: bool) -> Self {
        Self { format, decompress, ..Self::raw(file, "", "") }
    }

    /// An import of a disk of this host's libvirt. Its backing files may be anywhere, because QEMU has opened them too.
    #[must_use]
    pub fn of_libvirt(file: PathBuf, format: ImageFormat) -> Self {
        Self { with_backing: true, trusts_backing: true, drops_history: true, ..Self::file(file, Some(format), false) }
    }

    /// Makes the guest see the size of the image. A medium needs neither that nor to be thin.
    #[must_use]
    pub fn for_guest(self, thin: bool) -> Self {
        Self { keeps_size: true, thin, ..self }
    }

    #[must_use]
    pub fn with_checksum(self, checksum: Option<String>) -> Self {
        Self { checksum, ..self }
    }

    /// Checks a local file, and returns its length and the bytes that it certainly needs. A pipe can be read only once.
    pub async fn estimate(&self, context: &Context) -> Result<(u64, u64), Failure> {
        let metadata = std::fs::metadata(&self.file).ok();
        if metadata.as_ref().is_some_and(|found| found.file_type().is_fifo() || found.file_type().is_char_device()) {
            return Ok((0, 0));
        }
        let input = self.open_input(context).await?;
        if input.is_dirty() {
            let file = shell_word(&self.file.to_string_lossy());
            let message = format!("QEMU has not closed the qcow2 image {file}");
            let hint = format!("if no VM uses it: qemu-img check -r all {file}");
            return Err(Refusal::new(Class::Invalid, Reason::Qcow2Dirty, message).hint(hint).into());
        }
        // The conversion of another file could have to unpack it first.
        if self.trusts_backing && input.needs_conversion() {
            let progress = Progress::begin(&format!("measure {}", self.file_name()), context.printer.format);
            return Ok(Conversion::open(input, progress).await?.estimate().await?);
        }
        Ok(metadata.map_or((0, 0), |found| (found.len(), found.len().min(found.blocks() * 512))))
    }

    /// Runs the import as the step for which a task waits.
    pub async fn upload(self, context: &Context, step: UploadStep) -> Result<v1::Transaction, Failure> {
        let v1::TaskUpload { name, domain_id, .. } = step.upload.clone();
        let import = Self { name: Some(name), domain: Some(domain_id), step: Some(Box::new(step)), ..self };
        Ok(import.import(context).await?.unwrap_or_default().transaction)
    }

    pub async fn open_input(&self, context: &Context) -> Result<Input, Failure> {
        Ok(Input::open(self.location()?, self.input_options(context)?).await?)
    }

    fn location(&self) -> Result<Location, Refusal> {
        self.entry.clone().map_or_else(|| Location::parse(&self.file), |entry| Ok(Location::Entry(entry)))
    }

    /// The disk as the user named it.
    fn disk(&self) -> &str {
        self.name.as_deref().or(self.onto.as_deref()).unwrap_or_default()
    }

    /// The input's header extension. Only an increment needs `--onto`, and it needs that or its backing files.
    fn increment(&self, input: &Input) -> Result<Vec<u8>, Refusal> {
        let (problem, hint) = match (input.increment(), &self.onto) {
            (Some(increment), Some(_)) => return Ok(increment.to_vec()),
            (Some(_), None) if !self.with_backing => (
                "is an increment, not a whole disk",
                "apply it with --onto DISK, or import its whole chain with --with-backing",
            ),
            (None, Some(_)) => {
                ("is not an increment", "create one: sdm disk export DISK FILE --snapshot NEW --since OLD")
            }
            (_, None) => return Ok(Vec::new()),
        };
        Err(Refusal::new(Class::Invalid, Reason::IncrementInvalid, format!("{} {problem}", self.file_name()))
            .hint(hint))
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Some(Imported { transaction, content, source }) = self.import(context).await? else {
            return Ok(ExitCode::Done);
        };
        let verb = if self.onto.is_some() { Verb::Change } else { Verb::Import };
        let disk = DiskResult::of(context, verb, transaction).await.of_file(content);
        context.printer.print(&ImportResult { disk, source })
    }

    /// Runs the import. Returns `None` for a dry run.
    pub async fn import(&self, context: &Context) -> Result<Option<Imported>, Failure> {
        let header = self.step.as_ref().map_or_else(|| self.mutation.header(), |step| Ok(step.header.clone()))?;
        let id = header.request_id.clone();
        let onto = parse_optional_reference("--onto", self.onto.as_deref())?;
        let (name, domain) = match &self.name {
            Some(name) => (parse_name("--name", name)?.into(), target_domain(context, self.domain.as_deref()).await?),
            None => require_level(context, "increments", LEVEL_9).await.map(|()| Default::default())?,
        };
        let labels = self.labels.resolve(context).await?;
        let input = match Input::open(self.location()?, self.input_options(context)?).await {
            Ok(input) => input,
            // If the request has already completed, the file is not needed and may be gone or in use.
            Err(error) => {
                let committed = self.earlier(context, &id).await.filter(|txn| txn.phase == "committed");
                return committed.map(|txn| Some(self.completed(context, txn))).ok_or(error.into());
            }
        };
        let increment = self.increment(&input)?.into();
        let progress = self.describe(context, &input);
        let view = SourceView {
            source_format: Some(input.format.as_str()),
            source_compression: input.compression.map(Compression::as_str),
        };
        let mut request = v1::ImportDiskRequest {
            header: Some(header.clone()),
            name,
            domain,
            format: disk_format(input.format),
            labels,
            onto,
            increment,
            task_id: self.step.as_ref().map(|step| step.task_id.clone()).unwrap_or_default(),
            ..Default::default()
        };
        let source = if !input.needs_conversion() {
            drop(progress);
            Some(input.into_source())
        } else if header.dry_run {
            let conversion = Conversion::open(input, progress).await?;
            request.format = disk_format(conversion.target);
            (request.file_size, request.allocated_bytes) = conversion.estimate().await?;
            None
        } else {
            match self.earlier(context, &id).await {
                // A task has checked its steps.
                None if self.step.is_some() => {}
                None => self.try_request(context, &request).await?,
                Some(txn) => {
                    if sdm_client::outcome_of(&txn).transpose()?.is_some() {
                        return Ok(Some(self.completed(context, txn)));
                    }
                }
            }
            let conversion = Conversion::open(input, progress).await?;
            request.format = disk_format(conversion.target);
            Some(conversion.run().await?)
        };
        if let Some(source) = &source {
            request.file_size = source.size();
            request.allocated_bytes = source.allocated_bytes();
            request.size_unknown = request.file_size == 0;
        }
        if self.step.is_none() && matches!(source, Some(Source::File(_))) {
            self.hashing.warn_of_holes(context, request.file_size, request.allocated_bytes);
        }
        if request.size_unknown {
            require_level(context, "imports of unknown length", LEVEL_8).await?;
        }
        let ask = request_import(context, &request);
        let txn = if self.step.is_some() {
            // An interruption concerns the whole task, which stays in flight.
            Some(sdm_client::transaction_in(ask.await?)?)
        } else {
            begin(context, &header, Begun::Transfer { id, is_id_given: self.mutation.is_repetition() }, ask).await?
        };
        let Some((txn, source)) = txn.zip(source) else { return Ok(None) };
        Ok(Some(Imported { source: view, ..self.send(context, txn, source).await? }))
    }

    pub fn input_options(&self, context: &Context) -> Result<InputOptions, Refusal> {
        Ok(InputOptions {
            format: self.format,
            decompress: self.decompress,
            checksum: self.checksum.as_deref().map(Checksum::parse).transpose()?,
            with_backing: self.with_backing,
            backing_files: self.backing_files.clone(),
            trusts_backing: self.trusts_backing,
            drops_history: self.drops_history,
            thin: self.thin,
            keeps_size: self.keeps_size,
            force_share: self.force_share,
            max_size: self
                .max_size
                .as_deref()
                .map(|text| parse_disk_size(context.printer, "--max-size", text))
                .transpose()?,
            printer: context.printer,
        })
    }

    /// FILE for messages, without the secrets of a URL.
    fn file_name(&self) -> String {
        self.location().map(|location| location.name()).unwrap_or_default()
    }

    /// Says what was detected, and warns if the file is a lower layer of a chain.
    fn describe(&self, context: &Context, input: &Input) -> Progress {
        // Each restore point of a replica is a lower layer.
        if is_lower_layer(&self.file) && !self.file.with_file_name(MANIFEST_FILE).exists() {
            let what = format!("{} is a lower layer of a disk and lacks all later writes", self.file.display());
            context.printer.warn(&what, &format!("to import the whole disk: {IMPORT_CHAIN_HINT}"));
        }
        let mut progress = Progress::begin(&format!("import {}", self.disk()), context.printer.format);
        let is_detected = self.format.is_none() || input.compression.is_some();
        if input.member.is_some() || (is_detected && is_verbose()) {
            let member = input.member.as_ref().map(|name| format!("{name:?} of ")).unwrap_or_default();
            let packed =
                input.compression.map(|kind| format!(", compressed with {}", kind.as_str())).unwrap_or_default();
            progress.note(&format!("found a {} image in {member}{}{packed}", input.format, self.file_name()));
        }
        progress
    }

    /// Makes a dry run, so that a wrong name or domain fails before a long conversion.
    async fn try_request(&self, context: &Context, request: &v1::ImportDiskRequest) -> Result<(), Failure> {
        // A new request id, because the request differs from the real one.
        let header = v1::MutationHeader { dry_run: true, request_id: String::new(), ..self.mutation.header()? };
        let request = v1::ImportDiskRequest { header: Some(header), file_size: 1, ..request.clone() };
        context.cluster.call(async |link| DiskServiceClient::new(link).import_disk(request.clone()).await).await?;
        Ok(())
    }

    async fn send(&self, context: &Context, txn: v1::Transaction, source: Source) -> Result<Imported, Failure> {
        let finishing = "all bytes sent; the worker is verifying and publishing them";
        let progress = show_transfer(&format!("import {}", self.disk()), finishing, context.printer.format);
        let (transaction, sent) =
            sdm_client::transfer::import(&context.cluster, txn, source, self.hashing.hashing(context), progress)
                .await?;
        match &sent {
            Some(content) => self.require_same(&transaction, content)?,
            None => self.warn_file_not_read(context, &transaction),
        }
        Ok(Imported { transaction, content: sent, ..Imported::default() })
    }

    /// Warns that the request had already completed, so FILE was not read and may differ from the disk.
    fn warn_file_not_read(&self, context: &Context, txn: &v1::Transaction) {
        let stored = stored_checksums(txn);
        let what = format!(
            "request {} had already completed, so {} was not read; disk {} holds the data sent earlier \
                 ({stored})",
            txn.id,
            self.file_name(),
            self.disk()
        );
        let hint = "to import different content, use another name and omit --request-id";
        context.printer.warn(&what, hint);
    }

    /// Fails if another command with the same request id sent different content.
    fn require_same(&self, txn: &v1::Transaction, content: &ContentHash) -> Result<(), Failure> {
        if txn.outcome.as_ref().and_then(|outcome| content.is_content_of(outcome)) != Some(false) {
            return Ok(());
        }
        let stored = stored_checksums(txn);
        let message = format!(
            "request {} was completed by another command with different content: disk {} has \
                 {stored}, but {} has {}",
            txn.id,
            self.disk(),
            self.file_name(),
            content.file
        );
        let hint = "import this file under another name, without --request-id";
        let refusal = Refusal::new(Class::Conflict, Reason::ContentDiffers, message).hint(hint);
        Err(Failure::from(refusal).of_request(&txn.id))
    }

    /// Returns the result of a request that an earlier command completed, with a warning.
    fn completed(&self, context: &Context, txn: v1::Transaction) -> Imported {
        self.warn_file_not_read(context, &txn);
        Imported { transaction: txn, ..Imported::default() }
    }

    /// Returns the transaction that an earlier command began for this request.
    async fn earlier(&self, context: &Context, id: &str) -> Option<v1::Transaction> {
        if !self.mutation.is_repetition() {
            return None;
        }
        let txn = remembered_transaction(context, id).await?;
        let same =
            txn.kind == "disk-import" && txn.objects.iter().any(|object| *object == format!("disk/{}", self.disk()));
        same.then_some(txn)
    }
}

/// The cluster stops answering `WORKER_RESTARTING` when the worker is back, or has been absent for too long.
async fn request_import(
    context: &Context,
    request: &v1::ImportDiskRequest,
) -> Result<v1::ImportDiskResponse, sdm_client::Error> {
    let mut polls = 0;
    loop {
        let import = async |link| DiskServiceClient::new(link).import_disk(request.clone()).await;
        match context.cluster.call(import).await {
            Err(error) if error.refusal.reason == Reason::WorkerRestarting && polls < RESTART_POLLS_MAX => {
                if polls == 0 {
                    context.printer.warn(&format!("waiting, because {}", error.refusal.message), "sdm worker list");
                }
                polls += 1;
                tokio::time::sleep(RESTART_POLL).await;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_content_under_one_request_id_is_a_conflict() {
        let import = ImportDisk::raw("second.img".into(), "web-01", "nfs1");
        let content = |bytes: &[u8]| {
            let hash = sdm_client::transfer::Checksums { digest: sdm_proto::digest::digest(bytes), blake3: None };
            ContentHash { bytes: bytes.len() as u64, file: hash, padded: hash }
        };
        let (first, second) = (content(b"the first"), content(b"the second"));
        let outcome = v1::Outcome { digest: first.file.digest.to_string(), ..Default::default() };
        let txn = v1::Transaction { id: "the request".into(), outcome: Some(outcome), ..Default::default() };
        assert!(import.require_same(&txn, &first).is_ok());
        let failure = import.require_same(&txn, &second).expect_err("another content");
        let refusal = &failure.refusal;
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "CONTENT_DIFFERS"));
        for hash in [first, second] {
            assert!(refusal.message.as_str().contains(hash.file.digest.to_hex().as_str()), "{refusal}");
        }
        assert!(refusal.hint.as_str().contains("another name"), "{refusal}");
    }
}
