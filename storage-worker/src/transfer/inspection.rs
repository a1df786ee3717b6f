//! Inspects, scans, checks, measures and adopts domains on a member's request, each in its own I/O process because the
//! storage may hang. These calls need no session or token: reads change nothing, and the domain's mark refuses a late
//! adoption by an earlier epoch.

use crate::assignment::AllowedPaths;
use crate::assignment::refusal_by_storage;
use crate::assignment::validation::flaw_of_extents;
use crate::data_dir::ChildrenLock;
use crate::process::IoCounters;
use crate::process::IoProcess;
use crate::process::IoProcesses;
use crate::process::LeaseClaim;
use crate::process::OrderEnd;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::order::AdoptDomain;
use sdm_host_io::order::CheckPlacements;
use sdm_host_io::order::DomainFinding;
use sdm_host_io::order::DomainState;
use sdm_host_io::order::Done;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::FoundImage;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::FoundVolume;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectLuns;
use sdm_host_io::order::LeafFile;
use sdm_host_io::order::LeafSizes;
use sdm_host_io::order::MeasureLeaves;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ScanRecords;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PoolId;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::PoolIdentity;
use sdm_proto::order::QueryLuns;
use sdm_proto::order::wire::Malformed;
use sdm_proto::order::wire::decoded;
use sdm_proto::order::wire::encoded;
use sdm_proto::order::wire::finding;
use sdm_proto::order::wire::read_domain;
use sdm_proto::order::wire::read_id;
use sdm_proto::order::wire::read_layers;
use sdm_proto::order::wire::read_lease;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamp;
use sdm_proto::wire::internal::v1 as wire;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use uuid::Uuid;

/// The limit for concurrent requests, each of which needs a process.
const AT_ONCE: usize = 4;

/// The separate limit for checks that hash whole disks, which take hours and must not block short requests.
const READ_AT_ONCE: usize = 2;

/// How long a request waits for a free slot.
const TURN_WITHIN: Duration = Duration::from_secs(10);

/// The longest time without progress. One page may need thousands of small reads over a slow network file system.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Clusters that a domain may be taken from, in one request.
const FROM_MAX: usize = 256;

/// Placements that are compared in one request: with their volumes they travel in one message.
const PLACEMENTS_MAX: usize = 256;

#[derive(Clone)]
pub(crate) struct Inspector {
    processes: Arc<dyn IoProcesses>,
    counters: IoCounters,
    lock: ChildrenLock,
    reach: AllowedPaths,
    slots: Arc<Semaphore>,
    reading: Arc<Semaphore>,
}

impl Inspector {
    pub(crate) fn new(
        processes: Arc<dyn IoProcesses>,
        counters: IoCounters,
        lock: ChildrenLock,
        reach: AllowedPaths,
    ) -> Self {
        let slots = Arc::new(Semaphore::new(AT_ONCE));
        let reading = Arc::new(Semaphore::new(READ_AT_ONCE));
        Self { processes, counters, lock, reach, slots, reading }
    }

    pub(super) async fn guest_addresses(&self, vm: &str) -> Result<wire::GetGuestAddressesResponse, Refusal> {
        let (Some(hypervisor), Ok(vm)) = (self.processes.hypervisor(), vm.parse()) else {
            return Err(HypervisorError::NotRunning.into());
        };
        let found = hypervisor.addresses(vm).await?;
        let addresses = found.iter().flatten().map(ToString::to_string).collect();
        Ok(wire::GetGuestAddressesResponse { has_interface: found.is_some(), addresses })
    }

