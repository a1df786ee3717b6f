//! The options of a member's history archive.

use crate::values::parse_long_duration;
use crate::values::parse_size;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::archive::ArchiveSettings;

/// A smaller archive would not hold one write of a busy cluster.
const BYTES_MIN: u64 = 4 << 20;

#[derive(clap::Args, Clone, Debug)]
pub struct ArchiveOptions {
    /// Keep finished transactions and events for this long, such as 90d or 2y
    #[arg(long, value_name = "DURATION", default_value = "1y")]
    history_retention: String,
    /// Delete the oldest history when the archive exceeds this size
    #[arg(long, value_name = "SIZE", default_value = "4GiB")]
    history_max_size: String,
    /// Keep no history archive; this member then answers only with the recent history in the replicated state
    #[arg(long)]
    no_history: bool,
}

impl ArchiveOptions {
    pub fn resolve(&self) -> Result<Option<ArchiveSettings>, Refusal> {
        let retention_ms = parse_long_duration("--history-retention", &self.history_retention)?;
        let bytes_max = parse_size("--history-max-size", &self.history_max_size)?;
        if bytes_max < BYTES_MIN {
            let message = format!("--history-max-size: {:?} is below the minimum of 4MiB", self.history_max_size);
            return Err(Refusal::new(Class::Invalid, Reason::BadSize, message)
                .hint("use a size with a unit, such as 4GiB, or switch the archive off with --no-history"));
        }
        // This path still names the running build after an upgrade has replaced its file.
        let program = "/proc/self/exe".into();
        Ok((!self.no_history).then_some(ArchiveSettings { program, retention_ms, bytes_max }))
    }
}
