//! The settings of a replica, and their changes.

use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::values::Rate;
use sdm_proto::values::retention::DAY_S;
use sdm_proto::values::retention::Keep;
use sdm_proto::values::retention::WEEK_OFFSET_S;
use serde::Deserialize;
use serde::Serialize;

/// What a replica leaves out on purpose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exclusion {
    Disk(DiskId),
    /// A disk of the VM that is not in the catalog.
    Device(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// 0 without a schedule.
    pub every_s: u64,
    /// The time of day from which the intervals count.
    pub at_s: u32,
    /// Only members interpret it. They put local times into their requests.
    pub time_zone: String,
    pub keep: Keep,
    pub limit: Option<Rate>,
    pub anchor: bool,
    /// See the methods of these names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_replaced_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<Exclusion>,
    /// The points that do not expire.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror_every_s: Option<u64>,
}

/// The settings that a request names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyChange {
    pub every_s: Option<u64>,
    pub at_s: Option<u32>,
    pub time_zone: Option<String>,
    pub keep: Option<Keep>,
    /// 0 removes the limit.
    pub limit: Option<u64>,
    pub anchor: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_replaced_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<Exclusion>,
    /// Ends exclusions, and adds disks to a replica that has no VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub include: Vec<Exclusion>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hold: Vec<Name>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unhold: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// Damaged points to destroy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drop: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror_every_s: Option<u64>,
}

/// What a replica copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    Vm(Uuid),
    /// The disks that it has.
    Disks,
}

impl Subject {
    #[must_use]
    pub fn vm(self) -> Option<Uuid> {
        match self {
            Self::Vm(vm) => Some(vm),
            Self::Disks => None,
        }
    }
}

impl PolicyChange {
    #[must_use]
    pub fn changes_disks(&self) -> bool {
        !self.exclude.is_empty() || !self.include.is_empty() || self.subject.is_some()
    }

    #[must_use]
    pub fn changes_schedule(&self) -> bool {
        self.every_s.is_some() || self.at_s.is_some() || self.time_zone.is_some()
    }

    /// Whether it changes a setting that the policy for all VMs has too.
    #[must_use]
    pub fn changes_shared_settings(&self) -> bool {
        let changes_copies = self.limit.is_some() || self.anchor.is_some();
        let changes_upkeep = self.keep.is_some() || self.verify_every_s.is_some() || self.keep_replaced_s.is_some();
        self.changes_schedule() || changes_copies || changes_upkeep
    }

    pub(super) fn needs_level_11(&self) -> bool {
        self.subject.is_some() || !self.drop.is_empty()
    }

    pub(super) fn needs_level_10(&self) -> bool {
        let changes_holds = !self.hold.is_empty() || !self.unhold.is_empty();
        self.verify_every_s.is_some() || self.keep_replaced_s.is_some() || self.changes_disks() || changes_holds
    }
}

fn edited<T: Clone + PartialEq>(list: &[T], added: &[T], removed: &[T]) -> Vec<T> {
    let mut result = Vec::new();
    for item in list.iter().chain(added) {
        if !removed.contains(item) && !result.contains(item) {
            result.push(item.clone());
        }
    }
    result
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            every_s: 0,
            at_s: 0,
            time_zone: "UTC".to_owned(),
            keep: Keep::DEFAULT,
            limit: None,
            anchor: true,
            verify_every_s: None,
            keep_replaced_s: None,
            excluded: Vec::new(),
            held: Vec::new(),
            mirror_every_s: None,
        }
    }
}

impl Policy {
    #[must_use]
    pub fn with(&self, change: &PolicyChange) -> Self {
        Self {
            every_s: change.every_s.unwrap_or(self.every_s),
            at_s: change.at_s.unwrap_or(self.at_s),
            time_zone: change.time_zone.as_ref().unwrap_or(&self.time_zone).clone(),
            keep: change.keep.unwrap_or(self.keep),
            limit: change.limit.map_or(self.limit, Rate::from_wire),
            anchor: change.anchor.unwrap_or(self.anchor),
            verify_every_s: change.verify_every_s.or(self.verify_every_s),
            keep_replaced_s: change.keep_replaced_s.or(self.keep_replaced_s),
            excluded: edited(&self.excluded, &change.exclude, &change.include),
            held: edited(&self.held, &change.hold, &change.unhold),
            mirror_every_s: change.mirror_every_s.or(self.mirror_every_s),
        }
    }

    /// The time after which a sync verifies a file again. 0 means never.
    #[must_use]
    pub fn verify_every_s(&self) -> u64 {
        self.verify_every_s.unwrap_or(7 * DAY_S)
    }

    /// How long a file stays after a merge has replaced it, so that a mirror that has begun can finish.
    #[must_use]
    pub fn keep_replaced_s(&self) -> u64 {
        self.keep_replaced_s.unwrap_or(DAY_S)
    }

    /// How often a mirror is expected, once there has been one. 0 means never.
    #[must_use]
    pub fn mirror_every_s(&self) -> u64 {
        self.mirror_every_s.unwrap_or(self.every_s.max(DAY_S))
    }

    #[must_use]
    pub fn excludes(&self, disk: DiskId) -> bool {
        self.excluded.contains(&Exclusion::Disk(disk))
    }

    /// The first scheduled time after `local_s`.
    #[must_use]
    pub fn next_after(&self, local_s: u64) -> Option<u64> {
        let since = local_s.saturating_add(WEEK_OFFSET_S).saturating_sub(self.at_s.into());
        Some(local_s.saturating_add(self.every_s - since.checked_rem(self.every_s)?))
    }
}
