//! The option that selects the checksums of an import or export.

use crate::context::Context;
use crate::output::Format;
use clap::Args;
use sdm_client::transfer::Hashing;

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
}
