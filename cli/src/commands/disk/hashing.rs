//! The option that selects the checksums of an import or export.

use crate::context::Context;
use crate::output::Format;
use crate::output::bytes_text;
use clap::Args;
use sdm_client::transfer::Hashing;

/// Hashing this many zeros takes a few seconds.
const SLOW_HOLE_BYTES: u64 = 16 << 30;

#[derive(Args, Debug, Default)]
pub struct HashingArgs {
    /// Omit the plain BLAKE3 from JSON output, which is faster for sparse images. The digest still verifies the data
    #[arg(long)]
    no_blake3: bool,
}

impl HashingArgs {
    /// Table output shows only the digest.
    pub fn hashing(&self, context: &Context) -> Hashing {
        if self.no_blake3 || context.printer.format == Format::Table {
            Hashing::DigestOnly
        } else {
            Hashing::WithBlake3
        }
    }

    /// Warns if the plain BLAKE3 makes the transfer of a file with these sizes slow.
    pub fn warn_of_holes(&self, context: &Context, file_bytes: u64, allocated_bytes: u64) {
        let hole_bytes = file_bytes.saturating_sub(allocated_bytes);
        if self.hashing(context) == Hashing::WithBlake3 && hole_bytes >= SLOW_HOLE_BYTES {
            let message = format!("the BLAKE3 for JSON output also hashes {} of holes", bytes_text(hole_bytes));
            context.printer.warn(&message, "to save that time, pass --no-blake3; the digest still verifies the data");
        }
    }
}
