//! Recognizes and decompresses gzip, xz and zstd, including files of several members.

use super::gzip;
use super::io_error;
use super::is_from_source;
use super::reader_of;
use crate::output::Printer;
use sdm_client::transfer::Reader;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::BufReader;
use strum::IntoStaticStr;

const BUFFER_BYTES: usize = 256 << 10;

/// The window of `zstd --long=31`, the largest that the tool writes.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Compression {
    Gzip,
    Xz,
    Zstd,
}

impl Compression {
    /// Returns the compression whose magic number starts `head`.
    pub fn of(head: &[u8]) -> Option<Self> {
        match head {
            [0x1f, 0x8b, 8, ..] => Some(Self::Gzip),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            // pzstd starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns a reader of the decompressed bytes. It reads `reader` to its end, so a checksum there is verified.
    /// With a printer for their warning, other bytes may follow gzip's data.
    pub fn decompress(self, name: &str, reader: Reader, printer: Option<Printer>) -> io::Result<Reader> {
        let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
        let mut decoder: Reader = match self {
            Self::Gzip => gzip::members(name, reader, printer),
            Self::Xz => Box::new(liblzma::bufread::XzDecoder::new_multi_decoder(reader)),
            Self::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(reader)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        };
        let name = name.to_owned();
        Ok(reader_of(move |buffer| decoder.read(buffer).map_err(|error| self.damaged(&name, error))))
    }

    fn damaged(self, name: &str, error: io::Error) -> io::Error {
        if is_from_source(&error) {
            return error;
        }
        let state = if error.kind() == io::ErrorKind::UnexpectedEof { "truncated" } else { "damaged" };
        let message = format!("the {} data of {name} is {state}: {error}", self.as_str());
        io_error(Refusal::new(Class::Aborted, Reason::DecompressionFailed, message).hint("get the file again"))
    }
}
