//! Derives the stable paths and the runs that a host's worker is told of.

use super::is_predecessor;
use super::lost_sides;
use super::restore::is_from_backup;
use super::restore::is_link_unknown;
use super::restore::is_unreconciled;
use super::runs_at;
use crate::live::linked_placements;
use crate::live::volume_placements;
use crate::state::State;
use crate::tables::runs::Halt;
use crate::tables::runs::RunDisk;
use crate::tables::runs::Uuid;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// A disk's stable path in one domain, and the placement to which it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub domain: DomainId,
    /// The parent of the domain's directory.
    pub path: String,
    pub disk: DiskId,
    pub placement: PlacementId,
    /// If it is not empty, the path leads to these volumes instead.
    pub volume_placements: BTreeMap<VolumeId, PlacementId>,
}

/// A run, as one of its hosts sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct HostRun {
    /// The token of the host's side.
    pub token: Token,
    pub vm: Uuid,
    pub name: String,
    /// With the catalog's whole chains.
    pub disks: Vec<RunDisk>,
    /// Those of them that have a foreign chain.
    pub foreign_chains: BTreeSet<DiskId>,
    pub devices: BTreeMap<DiskId, String>,
    /// The disks that libvirt must show, each with its attachment.
    pub expected_disks: BTreeMap<DiskId, Token>,
    pub migrating: bool,
    pub leases_confirmed: bool,
    /// The side comes from a backup, and the catalog is ready to be compared with the VM.
    pub needs_registration: bool,
    /// Whether the cluster's level allows reports of `halt`.
    pub records_halts: bool,
    /// Whether it also allows reports of the QEMU process, and of a guest that needs a restart.
    pub is_level_11: bool,
    /// Whether it also allows reports of the firmware.
    pub records_loader: bool,
    pub halt: Option<Halt>,
    pub is_defined: bool,
}

/// Whether the host's VMs may depend on links that [`links`] omits.
#[must_use]
pub fn keeps_links(state: &State, worker: WorkerId) -> bool {
    state.is_suspended()
        || state.attachments_at(worker).any(|attachment| is_link_unknown(state, attachment))
        || lost_sides(state).any(|(_, side)| is_predecessor(state, side, worker))
}

/// The links of the disks that are attached to the host, with or without a run.
#[must_use]
pub fn links(state: &State, worker: WorkerId) -> Vec<Link> {
    let known = state.attachments_at(worker).filter(|attachment| !is_link_unknown(state, attachment));
    let disks: BTreeSet<DiskId> = known.map(|attachment| attachment.disk).collect();
    let mut links = Vec::new();
    for disk in disks.iter().filter_map(|id| state.disks.get(id)) {
        for (domain, placement) in linked_placements(state, disk) {
            let Some(row) = state.domains.get(&domain) else { continue };
            let Location::File { path, .. } = &row.location else { continue };
            let volume_placements = volume_placements(state, disk);
            links.push(Link { domain, path: path.clone(), disk: disk.id, placement, volume_placements });
        }
    }
    links
}

#[must_use]
pub fn host_runs(state: &State, worker: WorkerId) -> Vec<HostRun> {
    let runs = runs_at(state, worker).map(|(run, side)| {
        let disks = run.disks.iter().filter_map(|(disk, access)| {
            Some(RunDisk {
                domain: state.domain_of(state.disks.get(disk)?)?.id,
                disk: *disk,
                chain: state.chain(*disk).map(|volume| (volume.id, volume.format)).collect(),
                access: *access,
                leased: side.leased.contains(disk),
            })
        });
        HostRun {
            token: side.token,
            vm: run.id,
            name: run.name.clone(),
            disks: disks.collect(),
            foreign_chains: run.writable_disks().filter(|disk| state.index.foreign_chains.contains(disk)).collect(),
            devices: run.devices.clone(),
            expected_disks: super::missing_disks::expected(state, run),
            migrating: run.is_migrating(),
            leases_confirmed: side.leases_confirmed,
            records_halts: state.meta.feature_level >= LEVEL_9,
            is_level_11: state.meta.feature_level >= LEVEL_11,
            records_loader: state.meta.feature_level >= LEVEL_12,
            halt: side.halt,
            is_defined: state.definitions.contains(&run.id),
            needs_registration: is_from_backup(state, side.token)
                && !run.disks.keys().any(|disk| is_unreconciled(state, *disk)),
        }
    });
    runs.collect()
}
