//! Feature levels select the behaviour of `apply`. The state holds the cluster's level, and each build supports the
//! levels from [`FEATURE_LEVEL_MIN`] to `FEATURE_LEVEL_MAX`. The leader checks a command's level before it appends the
//! entry, `apply` checks it again, and the envelope records it so that an older build stops with a clear error.

use crate::command::Command;
use crate::encoding::envelope::VERSION_BASE;
use crate::state::State;
use crate::tables::members::FEATURE_LEVEL_MAX;
use crate::tables::restore::Reconcile;
use crate::tables::runs::RunRequest;
use crate::tables::work::Report;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The level of release 0.1. Lower levels belong to unsupported development builds.
pub const FEATURE_LEVEL_MIN: u32 = 7;

/// The level of release 0.2. It is frozen. docs/upgrades.md lists what each level adds.
pub const LEVEL_8: u32 = 8;

/// The level of release 0.3.
pub const LEVEL_9: u32 = 9;

impl Command {
    /// The lowest feature level that accepts this command.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Run { request: RunRequest::ReportGuest { .. }, .. } => LEVEL_9,

            Self::Run { request: RunRequest::ReportChain(_), .. } => LEVEL_9,
            Self::Certificates(change) if change.has_issuer() => LEVEL_9,
            Self::Begin(begin) if begin.limit.is_some() || !begin.labels.is_empty() => {
                begin.spec.describe().level.max(LEVEL_8)
            }
            Self::Begin(begin) => begin.spec.describe().level,
            Self::ReportUnreachable { .. } => LEVEL_9,
            Self::Reconcile(Reconcile::AdoptDisk(_))
            | Self::ReportAttempt { report: Report::Images(_) | Report::Live(_), .. }
            | Self::RecordMeasurements { .. }
            | Self::RecordAudit { .. }
            | Self::RecordProbe { .. }
            | Self::RecordDigests { .. }
            | Self::ReportLockspaces { .. }
            | Self::ReportOldWorker { .. }
            | Self::ReportVmHost { .. }
            | Self::Certificates(_)
            | Self::Run { .. } => LEVEL_8,
            _ => FEATURE_LEVEL_MIN,
        }
    }

    /// The envelope version of this command: the level that a reader must support. An entry that sets the cluster's
    /// level needs that level, because it governs all later entries.
    #[must_use]
    pub fn reader_level(&self) -> u32 {
        match self {
            Self::Found(found) => found.member.feature_level_max.min(FEATURE_LEVEL_MAX),
            Self::RaiseFeatureLevel { level } => (*level).min(FEATURE_LEVEL_MAX),
            _ if self.feature_level() > FEATURE_LEVEL_MIN => self.feature_level(),
            _ => VERSION_BASE,
        }
    }
}

impl State {
    /// Refuses a command that needs a higher feature level, and lists the members that lack it. The level never
    /// decreases, so a command that passes here passes in every later state.
    pub fn check_feature_level(&self, command: &Command) -> Result<(), Refusal> {
        let needed = command.feature_level();
        let level = self.meta.feature_level.max(FEATURE_LEVEL_MIN);
        if needed <= level {
            return Ok(());
        }
        let what = command.kind();
        let message = format!("{what} needs feature level {needed}, but the cluster is at {level}");
        Err(self.add_level_blockers(needed, Refusal::new(Class::Precondition, Reason::FeatureLevel, message)))
    }

    /// Adds each member that does not support `level` as a blocker, and a matching hint.
    pub(crate) fn add_level_blockers(&self, level: u32, mut refusal: Refusal) -> Refusal {
        for member in self.members.values().filter(|member| member.feature_level_max < level) {
            let supports = format!("runs {}, supports level {}", member.version, member.feature_level_max);
            refusal = refusal.blocker("member", member.name.as_str(), supports);
        }
        let hint = if refusal.blockers.is_empty() {
            "every member supports this level; retry after the leader raises the level, within a minute"
        } else {
            "upgrade the listed members first"
        };
        refusal.hint(hint)
    }
}
