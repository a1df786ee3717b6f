//! Derives a worker's assignments from the state. Any member can do this, so a lost message never loses work. A worker
//! always receives its full set, and stops any attempt that is not in it.

use crate::apply::hashed_volume;
use crate::apply::repaired_volume;
use crate::job_control::Pace;
use crate::job_control::Paces;
use crate::job_control::job_of;
use crate::leases;
use crate::leases::NamedLease;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::domain_catalog::DomainCatalog;
use crate::tables::garbage::Place;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::Adoption;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::Uuid;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::token::Token;

/// One attempt that a worker must run.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    pub token: Token,
    pub txn: TxnId,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The worker must stop the attempt and report that.
    pub stop: bool,
    /// Where an earlier attempt stopped; empty if this attempt starts from the beginning.
    pub resume_point: Vec<u8>,
    /// It can change while the attempt runs.
    pub pace: Pace,
    /// The storage lease to hold while writing.
    pub lease: Option<NamedLease>,
    pub order: Order,
}

/// The location of a domain, for a worker.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    /// Also the name of the domain's directory.
    pub domain: DomainId,
    /// The parent of the domain's directory.
    pub path: String,
    /// Whether the path need not be a mount point.
    pub local: bool,
}

/// A placement that is to be built.
#[derive(Clone, Debug, PartialEq)]
pub struct NewPlacement {
    pub target: Target,
    /// The temporary directory name during the build.
    pub dot_name: String,
    /// Also the final directory name.
    pub placement: PlacementId,
    pub disk: DiskId,
    /// The disk's name.
    pub description: String,
    /// The user's description of the disk.
    pub disk_description: String,
    pub disk_type: DiskType,
    pub template: bool,
}

