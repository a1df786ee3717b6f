//! Conclusions from API messages. The CLI and the status page both use them, so that they cannot disagree.

use crate::feature_level::LEVEL_10;
use crate::human::bytes_text;
use crate::human::plural;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::text::quoted;
use crate::text::shell_word;
use crate::wire::v1;
use std::fmt;

impl fmt::Display for v1::Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.epoch, self.index, self.ordinal)
    }
}

impl v1::AttachmentAccess {
    /// The name in tables and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Unspecified => "",
        }
    }
}

impl v1::volume_check::Status {
    /// The name in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Verified => "verified",
            Self::Damaged => "damaged",
            Self::NoChecksum => "no_checksum",
            Self::Skipped | Self::Unspecified => "skipped",
        }
    }
}

impl v1::Health {
    /// Whether its worst finding is a damaged or missing file.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.code == Reason::VolumeDamaged
    }
}

impl v1::Disk {
    /// Whether all its volumes are legal.
    #[must_use]
    pub fn is_legal(&self) -> bool {
        self.volumes.iter().all(|volume| volume.legal)
    }
}

impl v1::Domain {
    /// Unknown until a worker has reported a file system, or while the extent maps of a block domain are unread.
    #[must_use]
    pub fn known_free_bytes(&self) -> Option<u64> {
        (self.total_bytes > 0 && self.block.as_ref().is_none_or(|block| block.mapped)).then_some(self.free_bytes)
    }
}

impl v1::BlockStorage {
    /// Such as "12 of 1000 used".
    #[must_use]
    pub fn slots_text(&self) -> String {
        if self.mapped {
            format!("{} of {} used", self.volume_slots.saturating_sub(self.free_volume_slots), self.volume_slots)
        } else {
            format!("{} in total", self.volume_slots)
        }
    }
}

impl v1::BlockedSpace {
    /// Such as "256.0 MiB in 2 garbage items".
    #[must_use]
    pub fn amount_text(&self) -> String {
        format!("{} in {}", bytes_text(self.bytes), plural(self.items, "garbage item"))
    }
}

impl v1::Snapshot {
    /// The volume that holds the snapshot now. A member of the first release has only one id.
    #[must_use]
    pub fn volume(&self) -> &str {
        if self.volume_id.is_empty() { &self.id } else { &self.volume_id }
    }
}

impl v1::StorageLease {
    /// The lease as the `sanlock` command prints and accepts it.
    #[must_use]
    pub fn sanlock_name(&self) -> String {
        format!("{}:{}:{}:{}", self.lockspace, self.resource, self.path, self.offset)
    }
}

impl v1::Member {
    /// Whether it is the leader or a follower.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        matches!(self.role.as_str(), "leader" | "follower")
    }

    /// Its state, also if a member of a release before 0.5 has answered. Empty for an announced member.
    #[must_use]
    pub fn state_text(&self) -> &str {
        if !self.state.is_empty() || self.role == "announced" {
            &self.state
        } else if self.reachable {
            "ok"
        } else {
            "unreachable"
        }
    }
}

impl v1::GetStatusResponse {
    /// The check that says why `has_quorum` is false.
    #[must_use]
    pub fn quorum_check(&self) -> Option<&v1::HealthCheck> {
        self.checks.iter().find(|check| check.code == Reason::NoQuorum || check.code == Reason::ClusterSlow)
    }

    /// Whether the quorum is lost. A status that was only not confirmed in time does not prove that.
    #[must_use]
    pub fn has_lost_quorum(&self) -> bool {
        !self.has_quorum && self.quorum_check().is_none_or(|check| check.code == Reason::NoQuorum)
    }

