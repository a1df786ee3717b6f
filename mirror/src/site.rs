//! What a mirror needs from its storage: files with names and contents, and no owners, modes or times.

use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::path::PathBuf;

/// The length of each file, by its relative path.
pub type Listing = BTreeMap<String, u64>;

/// How an upload finds that the site has another file under a name.
#[derive(Clone, Copy)]
pub enum Comparison {
    /// Finds a file that has arrived in part, and reads nothing.
    Length,
    Content,
}

/// A directory at another site. All paths are relative to it. A call that fails may have done any part of its work.
pub trait Site {
    fn list(&self) -> impl Future<Output = Result<Listing, Error>>;

    /// Copies those of the files below `from` that the site lacks. Each appears whole or not at all.
    fn upload(&self, from: &Path, paths: &[String], by: Comparison) -> impl Future<Output = Result<(), Error>>;

    /// Makes the uploads survive a power cut.
    fn flush(&self) -> impl Future<Output = Result<(), Error>>;

    /// Returns a path at which this host can read the file. A copy is made below `scratch` if necessary.
    fn fetch(&self, path: &str, scratch: &Path) -> impl Future<Output = Result<PathBuf, Error>>;

    fn delete(&self, paths: &[String]) -> impl Future<Output = Result<(), Error>>;
}

pub(crate) fn no_temporary_file(error: &io::Error) -> Refusal {
    Refusal::new(Class::Aborted, Reason::MirrorFailed, format!("cannot create a temporary file: {error}"))
        .hint("set TMPDIR to a writable directory")
}
