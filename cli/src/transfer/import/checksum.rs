//! Parses `--checksum`, and verifies a reader against it.

use super::io_error;
use super::reader_of;
use sdm_client::transfer::Reader;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sha2::Digest;
use sha2::Sha256;

const HEX_DIGITS: usize = 64;

/// A SHA-256 in lower-case hex.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum(String);

impl Checksum {
    /// Accepts `sha256:HEX`, the bare value, and a line of a checksum file in GNU or BSD style.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let line = text.trim().to_ascii_lowercase();
        let is_value = |word: &&str| word.len() == HEX_DIGITS && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        let mut values = line.split(|c: char| !c.is_ascii_alphanumeric()).filter(is_value);
        let is_named = ["sha256", "sha-256", "sha2-256"].iter().any(|name| line.starts_with(name));
        // In BSD style, the file name comes first and may contain a hash.
        let value = if is_named { values.next_back() } else { values.next().filter(|value| line.starts_with(value)) };
        let value = if line.contains('\n') { None } else { value };
        value.map(|value| Self(value.to_owned())).ok_or_else(|| {
            let message = format!("--checksum: {text:?} is not one SHA-256 value");
            Refusal::new(Class::Invalid, Reason::BadChecksum, message)
                .hint("specify sha256: and the 64 hex digits that sha256sum prints")
        })
    }

    /// Returns a reader that fails at its end if the bytes had another checksum.
    pub fn verify(&self, name: &str, mut reader: Reader) -> Reader {
        let expected = self.0.clone();
        let name = name.to_owned();
        let mut hasher = Sha256::new();
        let mut bytes = 0_u64;
        reader_of(move |buffer| {
            let read = reader.read(buffer)?;
            hasher.update(&buffer[..read]);
            bytes += read as u64;
            let found = (read == 0).then(|| sdm_proto::human::hex(&hasher.clone().finalize()));
            let Some(found) = found.filter(|found| *found != expected) else { return Ok(read) };
            let message =
                format!("the {bytes} bytes of {name} have sha256:{found}, but --checksum is sha256:{expected}");
            let hint = "the checksum must be that of the file as published, before decompression; if it is, the file \
                        is damaged or incomplete";
            Err(io_error(Refusal::new(Class::Aborted, Reason::ChecksumMismatch, message).hint(hint)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_is_accepted_as_people_paste_it() {
        let hex = "0123456789abcdef".repeat(4);
        let pasted = ["sha256:@", "@", " SHA256=@\n", "sha-256: @", "@  a.xz", "@ *a.xz", "SHA256 (a.xz) = @"];
        for text in pasted.map(|form| form.replace('@', &hex)) {
            assert_eq!(Checksum::parse(&text), Ok(Checksum(hex.clone())), "{text}");
            assert_eq!(Checksum::parse(&text.to_uppercase()), Ok(Checksum(hex.clone())), "{text}");
        }
        for text in ["", "sha256:", "sha256:@0", "sha512:@@", "blake3:@", "sha3-256:@", "@  a\n@  b"] {
            assert_eq!(Checksum::parse(&text.replace('@', &hex)).unwrap_err().reason, "BAD_CHECKSUM", "{text}");
        }
    }
}
