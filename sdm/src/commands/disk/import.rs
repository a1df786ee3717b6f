//! `sdm disk import`: reads a local file and streams it to the worker that builds the disk.

use super::format::DiskFormat;
use super::hashing::HashingArgs;
use super::result::DiskResult;
use super::result::Verb;
use crate::commands::common::Mutation;
use crate::commands::common::submit::begin;
use crate::commands::txn::transaction_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::transfer::import_source;
use crate::transfer::show_transfer;
use crate::values::parse_name;
use crate::values::parse_reference;
use clap::Args;
use sdm_client::transfer::ContentHash;
use sdm_client::transfer::SourceFile;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use sdm_state::tables::domain_catalog::IMPORT_CHAIN_HINT;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

/// A committed import.
#[derive(Debug, Default)]
pub struct Imported {
    pub transaction: v1::Transaction,
    /// The file's hash; `None` if the request had already completed and the file was not read.
    pub content: Option<ContentHash>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk import web.img --name web-02 --domain nfs1 --format raw")]
pub struct ImportDisk {
    /// Local regular file to import; it must not change during the import
    file: PathBuf,
    /// Name of the new disk
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Name or id of the domain to create the disk in
    #[arg(long, value_name = "DOMAIN")]
    domain: String,
    /// Format of FILE; it is never guessed
    #[arg(long, value_enum)]
    format: DiskFormat,
    /// Import FILE even if QEMU has it open for writing; the copy may be inconsistent. The import still fails if FILE
    /// changes while it is read
    #[arg(long, short = 'U')]
    force_share: bool,
    #[command(flatten)]
    hashing: HashingArgs,
    #[command(flatten)]
    mutation: Mutation,
}

/// Whether the file is a volume in a storage domain, and a `.meta` file beside it names it as a parent.
fn is_lower_layer(file: &Path) -> bool {
    let Some(name) = file.file_name().filter(|_| file.with_extension("meta").is_file()) else { return false };
    let key = format!("PUUID={}", name.display());
    let is_child = |path: PathBuf| {
        let is_small = std::fs::metadata(&path).is_ok_and(|found| found.is_file() && found.len() <= 4096);
        is_small && std::fs::read_to_string(path).is_ok_and(|text| text.lines().any(|line| line == key))
    };
    let siblings = std::fs::read_dir(file.with_file_name(".")).into_iter().flatten().flatten();
    siblings.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "meta")).any(is_child)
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
        let (name, domain, mutation) = (name.to_owned(), domain.to_owned(), Mutation::default());
        Self {
            file,
            name,
            domain,
            format: DiskFormat::Raw,
            force_share: false,
            hashing: HashingArgs::default(),
            mutation,
        }
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Some(Imported { transaction, content }) = self.import(context).await? else { return Ok(ExitCode::Done) };
        context.printer.print(&DiskResult::of(context, Verb::Import, transaction).await.of_file(content))
    }

    /// Runs the import. Returns `None` for a dry run.
    pub async fn import(&self, context: &Context) -> Result<Option<Imported>, Failure> {
        let header = self.mutation.header()?;
        let id = header.request_id.clone();
        let name = parse_name("--name", &self.name)?.into();
        let domain = parse_reference("--domain", &self.domain)?;
        let source = match self.open(context) {
            Ok(source) => Arc::new(source),
            // If the request has already completed, the file is not needed and may be gone or in use.
            Err(failure) => {
                let known = self.completed(context, &id).await;
                if let Some(transaction) = &known {
                    self.warn_file_not_read(context, transaction);
                }
                return known.map(|transaction| Some(Imported { transaction, content: None })).ok_or(failure);
            }
        };
        self.warn_about_content(context, &source);
        let request = v1::ImportDiskRequest {
            header: Some(header.clone()),
            name,
            domain,
            format: v1::DiskFormat::from(self.format).into(),
            file_size: source.size(),
            allocated_bytes: source.allocated_bytes(),
        };
        let import = async |link| DiskServiceClient::new(link).import_disk(request.clone()).await;
        let ask = context.cluster.call(import);
        match begin(context, &header, Begun::Transfer(id), ask).await? {
            Some(txn) => self.send(context, txn, source).await.map(Some),
            None => Ok(None),
        }
    }

    /// Opens FILE and locks out writers. All attempts read this descriptor, so the locks last for the whole import.
    fn open(&self, context: &Context) -> Result<SourceFile, Failure> {
        let (source, file) = (import_source::open(&self.file)?, self.file.display());
        if self.force_share {
            if let Some(holders) = import_source::writer(&source) {
                let what = format!("{file} is in use by {holders}: the copy may be inconsistent or lack recent writes");
                let hint = "the hash verifies only that the disk equals the bytes that were read; \
                            for a consistent copy, stop the writer and import the file again";
                context.printer.warn(&what, hint);
            }
        } else if let Some(error) = import_source::lock_against_writers(&source)? {
            let what = format!("{file} cannot be locked, so it is unknown whether a QEMU is writing it: {error}");
            context.printer.warn(&what, "make sure that no virtual machine uses the file");
        }
        Ok(source)
    }

    /// Warns if the file is a lower layer of a chain, or does not look like the stated format.
    fn warn_about_content(&self, context: &Context, source: &SourceFile) {
        if is_lower_layer(&self.file) {
            let what = format!("{} is a lower layer of a disk and lacks all later writes", self.file.display());
            context.printer.warn(&what, &format!("to import the whole disk: {IMPORT_CHAIN_HINT}"));
        }
        let Some(seen) = import_source::looks_like(source).filter(|_| self.format == DiskFormat::Raw) else { return };
        let what =
            format!("{} looks like a {seen} file, but --format raw imports it as raw guest data", self.file.display());
        let hint = match seen {
            "qcow2" => "if this is a mistake, run `sdm disk delete` and import the file again with --format qcow2",
            "LUKS" => "this is correct if the guest encrypts its own disk; otherwise decrypt the file first",
            _ => "if this is a mistake, convert the file (qemu-img convert -O raw) and import the result",
        };
        context.printer.warn(&what, hint);
    }

    async fn send(
        &self,
        context: &Context,
        txn: v1::Transaction,
        source: Arc<SourceFile>,
    ) -> Result<Imported, Failure> {
        let finishing = "all bytes sent; the worker is verifying and publishing them";
        let progress = show_transfer(&format!("import {}", self.name), finishing, context.printer.format);
        let (transaction, sent) =
            sdm_client::transfer::import(&context.cluster, txn, source, self.hashing.hashing(context), progress)
                .await?;
        match &sent {
            Some(content) => self.require_same(&transaction, content)?,
            None => self.warn_file_not_read(context, &transaction),
        }
        Ok(Imported { transaction, content: sent })
    }

    /// Warns that the request had already completed, so FILE was not read and may differ from the disk.
    fn warn_file_not_read(&self, context: &Context, txn: &v1::Transaction) {
        let stored = stored_checksums(txn);
        let what = format!(
            "request {} had already completed, so {} was not read; disk {} holds the data sent earlier \
                 ({stored})",
            txn.id,
            self.file.display(),
            self.name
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
            self.name,
            self.file.display(),
            content.file
        );
        let hint = "import this file under another name, without --request-id";
        let refusal = Refusal::new(Class::Conflict, Reason::ContentDiffers, message).hint(hint);
        Err(Failure::from(refusal).of_request(&txn.id))
    }

    /// Returns the transaction if an earlier command already completed this request.
    async fn completed(&self, context: &Context, id: &str) -> Option<v1::Transaction> {
        if !self.mutation.is_repetition() {
            return None;
        }
        let txn = transaction_of(context, id).await.ok()?.transaction?;
        let same =
            txn.kind == "disk-import" && txn.objects.iter().any(|object| *object == format!("disk/{}", self.name));
        (same && txn.phase == "committed").then_some(txn)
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