    /// "ok", "warn" or "error".
    #[must_use]
    pub fn health(&self) -> &'static str {
        if self.has_lost_quorum() || self.checks.iter().any(|check| check.severity == "error") {
            "error"
        } else if self.checks.is_empty() {
            "ok"
        } else {
            "warn"
        }
    }

    /// The failed checks by severity, such as "1 error, 2 warnings".
    #[must_use]
    pub fn checks_text(&self) -> String {
        let errors = self.checks.iter().filter(|check| check.severity == "error").count() as u64;
        match (errors, self.checks.len() as u64 - errors) {
            (0, 0) => "all checks passed".to_owned(),
            (0, warnings) => plural(warnings, "warning"),
            (errors, 0) => plural(errors, "error"),
            (errors, warnings) => format!("{}, {}", plural(errors, "error"), plural(warnings, "warning")),
        }
    }

    /// How many more voters can fail, such as "tolerates 1 failure".
    #[must_use]
    pub fn tolerance_text(&self) -> String {
        if !self.has_quorum && !self.has_lost_quorum() {
            return "tolerance unknown".to_owned();
        }
        // A member of a release before 0.5 measures only which members it reaches.
        let tolerated = self.tolerated_failures.map(|failures| failures as usize);
        match tolerated.or_else(|| Votes::of(&self.members).spare()) {
            Some(spare) if self.has_quorum => format!("tolerates {}", plural(spare as u64, "failure")),
            _ => "no quorum".to_owned(),
        }
    }
}

impl v1::Job {
    /// The bytes done and in total. The worker and the cluster may count holes differently, so they are never mixed.
    #[must_use]
    pub fn amounts(&self) -> (u64, u64) {
        let live = self.progress.as_ref().filter(|progress| progress.done_bytes > 0);
        live.map_or((self.checkpoint_bytes, self.total_bytes), |live| (live.done_bytes, live.total_bytes))
    }
}

impl v1::Vm {
    /// # Errors
    /// SNAPSHOT_NOT_FOUND.
    pub fn snapshot_named(&self, name: &str) -> Result<&v1::VmSnapshot, Refusal> {
        self.snapshots.iter().find(|snapshot| snapshot.name == name.trim()).ok_or_else(|| {
            let message = format!("no disk of VM {} has a snapshot {}", quoted(&self.name), quoted(name));
            Refusal::new(Class::NotFound, Reason::SnapshotNotFound, message)
                .hint(format!("sdm vm snapshots {}", shell_word(&self.name)))
        })
    }
}

impl v1::VmSnapshot {
    /// What the snapshot lacks, and how the VM has changed since.
    #[must_use]
    pub fn notes(&self, feature_level: u32) -> Vec<String> {
        let name = &self.name;
        let mut notes = Vec::new();
        if self.separate {
            notes.push(format!("each disk's snapshot {name} was taken separately, so the disks may not be consistent"));
        }
        // A member of 0.3 leaves these fields empty, whatever the snapshot has.
        if feature_level < LEVEL_10 {
            notes
                .push(format!("until all members are upgraded, sdm cannot list everything that snapshot {name} lacks"));
        } else if !self.has_definition {
            notes
                .push(format!("snapshot {name} has no definition and no firmware state, so the current ones are used"));
        }
        notes.extend(self.differences.iter().map(|difference| format!("since snapshot {name}, {difference}")));
        notes
    }
}

/// Counts of all voters and of reachable voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Votes {
    voters: usize,
    reachable: usize,
}

impl Votes {
    #[must_use]
    pub fn of(members: &[v1::Member]) -> Self {
        let voters = members.iter().filter(|member| member.is_voter());
        Self { voters: voters.clone().count(), reachable: voters.filter(|member| member.reachable).count() }
    }

    /// How many more voters can fail before the quorum is lost; `None` if it is already lost.
    #[must_use]
    pub fn spare(self) -> Option<usize> {
        self.reachable.checked_sub(self.voters / 2 + 1)
    }
}

impl fmt::Display for Votes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} voters", self.reachable, self.voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feature_level::LEVEL_9;

    #[test]
    fn only_an_upgraded_cluster_shows_that_a_snapshot_has_no_definition() {
        let snapshot = v1::VmSnapshot::default();
        assert!(!snapshot.notes(LEVEL_9).concat().contains("no definition"));
        assert!(snapshot.notes(LEVEL_10).concat().contains("no definition"));
    }
}
