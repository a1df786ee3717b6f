//! The metrics of this member's history archive. A member without one has none.

use crate::consensus::core::Core;
use crate::history::status;
use sdm_server::metrics::Scrape;

pub(super) fn collect(scrape: &mut Scrape, core: &Core) {
    let Some(status) = status::of(core) else { return };
    scrape.gauge("sdm_archive_size_bytes", "The size of the history archive", status.bytes);
    let help = "Log entries whose records the history archive has yet to write or fetch";
    scrape.gauge("sdm_archive_behind_entries", help, status.entries_behind);
    scrape.counter(
        "sdm_archive_errors_total",
        "Failed reads, writes and verifications of the history archive",
        status.errors,
    );
}
