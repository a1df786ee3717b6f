//! Reads the placements from a section of the catalog that a detach stores in a domain.

use std::collections::BTreeMap;

use sdm_proto::token::Token;
use serde::Deserialize;
use uuid::Uuid;

use sdm_host_io::order::VolumeReport;
use sdm_proto::location::DomainRoot;

use crate::domain::PlacementMark;

/// From this version on, a detach removes the marks from the image directories. The first release refuses such a
/// catalog, because it could not restore them.
const HANDBACK_VERSION: u32 = 2;

#[derive(Deserialize)]
pub(crate) struct StoredCatalog {
    version: u32,
    cluster: Uuid,
    contents: Contents,
}

#[derive(Deserialize)]
struct Contents {
    disks: Vec<Disk>,
    placements: Vec<Placement>,
}

#[derive(Deserialize)]
struct Disk {
    id: Uuid,
    placement: Uuid,
    volumes: Vec<Uuid>,
}

#[derive(Deserialize)]
struct Placement {
    id: Uuid,
    token: Token,
    txn: String,
    #[serde(default)]
    cluster: Option<Uuid>,
}

impl StoredCatalog {
    /// `None` if the text is invalid. The member parses it too, and refuses it with the reason.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Whether the detach prepares the domain for oVirt. It does not while the cluster has members of the first release.
    pub fn hands_back(&self) -> bool {
        self.version >= HANDBACK_VERSION
    }

    /// Each volume of each disk, after its placement.
    pub fn volumes(&self) -> impl Iterator<Item = (Uuid, Uuid)> + '_ {
        self.contents.disks.iter().flat_map(|disk| disk.volumes.iter().map(|volume| (disk.placement, *volume)))
    }

    /// The mark of each placement, in the pool of `root`.
    pub fn marks(&self, root: &DomainRoot) -> Vec<PlacementMark> {
        let placements: BTreeMap<_, _> = self.contents.placements.iter().map(|row| (row.id, row)).collect();
        let mark = |disk: &Disk| {
            let placement = placements.get(&disk.placement)?;
            Some(PlacementMark {
                mirror_target: false,
                pool: root.pool,
                cluster: placement.cluster.unwrap_or(self.cluster),
                epoch: placement.token.epoch,
                domain: root.domain,
                placement: placement.id,
                token: placement.token.to_string(),
                transaction: placement.txn.clone(),
                disk: Some(disk.id),
                volumes: disk.volumes.iter().copied().map(unmeasured).collect(),
            })
        };
        self.contents.disks.iter().filter_map(mark).collect()
    }
}

/// Only a repetition of the attempt that built the placement reads the sizes, and none can follow an attach.
fn unmeasured(volume: Uuid) -> VolumeReport {
    VolumeReport {
        volume,
        file_bytes: 0,
        allocated_bytes: 0,
        virtual_bytes: 0,
        unrounded_bytes: None,
        hash: None,
        digest: None,
        qcow2: None,
    }
}
