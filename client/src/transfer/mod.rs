//! Streams disk images to and from workers. Begin the transaction with `ImportDisk` or `ExportDisk`, then pass it to
//! [`import`] or [`export`]. The transaction names a worker and a ticket; when the work moves to another worker, the
//! stream restarts there from the first byte. An import resumes if the same worker continues it.
//!
//! - `exchange` watches the transaction and keeps one stream running for its current attempt.
//! - `upload` and `download` run one stream and verify its hash.
//! - `source` is what an import sends: `source_file` reads a sparse file, and `source_stream` any reader.
//! - `offer` passes the open file to a worker on this host, in place of the stream's data.
//! - `ranges` serves random reads of an export.
//! - `hash` hashes sparse content.

mod download;
mod exchange;
mod hash;
mod offer;
mod ranges;
mod source;
mod source_file;
mod source_stream;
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
pub use ranges::DiskMaps;
pub use ranges::RANGE_BYTES_MAX;
pub use ranges::RangeReader;
pub use ranges::read_ranges;
pub use source::Source;
pub use source_file::SourceFile;
pub use source_file::cannot_read;
pub use source_stream::Reader;
pub use source_stream::SourceStream;
pub use source_stream::read_error;
