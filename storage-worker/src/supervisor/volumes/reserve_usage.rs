//! Records what a host has done with its reserve in one domain, until the cluster's assignments show it.
//!
//! It is stored in a note before any record is written. An extent whose record may still land thus goes to no other
//! volume, also after a restart of the worker.

use sdm_proto::block::ExtentSet;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::guests::Extension;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::REPORT_ITEMS_MAX;
use sdm_proto::guests::ReserveReport;
use sdm_proto::ids::DomainId;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ReserveUsage {
    #[serde(rename = "told")]
    pub assigned: HostVolumes,
    extensions: Vec<Extension>,
    returned: ExtentSet,
    /// What the devices have, by allocation.
    pub loaded: BTreeMap<Token, HostVolume>,
}

impl ReserveUsage {
    pub fn new(assigned: HostVolumes) -> Self {
        Self { assigned, extensions: Vec::new(), returned: ExtentSet::default(), loaded: BTreeMap::new() }
    }

    pub fn follow(&mut self, assigned: HostVolumes) {
        if assigned.revision != self.assigned.revision {
            self.returned = ExtentSet::default();
        }
        let is_applied = |extension: &Extension| {
            let volume = assigned.volumes.iter().find(|volume| volume.allocation.id == extension.allocation);
            volume.is_some_and(|volume| volume.allocation.extent_count() > extension.position)
        };
        self.extensions.retain(|extension| assigned.growths.contains(&extension.grant) && !is_applied(extension));
        self.assigned = assigned;
    }

    /// The volume with the extensions that the cluster does not know yet.
    pub fn extended(&self, volume: &HostVolume) -> HostVolume {
        let mut volume = volume.clone();
        let id = volume.allocation.id;
        for extension in &self.extensions {
            if extension.allocation == id {
                volume.allocation.append(extension.run);
            }
        }
        volume
    }

    /// What must be loaded of a volume. If only its extents have changed, the device of its lease is left alone.
    pub fn changed_part(&self, volume: &HostVolume) -> HostVolume {
        let is_same = |old: &HostVolume| HostVolume { allocation: old.allocation.clone(), ..volume.clone() } == *old;
        let has_only_grown = self.loaded.get(&volume.allocation.id).is_some_and(is_same);
        HostVolume { has_lease: volume.has_lease && !has_only_grown, ..volume.clone() }
    }

    /// Extends each thin volume to its minimum or to what `wanted` has for its grant, as far as the reserve lasts, and
    /// gives up the surplus.
    pub fn spend(&mut self, wanted: &BTreeMap<Token, u32>) {
        let mut unused = self.assigned.reserve.clone();
        for extension in &self.extensions {
            unused.remove(extension.run);
        }
        for run in self.returned.runs() {
            unused.remove(*run);
        }
        let closed: Vec<_> = unused.runs().iter().flat_map(|run| self.assigned.closed.within(*run)).collect();
        for run in closed {
            unused.remove(run);
            if self.returned.runs().len() < REPORT_ITEMS_MAX {
                self.returned.insert(run);
            }
        }
        // The first pass keeps one volume from taking what the others need to continue.
        for limit in [self.assigned.headroom, u32::MAX] {
            for volume in &self.assigned.volumes {
                let MapMode::Thin { grant, min_extents } = volume.mode else { continue };
                let mut allocation = self.extended(volume).allocation;
                let needed = min_extents.max(wanted.get(&grant).copied().unwrap_or(0));
                let goal = needed.min(allocation.extent_count().saturating_add(limit));
                while allocation.runs.len() < RANGES_MAX {
                    let position = allocation.extent_count();
                    let last_end = allocation.runs.last().map(|run| run.end());
                    let Some(run) = unused.take(goal.saturating_sub(position), last_end) else { break };
                    self.extensions.push(Extension { grant, allocation: allocation.id, position, run });
                    allocation.append(run);
                }
            }
        }
        while self.returned.runs().len() < REPORT_ITEMS_MAX
            && let Some(run) = unused.take(self.assigned.surplus.saturating_sub(self.returned.count()), None)
        {
            self.returned.insert(run);
        }
    }

    /// Whether the device of a thin volume is still smaller than the cluster has planned.
    pub fn is_below_minimum(&self, volume: &HostVolume) -> bool {
        let MapMode::Thin { min_extents, .. } = volume.mode else { return false };
        self.loaded.get(&volume.allocation.id).is_none_or(|loaded| loaded.allocation.extent_count() < min_extents)
    }

