//! Validates the options of a member's history archive.

use sdm_cli::commands::server::args::ArchiveOptions;
use sdm_cli::values::parse_long_duration;
use sdm_cli::values::parse_size;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::archive::ArchiveSettings;

/// A smaller archive would not hold one write of a busy cluster.
const BYTES_MIN: u64 = 4 << 20;

pub(super) fn resolve(options: &ArchiveOptions) -> Result<Option<ArchiveSettings>, Refusal> {
    let retention_ms = parse_long_duration("--history-retention", &options.history_retention)?;
    let bytes_max = parse_size("--history-max-size", &options.history_max_size)?;
    if bytes_max < BYTES_MIN {
        let message = format!("--history-max-size: {:?} is below the minimum of 4MiB", options.history_max_size);
        return Err(Refusal::new(Class::Invalid, Reason::BadSize, message)
            .hint("use a size with a unit, such as 4GiB, or switch the archive off with --no-history"));
    }
    // This path still names the running build after an upgrade has replaced its file.
    let program = "/proc/self/exe".into();
    Ok((!options.no_history).then_some(ArchiveSettings { program, retention_ms, bytes_max }))
}
