//! Feature levels select the behaviour of `apply`. The state holds the cluster's level, and each build supports the
//! levels from [`FEATURE_LEVEL_MIN`] to `FEATURE_LEVEL_MAX`. The leader checks a command's level before it appends the
//! entry, `apply` checks it again, and the envelope records it so that an older build stops with a clear error.

use crate::command::Command;
use crate::encoding::envelope::VERSION_BASE;
use crate::state::State;
use crate::tables::members::FEATURE_LEVEL_MAX;
use crate::tables::restore::Reconcile;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Report;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The level of the first release. Lower levels belong to unsupported development builds.
pub const FEATURE_LEVEL_MIN: u32 = 7;

/// The level that protects guest data against changes made outside sdm: garbage lists its volumes, dirty images are
/// repaired, merges in place verify their target, volumes can be accepted and disks adopted, and the catalog follows
/// the sizes of leaves that guests write.
pub(crate) const GUEST_DATA_LEVEL: u32 = 8;

/// The level from which audits run on a schedule and record their results.
pub const AUDIT_LEVEL: u32 = 8;
/// The level from which the state records certificates and join tokens.
pub const CERTIFICATE_LEVEL: u32 = 8;

/// The level from which the state records mounts and storage probes.
pub const PROBE_LEVEL: u32 = 8;

/// The level from which volumes record a block digest.
pub const DIGEST_LEVEL: u32 = 8;

/// The level from which an import may start without knowing the length of its file.
pub const STREAM_IMPORT_LEVEL: u32 = 8;

/// The level from which an attempt resumes the copy of an earlier one.
pub const RESUME_LEVEL: u32 = 8;

/// The level from which jobs can be paused and limited, and attempts queue at a full worker.
pub const JOB_CONTROL_LEVEL: u32 = 8;

/// The level from which domains can use SANLock.
pub const SANLOCK_LEVEL: u32 = 8;

/// The level from which a new domain can be given an owner and a mode, and probes record them.
pub const OWNERSHIP_LEVEL: u32 = 8;

/// The level from which disks have labels.
pub const LABEL_LEVEL: u32 = 8;

/// The level from which cluster settings can be changed.
pub const SETTINGS_LEVEL: u32 = 8;

/// The level from which followers replace a silent leader before its lease ends.
pub const SILENCE_LEVEL: u32 = 8;

/// The level from which an export can choose its format, and records it.
pub const EXPORT_FORMAT_LEVEL: u32 = 8;

/// The level from which an attach adopts the disks that oVirt created.
pub const OVIRT_LEVEL: u32 = 8;

/// The level from which the state knows running VMs.
pub const VM_LEVEL: u32 = 8;

/// The level from which events, disks and snapshots record their wall-clock time.
pub(crate) const WALL_CLOCK_LEVEL: u32 = 8;

fn concerns_sanlock(spec: &Spec) -> bool {
    match spec {
        Spec::Domain(DomainChange::EnableSanlock { .. } | DomainChange::DisableSanlock { .. }) => true,
        Spec::Domain(DomainChange::Attach(attach)) => attach.contents.sanlock.is_some(),
        _ => false,
    }
}

impl Command {
    /// The lowest feature level that accepts this command.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Reconcile(Reconcile::AdoptDisk(_)) | Self::RecordMeasurements { .. } => GUEST_DATA_LEVEL,
            Self::Begin(begin) if matches!(begin.spec, Spec::AcceptVolume { .. }) => GUEST_DATA_LEVEL,
            Self::Begin(begin) if matches!(begin.spec, Spec::ImportDisk { file_size: 0, .. }) => STREAM_IMPORT_LEVEL,
            Self::Begin(begin) if begin.limit.is_some() || matches!(begin.spec, Spec::Throttle(_)) => JOB_CONTROL_LEVEL,
            Self::Begin(begin) if !begin.labels.is_empty() || matches!(begin.spec, Spec::LabelDisk { .. }) => {
                LABEL_LEVEL
            }
            Self::ReportLockspaces { .. } => SANLOCK_LEVEL,
            Self::Begin(begin) if concerns_sanlock(&begin.spec) => SANLOCK_LEVEL,
            Self::Begin(begin) if matches!(&begin.spec, Spec::CreateDomain { ownership, .. } if !ownership.is_default()) => {
                OWNERSHIP_LEVEL
            }
            Self::Begin(begin) if begin.spec.adoption().is_some() => OVIRT_LEVEL,
            Self::ReportAttempt { report: Report::Images(_), .. } => OVIRT_LEVEL,
            Self::Begin(begin) if matches!(begin.spec, Spec::SnapshotVm { .. }) => VM_LEVEL,
            Self::ReportAttempt { report: Report::Live(_), .. } => VM_LEVEL,
            Self::RecordAudit { .. } => AUDIT_LEVEL,
            Self::RecordProbe { .. } => PROBE_LEVEL,
            Self::Begin(begin) if matches!(begin.spec, Spec::ChangeSetting { .. }) => SETTINGS_LEVEL,
            Self::Certificates(_) => CERTIFICATE_LEVEL,
            Self::ReportOldWorker { .. } => JOB_CONTROL_LEVEL,
            Self::Begin(begin) if matches!(begin.spec, Spec::ExportChain { format: Some(_), .. }) => {
                EXPORT_FORMAT_LEVEL
            }
            Self::RecordDigests { .. } => DIGEST_LEVEL,
            Self::ReportVmHost { .. } | Self::Run { .. } => VM_LEVEL,
            Self::Begin(begin) if matches!(begin.spec, Spec::Vm(_)) => VM_LEVEL,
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