    /// It has only extensions whose records are durable, because the target of a migration maps what the cluster knows.
    pub fn report(&self) -> Option<ReserveReport> {
        let is_loaded = |extension: &&Extension| {
            let volume =
                self.loaded.get(&extension.allocation).filter(|volume| matches!(volume.mode, MapMode::Thin { .. }));
            volume.is_some_and(|volume| volume.allocation.extent_count() > extension.position)
        };
        let extensions: Vec<_> = self.extensions.iter().filter(is_loaded).take(REPORT_ITEMS_MAX).copied().collect();
        if extensions.is_empty() && self.returned.count() == 0 {
            return None;
        }
        Some(ReserveReport {
            domain: DomainId::from_uuid(self.assigned.domain.domain),
            extensions,
            returned: self.returned.clone(),
            revision: self.assigned.revision,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::block::Allocation;
    use sdm_proto::block::ExtentRange;
    use sdm_proto::location::Location;
    use sdm_proto::location::PoolIdentity;
    use uuid::Uuid;

    fn token(index: u64) -> Token {
        Token { index, ..Token::default() }
    }

    /// Two thin volumes of one extent each, and the reserve 10..20.
    fn assigned() -> HostVolumes {
        let volume = |index: u32| HostVolume {
            allocation: Allocation {
                id: token(index.into()),
                volume: Uuid::nil(),
                slot: index,
                runs: vec![ExtentRange::one(index)],
            },
            disks: Vec::new(),
            virtual_bytes: 0,
            mode: MapMode::Thin { grant: token(100 + u64::from(index)), min_extents: 0 },
            has_lease: false,
            vm: None,
            is_migrating: false,
        };
        let mut reserve = ExtentSet::default();
        reserve.insert(ExtentRange { first: 10, count: 10 });
        let domain = PoolIdentity::default().root(Uuid::nil(), Location::Block { device: String::new() });
        HostVolumes {
            domain,
            extent_bytes: 1 << 20,
            headroom: 2,
            volumes: vec![volume(1), volume(2)],
            growths: vec![token(101), token(102)],
            reserve,
            revision: token(1),
            surplus: 0,
            closed: Default::default(),
        }
    }

    fn extents(usage: &ReserveUsage, index: usize) -> Vec<u32> {
        usage.extended(&usage.assigned.volumes[index]).allocation.extents().collect()
    }

    #[test]
    fn a_fast_volume_leaves_the_headroom_to_another() {
        let mut usage = ReserveUsage::new(assigned());
        usage.spend(&[(token(101), 100), (token(102), 100)].into());
        assert_eq!((extents(&usage, 0).len(), extents(&usage, 1)), (9, vec![2, 12, 13]));
    }

    #[test]
    fn closed_extents_are_returned_unless_a_volume_has_them() {
        let mut usage = ReserveUsage::new(assigned());
        usage.spend(&[(token(101), 2)].into());
        usage.follow(HostVolumes { closed: ExtentSet::from_iter([ExtentRange { first: 0, count: 15 }]), ..assigned() });
        usage.spend(&[(token(101), 3)].into());
        assert_eq!(extents(&usage, 0), [1, 10, 15]);
        assert_eq!(usage.returned.runs(), [ExtentRange { first: 11, count: 4 }]);
    }

    #[test]
    fn a_volume_has_its_minimum_only_once_the_extension_is_loaded() {
        let mut assigned = assigned();
        assigned.volumes[0].mode = MapMode::Thin { grant: token(101), min_extents: 4 };
        let volume = assigned.volumes[0].clone();
        let mut usage = ReserveUsage::new(assigned);
        usage.loaded.insert(token(1), volume.clone());
        usage.spend(&BTreeMap::new());
        assert!(usage.is_below_minimum(&volume));
        usage.loaded.insert(token(1), usage.extended(&volume));
        assert!(!usage.is_below_minimum(&volume));
    }

    #[test]
    fn an_extension_does_not_load_the_lease_again() {
        let mut usage = ReserveUsage::new(assigned());
        let volume = HostVolume { has_lease: true, ..usage.assigned.volumes[0].clone() };
        usage.spend(&[(token(101), 3)].into());
        let grown = usage.extended(&volume);
        assert_eq!(usage.changed_part(&grown), grown, "it has no devices yet");
        usage.loaded.insert(token(1), HostVolume { has_lease: false, ..volume.clone() });
        assert_eq!(usage.changed_part(&grown), grown, "its lease has no device yet");
        usage.loaded.insert(token(1), volume);
        assert_eq!(usage.changed_part(&grown), HostVolume { has_lease: false, ..grown });
    }

    #[test]
    fn an_extent_goes_to_no_other_volume_until_its_seal() {
        let mut usage = ReserveUsage::new(assigned());
        usage.spend(&[(token(101), 3)].into());
        assert_eq!(usage.report(), None, "its records are not durable yet");
        let mut closed = assigned();
        closed.volumes.remove(0);
        usage.follow(closed.clone());
        usage.spend(&[(token(102), 2)].into());
        assert_eq!(extents(&usage, 0), [2, 12]);
        usage.follow(HostVolumes { growths: vec![token(102)], ..closed });
        usage.spend(&[(token(102), 100)].into());
        assert!(extents(&usage, 0).ends_with(&[19, 10, 11]));
    }

    #[test]
    fn returned_extents_stay_unused_until_the_reserve_changes() {
        let mut usage = ReserveUsage::new(HostVolumes { surplus: 9, ..assigned() });
        usage.spend(&BTreeMap::new());
        assert_eq!(usage.report().map(|report| report.returned.count()), Some(9));
        usage.spend(&[(token(101), 3)].into());
        assert_eq!(extents(&usage, 0), [1, 19]);
        usage.follow(HostVolumes { revision: token(2), ..assigned() });
        usage.spend(&[(token(101), 3)].into());
        assert_eq!(extents(&usage, 0), [1, 19, 10]);
    }
}
