//! The policy that backs up all VMs, and the requests about it (docs/adr/0049).

use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;

use crate::tables::replicas::Policy;
use crate::tables::replicas::PolicyChange;

/// The feature level from which backups follow the life of their VMs.
pub const BACKUPS_LEVEL: u32 = LEVEL_12;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Backups {
    pub policy: Option<BackupPolicy>,
    /// The next policy starts from these settings, so that a pause does not shorten the retention.
    pub ended_policy: Option<BackupPolicy>,
    /// The VMs that have opted out.
    pub excluded_vms: BTreeSet<Uuid>,
}

impl Backups {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last_policy().is_none() && self.excluded_vms.is_empty()
    }

    #[must_use]
    pub fn last_policy(&self) -> Option<&BackupPolicy> {
        self.policy.as_ref().or(self.ended_policy.as_ref())
    }
}

/// Gives a replica to each defined VM that has none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackupPolicy {
    pub domain: DomainId,
    pub settings: Policy,
}

impl BackupPolicy {
    /// The settings of a replica that follows this policy. What concerns only that replica stays.
    #[must_use]
    pub fn applied_to(&self, own: &Policy) -> Policy {
        Policy {
            excluded: own.excluded.clone(),
            held: own.held.clone(),
            mirror_every_s: own.mirror_every_s,
            ..self.settings.clone()
        }
    }
}

/// It commits in its first entry. `local_s` is the time in the policy's time zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BackupChange {
    /// Also changes the replicas that follow the policy.
    SetPolicy { domain: DomainId, settings: Box<PolicyChange>, local_s: u64 },
    /// Also ends the schedules of the replicas that follow it.
    EndPolicy,
    /// Creates the VM's replica, if the policy still asks for one.
    Cover { vm: Uuid, local_s: u64 },
    /// Ends the VM's schedules, and keeps the policy from creating a replica.
    Exclude(Uuid),
    /// Makes the VM follow the policy again.
    Include { vm: Uuid, local_s: u64 },
    /// A mirror has all points of the replica up to this one.
    RecordMirror { replica: Name, point: Name },
}

impl BackupChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::SetPolicy { .. } | Self::EndPolicy | Self::Exclude(_) | Self::Include { .. } => "backup-policy",
            Self::Cover { .. } => "replica-create",
            Self::RecordMirror { .. } => "replica-mirror",
        }
    }
}