/// The storage operation of an assignment.
#[derive(Clone, Debug, PartialEq)]
pub enum Order {
    /// Make a domain.
    CreateDomain {
        target: Target,
        ownership: OwnershipRequest,
        name: String,
        /// The temporary directory name during the build.
        dot_name: String,
    },
    /// Make an empty disk.
    CreateDisk { new: NewPlacement, volumes: Vec<Volume> },
    /// Copy a placement.
    Copy { new: NewPlacement, volumes: Vec<Volume>, source_placement: PlacementId, source: CopySource },
    /// Receive a volume's data from a client.
    Receive {
        new: NewPlacement,
        /// The volume, with the file's length.
        volume: Volume,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
    /// Send a volume's data to a client.
    Send {
        source: Target,
        placement: PlacementId,
        volume: Volume,
        /// The chain to flatten into one image, root first. If empty, the volume's file is sent.
        chain: Vec<Volume>,
        /// Whether that image is qcow2 instead of raw.
        qcow2: bool,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
    /// Serve a placement to the worker that pulls it.
    ServeSource {
        source: Target,
        placement: PlacementId,
        volumes: Vec<Volume>,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
    /// Delete garbage.
    Delete {
        target: Target,
        /// The temporary name from the build; checked first.
        dot_name: String,
        /// The published name; checked second.
        placement: Option<PlacementId>,
        /// The token that the placement's mark must carry.
        made_by: Token,
        /// The directory is renamed to this before its files are unlinked.
        deletion_dot_name: String,
        /// The names refer to the domain's own directory.
        whole_domain: bool,
        /// The volumes that may be deleted; empty when the placement's mark has to list them.
        volumes: Vec<VolumeId>,
        /// Those of `volumes` that a disk in this domain still uses, so that a guest may have them open.
        live_volumes: Vec<VolumeId>,
    },
    /// Check and hash one volume. The worker compares the hash if `volume` has one.
    Hash {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        volume: Volume,
    },
    /// Build a placement with a separate source for each layer.
    Build {
        new: NewPlacement,
        /// The source placement; `None` if every layer is new.
        source: Option<BuildSource>,
        /// The target chain, root first.
        layers: Vec<Layer>,
        /// The volumes that other disks in this domain also use.
        shared: Vec<VolumeId>,
        /// A linked volume whose parent changes. Its header is rewritten first, in place.
        rebase: Option<VolumeId>,
        /// A dirty volume of the source whose refcounts are rebuilt first, in place.
        repair: Option<VolumeId>,
    },
    /// Merge the second-to-last volume into the last one, in place.
    Merge {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        disk: DiskId,
        /// The chain, root first, up to the volume that is written.
        volumes: Vec<Volume>,
        /// Write nothing; only flush what earlier attempts wrote.
        settle_only: bool,
    },
    /// Grow the leaf in place.
    Resize {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        /// The leaf as it is recorded now.
        volume: Volume,
        /// Virtual size in bytes; it can never shrink.
        new_size: u64,
    },
    /// Rewrite the `.meta` files of a published placement.
    Project {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        disk: DiskId,
        /// The disk's name.
        description: String,
        /// The user's description of the disk.
        disk_description: String,
        template: bool,
        /// The chain, root first.
        volumes: Vec<Volume>,
        /// The volumes that other disks in this domain also use.
        shared: Vec<VolumeId>,
    },
    /// Initialize a domain's lockspace and lease files.
    InitLeases { target: Target, io_timeout_s: u32, adoption: Option<Adoption> },
    /// Write a domain's name into its metadata.
    RenameDomain { target: Target, name: String },
    /// Detach a domain and store its catalog for a later attach.
    DetachDomain { target: Target, catalog: Box<DomainCatalog> },
    /// Write one piece of the catalog of a domain that is being detached.
    WriteCatalog { target: Target, catalog: Box<DomainCatalog> },
    /// Read a piece of the catalog of a domain that was taken over.
    ReadCatalog { target: Target, piece: u32 },
    /// Take over a domain that no cluster has.
    AttachDomain {
        target: Target,
        /// The domain's name in this cluster.
        name: String,
        /// The hex BLAKE3 of the catalog that the domain's mark must name.
        catalog: String,
        adoption: Option<Adoption>,
    },
    /// Read and mark the next page of the image directories that oVirt created.
    AdoptImages {
        target: Target,
        after: String,
        /// Ids to replace on the storage.
        replaced_ids: Vec<Uuid>,
    },
    /// Delete the directory of an empty domain.
    FormatDomain {
        target: Target,
        /// The directory is renamed to this before its files are unlinked.
        dot_name: String,
        /// An earlier attempt emptied the directory, so only the empty directory remains to be removed.
        emptied: bool,
    },
    /// Report that there was nothing to do.
    Noop,
}

/// The placement that another one is built from.
#[derive(Clone, Debug, PartialEq)]
pub struct BuildSource {
    pub placement: PlacementId,
    /// The source chain, root first.
    pub volumes: Vec<Volume>,
    /// The volumes of the chain that another disk made, such as a clone's template.
    pub foreign: Vec<VolumeId>,
    pub source: CopySource,
}

/// A volume of a placement that is to be built.
#[derive(Clone, Debug, PartialEq)]
pub struct Layer {
    /// The planned row. Unknown sizes are 0.
    pub volume: Volume,
    pub from: From,
}

/// Where a layer's bytes come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum From {
    /// A hard link of the same volume in the source placement.
    Link,
    /// A new, empty layer on top of the previous one.
    Fresh,
    /// The bytes of this volume's file in the source placement.
    Bytes(VolumeId),
    /// The merged guest data of these source volumes, base first, on top of the previous layer.
    Flatten(Vec<VolumeId>),
}

/// Where a copy reads from.
#[derive(Clone, Debug, PartialEq)]
pub enum CopySource {
    /// A domain that the worker reaches itself.
    Local(Target),
    /// Another worker.
    Pull {
        address: String,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
}

impl State {
    /// Up to `most` assignments of the worker, in token order.
    #[must_use]
    pub fn assignments(&self, worker: WorkerId, most: usize) -> Vec<Assignment> {
        let paces = Paces::new(self);
        let sent = self.attempts_of(worker).filter_map(|(_, owner)| self.assignment(worker, owner, &paces));
        sent.take(most.min(self.sent_to(worker))).collect()
    }

    /// The domains whose path the worker owns, which it must probe.
    #[must_use]
    pub fn domains_to_probe(&self, worker: WorkerId) -> Vec<Target> {
        let Some(worker) = self.workers.get(&worker) else { return Vec::new() };
        self.domains
            .values()
            .filter(|domain| worker.owns_path(&domain.path))
            .filter_map(|d| self.target(d.id))
            .collect()
    }

    pub(crate) fn target(&self, id: DomainId) -> Option<Target> {
        let domain = self.domains.get(&id)?;
        Some(Target { domain: id, path: domain.path.clone(), local: domain.local })
    }

    fn new_placement(&self, domain: DomainId, attempt: &Attempt, disk: DiskId, name: &str) -> Option<NewPlacement> {
        let (cluster, known) = (self.cluster_id(), self.disks.get(&disk));
        Some(NewPlacement {
            target: self.target(domain)?,
            dot_name: attempt.token.dot_name(cluster),
            placement: attempt.token.placement(cluster),
            disk,
            description: known.map_or(name, Disk::stored_name).to_owned(),
            disk_description: String::new(),
            disk_type: known.map(Disk::disk_type).unwrap_or_default(),
            template: false,
        })
    }

    fn assignment(&self, worker: WorkerId, owner: Owner, paces: &Paces<'_>) -> Option<Assignment> {
        let attempt = self.work_of(owner)?.sent_attempt()?;
        let (txn, order) = match owner {
            Owner::Step(txn) => (txn, self.step_order(txn, attempt)?),
            Owner::Job(job) => (self.jobs.get(&job)?.txn, self.job_order(worker, job, attempt)?),
            Owner::Deletion(garbage) => (self.garbage.get(&garbage)?.txn, self.deletion_order(garbage)?),
            Owner::Describe(domain) => (TxnId::default(), self.describe_order(domain)?),
            Owner::Projection(placement) => self.project_order(placement)?,
        };
        let stop = self.is_to_stop(owner);
        let earlier = self.work_of(owner)?.checkpoint.as_ref().filter(|checkpoint| checkpoint.token != attempt.token);
        let resume_point = earlier.filter(|_| worker == attempt.worker).map(|from| from.resume_point.clone());
        let resume_point = resume_point.unwrap_or_default();
        let pace = job_of(self, owner).map(|txn| paces.of(txn)).unwrap_or_default();
        let lease = match attempt.lease {
            Some(lease) => Some(leases::named(self, owner, lease)?),
            None => None,
        };
        Some(Assignment { token: attempt.token, txn, attempt: attempt.number, stop, pace, resume_point, lease, order })
    }

    fn step_order(&self, txn: TxnId, attempt: &Attempt) -> Option<Order> {
        let cluster = self.cluster_id();
        let txn = self.txns.get(&txn)?;
        match &txn.spec {
            Spec::Domain(change) if txn.preparation == Some(Preparation::InitLeases) => {
                let target = match change {
                    DomainChange::Attach(at) => Target { domain: at.domain, path: at.path.clone(), local: at.local },
                    _ => self.target(change.domain())?,
                };
                Some(Order::InitLeases {
                    target,
                    io_timeout_s: txn.enables_sanlock()?.io_timeout_s,
                    adoption: txn.spec.adoption(),
                })
            }
            Spec::CreateDomain { name, path, local, ownership } => Some(Order::CreateDomain {
                ownership: ownership.clone(),
                target: Target { domain: attempt.token.domain(cluster), path: path.clone(), local: *local },
                name: name.to_string(),
                dot_name: attempt.token.dot_name(cluster),
            }),
            Spec::CreateDisk { domain, description, .. } => {
                let blueprint = self.blueprint(txn)?;
                let new = NewPlacement {
                    disk_description: description.clone(),
                    ..self.new_placement(*domain, attempt, blueprint.disk, blueprint.name.as_str())?
                };
                Some(Order::CreateDisk {
                    new,
                    volumes: blueprint.layers.into_iter().map(|layer| layer.volume).collect(),
                })
            }
            Spec::ResizeDisk { disk, size } => {
                let disk = self.disks.get(disk)?;
                let placement = self.placements.get(&disk.placement)?;
                let leaf = self.chain(disk.id).last()?;
                Some(Order::Resize {
                    target: self.target(placement.domain)?,
                    placement: placement.id,
                    made_by: placement.token,
                    // Resizing to the current size changes nothing and reports the size.
                    new_size: if txn.measures { leaf.virtual_size } else { *size },
                    volume: leaf.clone(),
                })
            }
            Spec::DeleteSnapshot { disk, volume, in_place: true } if txn.stage == 0 => {
                self.merge_order(attempt, *disk, *volume)
            }
            Spec::Domain(DomainChange::Detach { domain }) => {
                let handover = txn.handover.as_ref();
                let target = self.target(*domain)?;
                let catalog = Box::new(self.domain_catalog(*domain, txn.began_index, handover)?);
                Some(match catalog.piece {
                    0 => Order::DetachDomain { target, catalog },
                    _ => Order::WriteCatalog { target, catalog },
                })
            }
            Spec::Domain(DomainChange::Attach(attach)) if txn.gives_back() => Some(Order::DetachDomain {
                target: self.target(attach.domain)?,
                catalog: Box::new(self.catalog_given_back(attach)?),
            }),
            Spec::Domain(DomainChange::Attach(attach)) if txn.adoption_progress().is_some() => {
                let progress = txn.adoption_progress()?.clone();
                let target = self.target(attach.domain)?;
                Some(Order::AdoptImages { target, after: progress.after, replaced_ids: progress.replaced_ids })
            }
            Spec::Domain(DomainChange::Attach(attach)) if txn.reads_catalog() => Some(Order::ReadCatalog {
                target: Target { domain: attach.domain, path: attach.path.clone(), local: attach.local },
                piece: txn.handover.as_ref()?.piece,
            }),
            Spec::Domain(DomainChange::Attach(attach)) => Some(Order::AttachDomain {
                target: Target { domain: attach.domain, path: attach.path.clone(), local: attach.local },
                name: attach.name.to_string(),
                catalog: attach.catalog.clone(),
                adoption: attach.adoption,
            }),
            Spec::Noop { .. } | Spec::Domain(DomainChange::EnableSanlock { .. }) => Some(Order::Noop),
            _ => self.build_order(attempt.worker, txn, attempt),
        }
    }

    fn job_order(&self, worker: WorkerId, job: u64, attempt: &Attempt) -> Option<Order> {
        let txn = self.txns.get(&self.jobs.get(&job)?.txn)?;
        if let Some((disk, volume)) = hashed_volume(self, txn) {
            let placement = self.placements.get(&self.disks.get(&disk)?.placement)?;
            let is_accepted = matches!(txn.spec, Spec::AcceptVolume { .. });
            return Some(Order::Hash {
                target: self.target(placement.domain)?,
                placement: placement.id,
                made_by: placement.token,
                volume: if is_accepted { volume.clone().without_checksums() } else { volume.clone() },
            });
        }
        match &txn.spec {
            Spec::ImportDisk { name, domain, format, file_size, allocated_bytes } => {
                let marker = txn.marker.as_ref()?;
                let disk = marker.disk?;
                let volume = Volume {
                    id: *marker.volumes.first()?,
                    disk,
                    parent: None,
                    format: *format,
                    virtual_size: 0,
                    file_size: *file_size,
                    allocated_bytes: *allocated_bytes,
                    legal: true,
                    blake3: None,
                    digest: None,
                    preallocated: false,
                    snapshot: None,
                    barred: None,
                    overwritten: false,
                };
                let new = self.new_placement(*domain, attempt, disk, name.as_str())?;
                Some(Order::Receive { new, volume, ticket: attempt.ticket.clone() })
            }
            Spec::ExportDisk { disk } => {
                let disk = self.disks.get(disk)?;
                Some(Order::Send {
                    source: self.target(self.domain_of(disk)?.id)?,
                    placement: disk.placement,
                    volume: self.volumes.get(disk.volumes.last()?)?.clone(),
                    chain: Vec::new(),
                    qcow2: false,
                    ticket: attempt.ticket.clone(),
                })
            }
            Spec::ExportChain { disk: id, snapshot, format, .. } => {
                let disk = self.disks.get(id)?;
                let mut chain: Vec<Volume> = self.seen_chain(*id, *snapshot).into_iter().cloned().collect();
                let volume = chain.last()?.clone();
                let conversion = self.export_conversion(*id, *snapshot, *format);
                if conversion.is_none() {
                    chain.clear();
                }
                Some(Order::Send {
                    source: self.target(self.domain_of(disk)?.id)?,
                    placement: disk.placement,
                    volume,
                    chain,
                    qcow2: conversion == Some(Format::Qcow2),
                    ticket: attempt.ticket.clone(),
                })
            }
            Spec::MoveDisk { disk, to } => self.move_order(worker, attempt, *disk, *to),
            _ => self.build_order(worker, txn, attempt),
        }
    }

    fn move_order(&self, worker: WorkerId, attempt: &Attempt, disk: DiskId, to: DomainId) -> Option<Order> {
        let disk = self.disks.get(&disk)?;
        let source = self.target(self.domain_of(disk)?.id)?;
        let volumes = self.whole_chain(disk)?;
        let ticket = attempt.ticket.clone();
        if worker != attempt.worker {
            return Some(Order::ServeSource { source, placement: disk.placement, volumes, ticket });
        }
        let copy_source = self.copy_source(attempt, source)?;
        let new = NewPlacement {
            disk_description: disk.description.clone(),
            template: disk.template,
            ..self.new_placement(to, attempt, disk.id, disk.name.as_str())?
        };
        Some(Order::Copy { new, volumes, source_placement: disk.placement, source: copy_source })
    }

    fn copy_source(&self, attempt: &Attempt, source: Target) -> Option<CopySource> {
        Some(match attempt.source_worker {
            None => CopySource::Local(source),
            Some(id) => CopySource::Pull {
                address: self.workers.get(&id)?.identity.address.clone(),
                ticket: attempt.ticket.clone(),
            },
        })
    }

    /// The build order of the current stage, or `ServeSource` if `worker` is the source of a pull.
    fn build_order(&self, worker: WorkerId, txn: &Txn, attempt: &Attempt) -> Option<Order> {
        let blueprint = self.blueprint(txn)?;
        let mut source = None;
        if let Some(from) = blueprint.source {
            let target = self.target(from.domain)?;
            let pulls = attempt.source_worker.is_some();
            let wanted = |row: &Volume| blueprint.layers.iter().any(|layer| layer.from == From::Bytes(row.id));
            let foreign = from.volumes.iter().filter(|row| row.disk != blueprint.disk).map(|row| row.id).collect();
            let volumes = from.volumes.into_iter().filter(|row| !pulls || wanted(row)).collect();
            if worker != attempt.worker {
                let ticket = attempt.ticket.clone();
                return Some(Order::ServeSource { source: target, placement: from.placement, volumes, ticket });
            }
            let placement = from.placement;
            source = Some(BuildSource { placement, volumes, foreign, source: self.copy_source(attempt, target)? });
        }
        let new = NewPlacement {
            disk_description: blueprint.description,
            template: blueprint.template,
            ..self.new_placement(blueprint.target, attempt, blueprint.disk, blueprint.name.as_str())?
        };
        let linked = blueprint.layers.iter().filter(|layer| matches!(layer.from, From::Link));
        let shared = self.shared_in(blueprint.target, blueprint.disk, linked.map(|layer| layer.volume.id));
        let rebase = self.rebased(txn);
        let repair = repaired_volume(self, txn).map(|volume| volume.id);
        Some(Order::Build { new, source, layers: blueprint.layers, shared, rebase, repair })
    }

    fn project_order(&self, id: PlacementId) -> Option<(TxnId, Order)> {
        let (placement, disk, volumes) = match self.placements.get(&id) {
            Some(placement) => {
                (placement, self.disks.get(&placement.disk)?, self.chain(placement.disk).cloned().collect())
            }
            // Trashed volumes are marked illegal so that other readers of the storage do not use them.
            None => {
                let trash = self.trash_at(id)?;
                let volumes: Vec<Volume> =
                    trash.volumes.iter().map(|row| Volume { legal: false, ..row.clone() }).collect();
                (&trash.placement, &trash.disk, volumes)
            }
        };
        let order = Order::Project {
            target: self.target(placement.domain)?,
            placement: id,
            made_by: placement.token,
            disk: disk.id,
            description: disk.stored_name().to_owned(),
            disk_description: disk.description.clone(),
            template: disk.template,
            shared: self.shared_in(placement.domain, disk.id, volumes.iter().map(|row| row.id)),
            volumes,
        };
        Some((placement.txn, order))
    }

    fn describe_order(&self, domain: DomainId) -> Option<Order> {
        let name = self.domains.get(&domain)?.name.to_string();
        Some(Order::RenameDomain { target: self.target(domain)?, name })
    }

    fn deletion_order(&self, id: Token) -> Option<Order> {
        let garbage = self.garbage.get(&id)?;
        let cluster = garbage.cluster.unwrap_or_else(|| self.cluster_id());
        let Place { domain, path, local, whole_domain } = garbage.place.clone();
        if garbage.is_deleted_domain() {
            let target = Target { domain, path, local };
            let (dot_name, emptied) = (garbage.id.dot_name(cluster), garbage.emptied);
            return Some(Order::FormatDomain { target, dot_name, emptied });
        }
        // All users of a volume are in one domain, so the first user decides.
        let is_live = |id: &VolumeId| {
            let user = self.users_of(*id).next().and_then(|disk| self.disks.get(&disk));
            user.and_then(|disk| self.domain_of(disk)).is_some_and(|found| found.id == domain)
        };
        Some(Order::Delete {
            volumes: garbage.volumes.clone(),
            live_volumes: garbage.volumes.iter().copied().filter(is_live).collect(),
            target: Target { domain, path, local },
            dot_name: garbage.made_by.dot_name(cluster),
            placement: garbage.placement,
            made_by: garbage.made_by,
            deletion_dot_name: garbage.id.dot_name(cluster),
            whole_domain,
        })
    }
}