    pub(super) async fn inspect(
        &self,
        request: wire::InspectDomainRequest,
    ) -> Result<wire::InspectDomainResponse, Refusal> {
        let domain = self.root(request.domain.as_ref(), &request.pool_id, Uuid::nil(), 0)?;
        let requires_mount =
            request.compare_catalog && request.domain.as_ref().is_some_and(|target| !target.local && !target.block);
        let from_pool = request.from_pool_id.parse().ok();
        let wire::InspectDomainRequest {
            after,
            free_too,
            volumes,
            compare_catalog,
            survey,
            include_changed,
            devices,
            ..
        } = request;
        let order = InspectDomain {
            domain,
            after,
            free_too,
            volumes,
            compare_catalog,
            requires_mount,
            survey,
            include_changed,
            from_pool,
        };
        devices.iter().try_for_each(|device| self.require_reach(device))?;
        let order = if devices.is_empty() {
            Order::InspectDomain(order)
        } else {
            Order::InspectLuns(InspectLuns { inspect: order, devices })
        };
        match self.run(order).await? {
            Done::Inspected(page) => Ok(wire::InspectDomainResponse {
                domain_id: page.domain.to_string(),
                cluster_id: page.cluster.to_string(),
                epoch: page.epoch,
                images: page.images.into_iter().map(image).collect(),
                next_after: page.next_after.unwrap_or_default(),
                state: match page.state {
                    DomainState::Ours => wire::inspect_domain_response::State::Ours.into(),
                    DomainState::Released => wire::inspect_domain_response::State::Released.into(),
                    DomainState::Free => wire::inspect_domain_response::State::Free.into(),
                },
                description: page.description,
                catalog: page.catalog,
                catalog_findings: page.catalog_findings.iter().map(finding).collect(),
                needs_adoption: page.needs_adoption,
                layout: page.layout.as_ref().map(encoded).unwrap_or_default(),
                survey: page.survey.and_then(|survey| serde_json::to_string(&survey).ok()).unwrap_or_default(),
            }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn scan(&self, request: wire::ScanRecordsRequest) -> Result<wire::ScanRecordsResponse, Refusal> {
        let domain = self.root(request.domain.as_ref(), &request.pool_id, Uuid::nil(), 0)?;
        if !domain.location.is_block() {
            return Err(Refusal::new(Class::Invalid, Reason::BadRequest, "a file domain has no owner records"));
        }
        let after = (!request.after.is_empty()).then(|| id(&request.after, "placement")).transpose()?;
        match self.run(Order::ScanRecords(ScanRecords { domain, after, is_strict: request.strict })).await? {
            Done::Scanned(page) => Ok(wire::ScanRecordsResponse { page: encoded(&page) }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn query(&self, request: wire::QueryLunsRequest) -> Result<wire::QueryLunsResponse, Refusal> {
        let order: QueryLuns = decoded(&request.order).map_err(bad_request)?;
        self.require_reach(order.domain.location.path())?;
        for device in order.query.devices() {
            self.require_reach(device)?;
        }
        match self.run(Order::QueryLuns(order)).await? {
            Done::LunsQueried(answer) => Ok(wire::QueryLunsResponse { answer: encoded(&answer) }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn check(
        &self,
        request: wire::CheckPlacementsRequest,
    ) -> Result<wire::CheckPlacementsResponse, Refusal> {
        let cluster = id(&request.cluster_id, "cluster")?;
        let domain = self.root(request.domain.as_ref(), &request.pool_id, cluster, request.epoch)?;
        if request.probe {
            return match self.run(Order::ProbeStorage(domain)).await? {
                Done::StorageProbed { probe, owner_mismatch } => Ok(wire::CheckPlacementsResponse {
                    probe: Some(probe.into()),
                    owner_mismatch: owner_mismatch.unwrap_or_default(),
                    ..Default::default()
                }),
                other => Err(unexpected(&other)),
            };
        }
        check_count(request.placements.len())?;
        let placements = request.placements.iter().map(expected_placement).collect::<Result<_, _>>()?;
        let order = CheckPlacements {
            domain,
            placements,
            hashes: request.hashes,
            writers: request.writers,
            ownership: request.ownership,
        };
        match self.run(Order::CheckPlacements(order)).await? {
            Done::Checked(report) => Ok(wire::CheckPlacementsResponse {
                findings: report
                    .findings
                    .iter()
                    .map(finding)
                    .chain(report.domain_findings.into_iter().map(domain_finding))
                    .collect(),
                digests: report.digests.iter().map(|(id, digest)| (id.to_string(), digest.0.to_vec().into())).collect(),
                stamps: report.stamps.iter().map(placement_stamp).collect(),
                ..Default::default()
            }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn measure(
        &self,
        request: wire::MeasureLeavesRequest,
    ) -> Result<wire::MeasureLeavesResponse, Refusal> {
        let cluster = id(&request.cluster_id, "cluster")?;
        let domain = self.root(request.domain.as_ref(), &request.pool_id, cluster, request.epoch)?;
        check_count(request.leaves.len())?;
        let leaves = request.leaves.iter().map(leaf_file).collect::<Result<_, _>>()?;
        match self
            .run(Order::MeasureLeaves(MeasureLeaves { domain, leaves, counts_clusters: request.counts_clusters }))
            .await?
        {
            Done::Measured(found) => Ok(wire::MeasureLeavesResponse { leaves: found.iter().map(leaf_sizes).collect() }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn adopt(&self, request: wire::AdoptDomainRequest) -> Result<wire::AdoptDomainResponse, Refusal> {
        let cluster = id(&request.cluster_id, "cluster")?;
        let domain = self.root(request.domain.as_ref(), &request.pool_id, cluster, request.epoch)?;
        let from = request.from_cluster_ids.iter().take(FROM_MAX).map(|text| id(text, "cluster"));
        let order = AdoptDomain {
            domain,
            from: from.collect::<Result<_, _>>()?,
            // An adoption has no attempt token, so use a random one.
            attempt: rand::random::<u64>().to_string(),
        };
        let lease = request.lease.as_ref().map(read_lease).transpose().map_err(bad_request)?;
        if lease.as_ref().is_some_and(|lease| lease.lockspace.path != order.domain.path()) {
            return Err(Refusal::new(Class::Invalid, Reason::BadRequest, "the lease belongs to another path"));
        }
        let claim = lease.map(|lease| LeaseClaim { lease, attempt: order.attempt.clone() });
        match self.run_holding(Order::AdoptDomain(order), claim).await? {
            Done::Adopted => Ok(wire::AdoptDomainResponse {}),
            other => Err(unexpected(&other)),
        }
    }

    fn root(
        &self,
        target: Option<&wire::DomainTarget>,
        pool: &str,
        cluster: Uuid,
        epoch: u64,
    ) -> Result<DomainRoot, Refusal> {
        let target = target.ok_or_else(|| Refusal::new(Class::Invalid, Reason::BadRequest, "the domain is missing"))?;
        self.require_reach(&target.path)?;
        let pool = PoolId::from_uuid(id(pool, "pool")?);
        let cluster = ClusterId::from_uuid(cluster);
        let root = read_domain(target, PoolIdentity { pool, cluster, epoch }).map_err(bad_request)?;
        flaw_of_extents(&root).map_or(Ok(root), |flaw| Err(Refusal::new(Class::Invalid, Reason::BadRequest, flaw)))
    }

    fn require_reach(&self, path: &str) -> Result<(), Refusal> {
        if self.reach.covers(Path::new(path)) {
            return Ok(());
        }
        let message = format!("the path {path} is outside this worker's --reach prefixes");
        Err(Refusal::new(Class::Denied, Reason::NotReached, message).hint("use a worker whose --reach covers the path"))
    }

    async fn run(&self, order: Order) -> Result<Done, Refusal> {
        self.run_holding(order, None).await
    }

    async fn run_holding(&self, order: Order, claim: Option<LeaseClaim>) -> Result<Done, Refusal> {
        let busy = || {
            Refusal::new(Class::Unavailable, Reason::WorkerBusy, "too many domains are being read").hint("try again")
        };
        let reads_all = matches!(&order, Order::CheckPlacements(check) if check.hashes);
        let slots = if reads_all { &self.reading } else { &self.slots };
        let slot = tokio::time::timeout(TURN_WITHIN, slots.acquire()).await;
        // The semaphores are never closed.
        let _slot = slot.map_err(|_| busy())?.map_err(|_| busy())?;
        let lock = self.lock.serving(&[order.domain().path().to_owned()]);
        let child = self.processes.start(lock).await.map_err(|error| {
            Refusal::new(Class::Unavailable, Reason::NoProcess, format!("cannot start an I/O process: {error}"))
        })?;
        let process = IoProcess::counted(child, self.counters.clone());
        let mut running = process.submit_limited(order, claim, None, tokio::sync::watch::channel(Default::default()).1);
        let mut progress = running.state();
        let end = loop {
            tokio::select! {
                end = running.ended() => break end,
                Ok(()) = progress.changed() => {}
                () = tokio::time::sleep(TIMEOUT) => {
                    process.kill();
                    let message = format!("the domain's I/O hangs: no progress for {} s", TIMEOUT.as_secs());
                    let refusal = Refusal::new(Class::Timeout, Reason::StorageHangs, message);
                    return Err(refusal.hint("check the storage on that host"));
                }
            }
        };
        match end {
            OrderEnd::Outcome(Outcome::Done(done)) => Ok(done),
            OrderEnd::Outcome(Outcome::Refused(refusal)) => Err(refusal_by_storage(refusal)),
            OrderEnd::Outcome(Outcome::Failed(failure)) => {
                Err(Refusal::new(Class::Unavailable, Reason::IoFailed, failure.message).hint(failure.hint))
            }
            OrderEnd::Outcome(Outcome::Stopped) => {
                Err(Refusal::new(Class::Unavailable, Reason::Stopped, "the order was stopped").hint("try again"))
            }
            OrderEnd::ProcessGone(exit) => {
                let message = format!("the I/O process exited: {}", exit.0);
                Err(Refusal::new(Class::Unavailable, Reason::ProcessDied, message)
                    .hint("check the worker's log and retry"))
            }
        }
    }
}

fn check_count(placements: usize) -> Result<(), Refusal> {
    if placements > PLACEMENTS_MAX {
        let message = format!("the request has {placements} placements, but the limit is {PLACEMENTS_MAX}");
        return Err(Refusal::new(Class::Invalid, Reason::BadRequest, message));
    }
    Ok(())
}

fn leaf_file(leaf: &wire::LeafFile) -> Result<LeafFile, Refusal> {
    let format = if leaf.qcow2 { VolumeFormat::Qcow2 } else { VolumeFormat::Raw };
    Ok(LeafFile { placement: id(&leaf.placement_id, "placement")?, volume: id(&leaf.volume_id, "volume")?, format })
}

fn leaf_sizes(sizes: &LeafSizes) -> wire::LeafSizes {
    wire::LeafSizes {
        volume_id: sizes.volume.to_string(),
        virtual_size: sizes.virtual_bytes,
        file_size: sizes.file_bytes,
        allocated_bytes: sizes.allocated_bytes,
        cluster_bytes: sizes.cluster_bytes,
    }
}

fn id(text: &str, what: &str) -> Result<Uuid, Refusal> {
    read_id(text, what).map_err(bad_request)
}

fn bad_request(error: Malformed) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadRequest, error.0)
}

fn expected_placement(expected: &wire::ExpectedPlacement) -> Result<ExpectedPlacement, Refusal> {
    Ok(ExpectedPlacement {
        placement: id(&expected.placement_id, "placement")?,
        token: expected.creator_token.clone(),
        disk_name: expected.description.clone(),
        volumes: read_layers(&expected.layers).map_err(bad_request)?,
    })
}

fn domain_finding(finding: DomainFinding) -> wire::PlacementFinding {
    wire::PlacementFinding {
        placement_id: finding.placement.map(|placement| placement.to_string()).unwrap_or_default(),
        reason: finding.reason.into(),
        words: finding.words,
        hint: finding.hint,
        ..Default::default()
    }
}

fn placement_stamp((placement, stamp): &(Uuid, Stamp)) -> wire::PlacementStamp {
    wire::PlacementStamp { placement_id: placement.to_string(), name: stamp.to_string() }
}

fn unexpected(done: &Done) -> Refusal {
    Refusal::new(Class::Internal, Reason::UnexpectedOutcome, format!("unexpected order result: {done:?}"))
}

fn image(found: FoundImage) -> wire::FoundImage {
    use wire::found_image::Kind;
    let name = found.name;
    match found.kind {
        FoundKind::Placement {
            cluster,
            token,
            transaction,
            volumes,
            epoch,
            disk,
            details,
            switched,
            stamps,
            replica,
        } => {
            let names = replica.map(|(replica, source)| (replica.to_string(), source.to_string()));
            let (replica, replica_source) = names.unwrap_or_default();
            wire::FoundImage {
                name,
                kind: Kind::Placement.into(),
                cluster_id: cluster.to_string(),
                token,
                transaction_id: transaction,
                volume_ids: volumes.iter().map(Uuid::to_string).collect(),
                words: String::new(),
                disk_id: disk.map(|disk| disk.to_string()).unwrap_or_default(),
                volumes: details.into_iter().map(volume).collect(),
                epoch,
                switched,
                stamps: stamps.iter().map(Stamp::to_string).collect(),
                replica,
                replica_source,
                allocated_bytes: 0,
            }
        }
        FoundKind::Image { details } => wire::FoundImage {
            name,
            kind: Kind::Other.into(),
            words: "a disk that sdm did not create".to_owned(),
            volumes: details.into_iter().map(volume).collect(),
            ..Default::default()
        },
        FoundKind::Unfinished { allocated_bytes } => {
            wire::FoundImage { name, kind: Kind::TemporaryName.into(), allocated_bytes, ..Default::default() }
        }
        FoundKind::TemporaryName => wire::FoundImage { name, kind: Kind::TemporaryName.into(), ..Default::default() },
        FoundKind::Other(words) => wire::FoundImage { name, kind: Kind::Other.into(), words, ..Default::default() },
    }
}

fn volume(found: FoundVolume) -> wire::FoundVolume {
    let known = wire::FoundVolume {
        volume_id: found.volume.to_string(),
        file_size: found.file_bytes,
        allocated_bytes: found.allocated_bytes,
        links: found.links,
        image_size: found.image_bytes,
        modified_unix_s: found.modified_s,
        manifest_digest: found.manifest_digest.map(|digest| digest.0.to_vec().into()).unwrap_or_default(),
        ..Default::default()
    };
    let metadata = match found.metadata {
        Ok(metadata) => metadata,
        Err(words) => return wire::FoundVolume { words, ..known },
    };
    let role = match metadata.role {
        VolumeRole::Leaf => "LEAF",
        VolumeRole::Internal => "INTERNAL",
        VolumeRole::Shared => "SHARED",
    };
    wire::FoundVolume {
        format: metadata.format.as_str().to_owned(),
        virtual_size: metadata.virtual_bytes,
        parent_id: metadata.parent.map(|parent| parent.to_string()).unwrap_or_default(),
        sequence: metadata.sequence,
        role: role.to_owned(),
        illegal: metadata.illegal,
        preallocated: metadata.preallocated,
        disk_name: metadata.disk_name,
        disk_description: metadata.disk_description,
        committed_volume_id: metadata.committed.map(|id| id.to_string()).unwrap_or_default(),
        layer_name: metadata.layer_name.as_ref().map(encoded).unwrap_or_default(),
        ..known
    }
}
