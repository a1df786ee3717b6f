//! Compresses an export with gzip, xz or zstd.

use clap::ValueEnum;
use flate2::write::GzEncoder;
use liblzma::write::XzEncoder;
use serde::Serialize;
use std::io;
use std::io::Write;
use std::path::Path;
use strum::IntoStaticStr;

/// xz's default of 6 is several times slower and needs 94 MiB of memory.
const XZ_LEVEL: u32 = 3;

/// The values of `--compress`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    #[value(alias = "gz")]
    Gzip,
    Xz,
    #[value(alias = "zst")]
    Zstd,
}

impl Compression {
    /// The compression that a file's name suggests.
    pub fn of_name(path: &Path) -> Option<Self> {
        Self::from_str(path.extension()?.to_str()?, true).ok()
    }

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Compresses into memory. Some encoders end their stream when they are dropped, which would make the output of a failed
/// export look complete.
pub(super) enum Compressor {
    Gzip(GzEncoder<Vec<u8>>),
    Xz(XzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Compressor {
    pub fn new(compression: Compression) -> io::Result<Self> {
        Ok(match compression {
            Compression::Gzip => Self::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::default())),
            Compression::Xz => Self::Xz(XzEncoder::new(Vec::new(), XZ_LEVEL)),
            Compression::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                Self::Zstd(encoder)
            }
        })
    }

    /// Adds bytes, and returns the output that is ready.
    pub fn compress(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        Ok(std::mem::take(match self {
            Self::Gzip(encoder) => encoder.write_all(bytes).map(|()| encoder.get_mut())?,
            Self::Xz(encoder) => encoder.write_all(bytes).map(|()| encoder.get_mut())?,
            Self::Zstd(encoder) => encoder.write_all(bytes).map(|()| encoder.get_mut())?,
        }))
    }

    /// Returns the rest of the output.
    pub fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Xz(encoder) => encoder.finish(),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}
