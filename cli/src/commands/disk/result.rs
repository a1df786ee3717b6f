//! The result that disk commands print: the transaction and the disk's new state.

use super::show::disk_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::detail;
use crate::views::COLLECTION_PENDING;
use crate::views::TransactionText;
use sdm_client::transfer::ContentHash;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;

/// The kind of operation, which selects the result's wording.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    /// An import or a copy.
    Import,
    Move,
    Clone,
    Change,
    Delete,
}

#[derive(Serialize)]
pub struct DiskResult {
    #[serde(skip)]
    verb: Verb,
    pub transaction: v1::Transaction,
    /// Null while the transaction is open, and after a delete.
    pub disk: Option<v1::Disk>,
    /// linked or full; null unless the operation was a clone.
    clone_kind: Option<&'static str>,
    clone_reason: Option<String>,
    /// Length and hash of the imported file; null if no file was read.
    file_bytes: Option<u64>,
    file_digest: Option<String>,
    /// Also null with `--no-blake3`.
    file_blake3: Option<String>,
}

impl DiskResult {
    /// Looks up the transaction's disk. If the lookup fails, only the transaction is printed, because the operation
    /// itself succeeded.
    pub async fn of(context: &Context, verb: Verb, txn: v1::Transaction) -> Self {
        let made = txn.outcome.as_ref().map(|outcome| outcome.disk_id.clone()).filter(|id| !id.is_empty());
        let disk = match made {
            Some(id) if verb != Verb::Delete => disk_of(context, &id).await.ok(),
            _ => None,
        };
        Self {
            verb,
            transaction: txn,
            disk,
            clone_kind: None,
            clone_reason: None,
            file_bytes: None,
            file_digest: None,
            file_blake3: None,
        }
    }

    /// Prints the result, unless the request was a dry run.
    pub async fn print(context: &Context, verb: Verb, txn: Option<v1::Transaction>) -> Result<ExitCode, Failure> {
        let Some(txn) = txn else { return Ok(ExitCode::Done) };
        if let Some(outcome) = txn.outcome.as_ref().filter(|outcome| !outcome.warning.is_empty()) {
            context.printer.warn(&outcome.warning, "");
        }
        context.printer.print(&Self::of(context, verb, txn).await)
    }

    /// Adds the kind of clone and why it was chosen.
    #[must_use]
    pub fn cloned(mut self, kind: Option<&'static str>, why: &str) -> Self {
        self.clone_kind = kind;
        self.clone_reason = kind.map(|_| why.to_owned());
        self
    }

    /// Adds the imported file's length and hash.
    #[must_use]
    pub fn of_file(mut self, content: Option<ContentHash>) -> Self {
        self.file_bytes = content.map(|content| content.bytes);
        self.file_digest = content.map(|content| content.file.digest.to_string());
        self.file_blake3 = content.and_then(|content| content.file.blake3).map(|hash| hash.to_string());
        self
    }

    /// Returns the text for the file's hash, and a note with the stored hash if the file was padded.
    fn imported(&self) -> (String, String) {
        let stored = self.transaction.outcome.as_ref().map(|outcome| outcome.digest.as_str());
        match (self.file_digest.as_deref(), stored) {
            (Some(file), Some(stored)) if !stored.is_empty() && file != stored => {
                let bytes = self.file_bytes.unwrap_or_default();
                let stored = detail(format!("; the stored volume has digest {stored}"));
                let padded =
                    format!("the file's {bytes} bytes were padded with zeros to a multiple of 4 KiB{stored}\n");
                (verified_by("digest", file), padded)
            }
            _ => (self.verified(), String::new()),
        }
    }

    /// Says whether and how a deleted disk can be restored.
    fn restore_hint(&self) -> String {
        match self.transaction.outcome.as_ref().filter(|outcome| !outcome.trash_id.is_empty()) {
            None => format!(
                "the disk cannot be restored; to keep deleted disks: sdm domain set DOMAIN --retention 7d\n{}",
                detail(COLLECTION_PENDING)
            ),
            Some(v1::Outcome { trash_id: id, kept_ms, .. }) => {
                format!("the disk can be restored for {}: sdm gc trash restore {id}\n", age_text(*kept_ms))
            }
        }
    }

    fn verified(&self) -> String {
        let Some(outcome) = &self.transaction.outcome else { return String::new() };
        match (outcome.digest.as_str(), outcome.blake3.as_str()) {
            ("", "") => String::new(),
            ("", hash) => verified_by("BLAKE3", hash),
            (digest, _) => verified_by("digest", digest),
        }
    }
}

fn verified_by(method: &str, hash: &str) -> String {
    format!(", verified{}", detail(format!(" by {method} {hash}")))
}

impl Report for DiskResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        if let Some(unfinished) = txn.unfinished() {
            return unfinished;
        }
        let mark = txn.mark();
        let Some(disk) = &self.disk else {
            let next = if self.verb == Verb::Delete { self.restore_hint() } else { String::new() };
            return txn.done() + &next;
        };
        let name = &disk.name;
        let domain = &disk.domain;
        let format = &disk.format;
        let ids = detail(format!("   id {}", disk.id)) + &mark;
        let size = bytes_text(disk.virtual_size);
        let next = format!("next: sdm vm attach VM {} --persistent\n", shell_word(name));
        match self.verb {
            Verb::Move => format!("disk {name} is on {domain} ({size}{}){mark}\n", self.verified()),
            Verb::Import => {
                let (verified, padded) = self.imported();
                format!("disk {name} is on {domain} ({format}, {size}{verified}){ids}\n{padded}{next}")
            }
            Verb::Clone => {
                let kind = self.clone_kind.unwrap_or("new");
                let why = format!(": {}", self.clone_reason.as_deref().unwrap_or_default());
                // The reason for a linked clone is always that it costs nothing.
                let why = if kind == "linked" { detail(why) } else { why };
                format!("disk {name} is on {domain} ({format}, {size}), a {kind} clone{why}{ids}\n{next}")
            }
            Verb::Change => format!("{}disk {name} is on {domain} ({format}, {size})\n", txn.done()),
            Verb::Create | Verb::Delete => format!("disk {name} is on {domain} ({format}, {size}){ids}\n{next}"),
        }
    }
}
