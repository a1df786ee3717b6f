//! What an import sends: a file or a stream.

use super::ContentHash;
use super::Hashing;
use super::SourceFile;
use super::SourceStream;
use super::exchange::StreamError;
use super::source_file::Part;
use crate::Error;
use crate::Link;
use crate::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::sync::Arc;

/// The content of an import.
#[derive(Clone)]
pub enum Source {
    /// A regular file.
    File(Arc<SourceFile>),
    /// A reader.
    Stream(Arc<SourceStream>),
}

impl From<Arc<SourceFile>> for Source {
    fn from(file: Arc<SourceFile>) -> Self {
        Self::File(file)
    }
}

impl From<SourceStream> for Source {
    fn from(stream: SourceStream) -> Self {
        Self::Stream(Arc::new(stream))
    }
}

impl Source {
    /// Returns the length in bytes, or 0 if it is unknown. In that case, set `ImportDiskRequest::size_unknown`.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::File(file) => file.size(),
            Self::Stream(stream) => stream.size,
        }
    }

    /// Returns the number of bytes to reserve.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        match self {
            Self::File(file) => file.allocated_bytes(),
            Self::Stream(stream) => stream.allocated_bytes,
        }
    }

    /// Changes whenever the content does. A stream has none, so its upload is never resumed.
    pub(super) fn stamp(&self) -> u64 {
        match self {
            Self::File(file) => file.stamp,
            Self::Stream(_) => 0,
        }
    }

    /// Passes each part to `take` until it returns false. Parts before `start` may be omitted. Blocks.
    pub(super) fn read_from(&self, start: u64, hashing: Hashing, take: impl FnMut(Part) -> bool) -> Result<(), Error> {
        match self {
            Self::File(file) => file.read_from(start, hashing, take),
            Self::Stream(stream) => stream.read(hashing, take),
        }
    }

    /// See [`SourceStream::exhausted`].
    pub(super) fn exhausted(&self, token: &str) -> Option<Result<ContentHash, Error>> {
        match self {
            Self::File(_) => None,
            Self::Stream(stream) => stream.exhausted(token),
        }
    }

    /// Fails if the length is unknown and the worker needs it.
    pub(super) async fn require_support(&self, worker: &Link) -> Result<(), StreamError> {
        if self.size() > 0 {
            return Ok(());
        }
        match services::transfers(worker.clone()).get_transfer_features(v1::GetTransferFeaturesRequest::default()).await
        {
            Ok(features) if features.get_ref().size_unknown => Ok(()),
            Err(status) if status.code() != tonic::Code::Unimplemented => Err(status.into()),
            _ => {
                let message = "the worker of this import is too old to receive a stream of unknown length";
                let hint = "upgrade the workers (sdm worker list), or save the image as an uncompressed file first";
                Err(Error::from(Refusal::new(Class::Unsupported, Reason::StreamUnsupported, message).hint(hint)).into())
            }
        }
    }
}
