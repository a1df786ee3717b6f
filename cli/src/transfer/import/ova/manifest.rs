//! Parses the manifest of an OVF package, and compares files with its sums.

use super::descriptor::refers_to;
use sdm_proto::human::hex;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sha2::digest::DynDigest;
use std::io;
use strum::Display;
use strum::EnumString;
use strum::VariantArray;

#[derive(Clone, Copy, PartialEq, Eq, Display, EnumString, VariantArray)]
#[strum(serialize_all = "lowercase")]
enum Algorithm {
    Sha1,
    Sha256,
    Sha512,
}

impl Algorithm {
    fn hasher(self) -> Box<dyn DynDigest + Send> {
        match self {
            Self::Sha1 => Box::new(sha1::Sha1::default()),
            Self::Sha256 => Box::new(sha2::Sha256::default()),
            Self::Sha512 => Box::new(sha2::Sha512::default()),
        }
    }
}

struct Sum {
    file: String,
    algorithm: Algorithm,
    hex: String,
}

impl Sum {
    fn new(file: &str, algorithm: Algorithm, hex: &str) -> Self {
        Self { file: file.trim().trim_start_matches("./").to_owned(), algorithm, hex: hex.trim().to_ascii_lowercase() }
    }

    /// The standard's form, `SHA256(FILE)= HEX`. OpenSSL 3 writes `SHA2-256`.
    fn parse_tagged(line: &str) -> Option<Self> {
        let (algorithm, rest) = line.split_once('(')?;
        let (file, rest) = rest.rsplit_once(')')?;
        let algorithm = algorithm.trim().to_ascii_lowercase().replace("2-", "").replace('-', "");
        Some(Self::new(file, algorithm.parse().ok()?, rest.trim().strip_prefix('=')?))
    }

    /// The form of `sha256sum`, `HEX  FILE`.
    fn parse_untagged(line: &str) -> Option<Self> {
        let (hex, file) = line.split_once(char::is_whitespace)?;
        let algorithm =
            Algorithm::VARIANTS.iter().find(|algorithm| algorithm.hasher().output_size() * 2 == hex.len())?;
        let is_hex = hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_hex.then(|| Self::new(file.trim_start_matches('*'), *algorithm, hex))
    }
}

/// The running hashes of one file.
pub(super) struct Hashes(Vec<(Algorithm, Box<dyn DynDigest + Send>)>);

impl Hashes {
    /// For a file of a stream whose manifest may still come.
    pub fn of_all_algorithms() -> Self {
        Self(Algorithm::VARIANTS.iter().map(|algorithm| (*algorithm, algorithm.hasher())).collect())
    }
}

impl io::Write for Hashes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for (_, hasher) in &mut self.0 {
            hasher.update(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Manifest {
    /// The sums that have not been verified yet.
    sums: Vec<Sum>,
    unreadable_lines: Vec<String>,
}

impl Manifest {
    pub fn parse(text: &str) -> Self {
        let mut manifest = Self { sums: Vec::new(), unreadable_lines: Vec::new() };
        for line in text.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty()) {
            match Sum::parse_tagged(line).or_else(|| Sum::parse_untagged(line)) {
                Some(sum) => manifest.sums.push(sum),
                None => manifest.unreadable_lines.push(quoted(line)),
            }
        }
        manifest
    }

    pub fn files(&self) -> Vec<String> {
        self.sums.iter().map(|sum| sum.file.clone()).collect()
    }

    fn sums_of(&self, file: &str) -> impl Iterator<Item = &Sum> {
        self.sums.iter().filter(move |sum| refers_to(&sum.file, file))
    }

    pub fn has_sum_of(&self, file: &str) -> bool {
        self.sums_of(file).next().is_some()
    }

    pub fn hashes_for(&self, file: &str) -> Hashes {
        let mut hashes = Hashes::of_all_algorithms();
        hashes.0.retain(|(algorithm, _)| self.sums_of(file).any(|sum| sum.algorithm == *algorithm));
        hashes
    }

    pub fn verify(&mut self, file: &str, hashes: Hashes) -> Result<(), Refusal> {
        for (algorithm, mut hasher) in hashes.0 {
            let actual = hex(&hasher.finalize_reset());
            if let Some(sum) = self.sums_of(file).find(|sum| sum.algorithm == algorithm && sum.hex != actual) {
                let expected = sum.hex.escape_debug();
                let message = format!("{} has {algorithm}:{actual}, but the manifest has {expected}", quoted(file));
                let hint = "get the file again; if you have edited it, remove its line from the manifest, the .mf file";
                return Err(Refusal::new(Class::Aborted, Reason::ChecksumMismatch, message).hint(hint));
            }
        }
        self.sums.retain(|sum| !refers_to(&sum.file, file));
        Ok(())
    }

    /// Names what remains after all files were verified.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for sum in &self.sums {
            notes.push(format!("the manifest has a sum of {}, but that file is missing", quoted(&sum.file)));
        }
        for line in &self.unreadable_lines {
            notes.push(format!("the manifest's line {line} is not verified: it is no SHA-1, SHA-256 or SHA-512 sum"));
        }
        notes
    }
}

pub(super) fn lacks_sum(file: &str) -> String {
    format!("{} is not verified, because the manifest has no sum of it", quoted(file))
}

pub(super) fn unchecked_signature(file: &str) -> String {
    format!("the signature in {} is not checked", quoted(file))
}
