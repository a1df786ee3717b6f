//! Streams disk images to and from workers. Begin the transaction with `ImportDisk` or `ExportDisk`, then pass it to
//! [`import`] or [`export`]. The transaction names a worker and a ticket; when the work moves to another worker, the
//! stream restarts there from the first byte.
//!
//! - `exchange` watches the transaction and keeps one stream running for its current attempt.
//! - `upload` and `download` run one stream and verify its hash.
//! - `source_file` reads a sparse file, and `hash` hashes sparse content.

mod download;
mod exchange;
mod hash;
mod source_file;
#[cfg(test)]
mod tests;
mod upload;

pub use download::Downloaded;
pub use download::ImageSink;
pub use exchange::TransferEvent;
pub use exchange::export;
pub use exchange::import;
pub use hash::Checksums;
pub use hash::ContentHash;
pub use hash::Hashing;
pub use hash::LogicalHash;
pub use hash::OutOfOrder;
pub use source_file::SourceFile;
