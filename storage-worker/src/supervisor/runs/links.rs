//! Makes the host's links match the assignments. The gateway passes on only sets that are newer than the session and
//! than all earlier sets, so a link never moves back. Without a set, nothing changes.

use crate::assignment::AllowedPaths;
use crate::supervisor::domain_process::DomainProcess;
use crate::supervisor::volumes::Volumes;
use sdm_host_io::mapper::nodes_directory;
use sdm_host_io::order::LiveOrder;
use sdm_host_io::runs::LinkName;
use sdm_host_io::runs::LinkTarget;
use sdm_host_io::runs::Links;
use sdm_host_io::runs::RunDir;
use sdm_host_io::runs::holding;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::device_name;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::Location;
use sdm_proto::location::PoolIdentity;
use sdm_proto::order::wire::decoded;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::watch;
use uuid::Uuid;

/// The epoch of a cluster that was never restored.
const FIRST_EPOCH: u64 = 1;

/// The last assignments whose links were applied. It outlives the session, as the runs do.
#[derive(Clone, Default)]
pub(super) struct View {
    pub set: Arc<wire::Assignments>,
    /// Since when the worker has had no valid assignments.
    pub offline_since_ms: Option<u64>,
    /// The domains that the links lead to.
    pub domains: BTreeMap<Uuid, (DomainRoot, DomainProcess)>,
    /// The block domains in which this host has devices.
    pub block_domains: BTreeMap<Uuid, (DomainRoot, DomainProcess)>,
    /// By disk id.
    pub link_failures: BTreeMap<String, Refusal>,
}

impl View {
    pub fn run_of(&self, vm: Uuid) -> Option<&wire::HostRun> {
        let vm = vm.to_string();
        self.set.runs.iter().find(|run| run.vm_id == vm)
    }
}

pub(in crate::supervisor) struct StablePaths {
    links: Box<dyn Links>,
    run_dir: Arc<dyn RunDir>,
    pub volumes: Arc<Volumes>,
    reach: AllowedPaths,
    /// The session under which the view's links were applied.
    identity: Option<PoolIdentity>,
    pub(super) view: watch::Sender<View>,
    pub(super) compare: Arc<Notify>,
    /// Whether each VM of libvirt has had a run or no disk of sdm, at some time since the worker's start.
    pub(super) are_guests_known: watch::Sender<bool>,
    /// Its value when the last set was applied.
    were_guests_known: bool,
    /// Whether the last set has removed the links and devices that it lacks.
    removes: bool,
}

impl StablePaths {
    pub fn new(
        links: Box<dyn Links>,
        run_dir: Arc<dyn RunDir>,
        volumes: Arc<Volumes>,
        reach: AllowedPaths,
        now_ms: u64,
    ) -> Self {
        let view = watch::Sender::new(View { offline_since_ms: Some(now_ms), ..View::default() });
        Self {
            links,
            run_dir,
            volumes,
            reach,
            identity: None,
            view,
            compare: Arc::default(),
            are_guests_known: watch::Sender::new(false),
            were_guests_known: false,
            removes: false,
        }
    }

    /// Applies a set. `process_of` returns a domain's I/O process.
    pub fn apply(
        &mut self,
        identity: PoolIdentity,
        set: &Arc<wire::Assignments>,
        mut process_of: impl FnMut(DomainRoot) -> DomainProcess,
    ) {
        let mut view = self.view.borrow().clone();
        // A change of runs counts too, so that a start restores a link that somebody has removed.
        let is_same = self.identity == Some(identity) && view.set.links == set.links && view.set.runs == set.runs;
        let is_same = is_same && view.set.block_volumes == set.block_volumes;
        // A restored cluster does not know the VMs that were started after its backup, until this worker registers them.
        self.were_guests_known = identity.epoch == FIRST_EPOCH || *self.are_guests_known.borrow();
        let removes = !set.keep_links && self.were_guests_known;
        if !is_same || self.removes != removes || !view.link_failures.is_empty() || view.offline_since_ms.is_some() {
            self.identity = Some(identity);
            self.removes = removes;
            let assigned = self.block_volumes(set);
            if let Some(assigned) = &assigned {
                self.volumes.follow(assigned, removes);
            }
            if let Err(error) = holding::record(&*self.run_dir, &set.runs, assigned.as_deref().unwrap_or_default()) {
                tracing::error!(%error, "cannot record this host's VMs in /run/sdm/notes");
            }
            let failures = self.update(set, assigned.as_deref());
            for (disk, failure) in failures.iter().filter(|(disk, _)| !view.link_failures.contains_key(*disk)) {
                tracing::error!(disk, %failure, "a stable path is missing or outdated");
            }
            view.link_failures = failures;
            view.block_domains.clear();
            for HostVolumes { domain, .. } in assigned.iter().flatten() {
                view.block_domains.insert(domain.domain, (domain.clone(), process_of(domain.clone())));
            }
            view.domains.clear();
            for (name, LinkTarget { path, .. }) in set.links.iter().filter_map(|link| self.parse(link).ok()) {
                view.domains.entry(name.domain).or_insert_with(|| {
                    // A link does not say whether its path is local. Only orders on a whole domain depend on that.
                    let root =
                        identity.root(name.domain, Location::File { path: path.display().to_string(), local: false });
                    (root.clone(), process_of(root))
                });
            }
        }
        view.set = Arc::clone(set);
        if view.offline_since_ms.take().is_some() {
            self.compare.notify_one();
        }
        self.view.send_replace(view);
    }

    /// Returns when the last set must be applied again, because it may remove links now.
    pub async fn guests_become_known(&self) {
        if self.were_guests_known || self.view.borrow().offline_since_ms.is_some() {
            return std::future::pending().await;
        }
        // The sender lives in `self`.
        _ = self.are_guests_known.subscribe().wait_for(|is_known| *is_known).await;
    }

    /// `None` if they cannot be read, in which case no device changes.
    fn block_volumes(&self, set: &wire::Assignments) -> Option<Vec<HostVolumes>> {
        let assigned = if set.block_volumes.is_empty() { Ok(Vec::new()) } else { decoded(&set.block_volumes) };
        let mut assigned: Vec<HostVolumes> = assigned
            .inspect_err(|error| {
                tracing::error!(%error, "cannot read the volumes of block domains; upgrade this worker");
                self.volumes.go_offline();
            })
            .ok()?;
        assigned.retain(|assigned| self.reach.covers(assigned.domain.path()));
        Some(assigned)
    }

    pub fn go_offline(&self, now_ms: u64) {
        self.volumes.go_offline();
        self.view.send_modify(|view| _ = view.offline_since_ms.get_or_insert(now_ms));
    }

    /// Why the order must not run. Its result would tell the cluster that the links have moved.
    pub fn failure_for(&self, order: &LiveOrder) -> Option<Refusal> {
        let view = self.view.borrow();
        order.disks.iter().find_map(|disk| view.link_failures.get(&disk.disk.to_string()).cloned())
    }

    /// Compares the runs with libvirt's VMs now, instead of at the next interval.
    pub fn compare_now(&self) {
        self.compare.notify_one();
    }

    fn parse(&self, link: &wire::DiskLink) -> Result<(LinkName, LinkTarget), String> {
        let id = |text: &str| Uuid::try_parse(text).map_err(|_| format!("{text:?} is not a UUID"));
        let mut volume_placements = BTreeMap::new();
        for (volume, placement) in &link.volume_placements {
            volume_placements.insert(id(volume)?, id(placement)?);
        }
        let target =
            LinkTarget { path: link.path.as_str().into(), placement: id(&link.placement_id)?, volume_placements };
        if !self.reach.covers(&target.path) {
            return Err(format!("{} is not under any of this worker's --reach prefixes", link.path));
        }
        Ok((LinkName { domain: id(&link.domain_id)?, disk: id(&link.disk_id)? }, target))
    }

    /// Returns the failures by disk id.
    fn update(&self, set: &wire::Assignments, assigned: Option<&[HostVolumes]>) -> BTreeMap<String, Refusal> {
        let mut present = self.links.list().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the stable paths");
            BTreeMap::new()
        });
        let mut failures = BTreeMap::new();
        for link in &set.links {
            let applied = self.parse(link).and_then(|(name, target)| {
                if present.remove(&name).flatten().as_ref() == Some(&target) {
                    return Ok(());
                }
                tracing::info!(disk = %name.disk, domain = %name.domain, placement = %target.placement, "linking a disk");
                self.links.set(name, &target).map_err(|error| error.to_string())
            });
            if let Err(cause) = applied {
                failures.insert(link.disk_id.clone(), link_failure(&link.domain_id, &link.disk_id, &cause));
            }
        }
        for (name, entries) in device_links(assigned.unwrap_or_default()) {
            present.remove(&name);
            if let Err(error) = self.links.set_volumes(name, &entries) {
                let disk = name.disk.to_string();
                failures.insert(disk.clone(), link_failure(&name.domain.to_string(), &disk, &error.to_string()));
            }
        }
        if !self.removes || assigned.is_none() {
            return failures;
        }
        for name in present.into_keys() {
            match self.links.remove(name) {
                Ok(()) => tracing::info!(disk = %name.disk, domain = %name.domain, "removed the link of a disk"),
                Err(error) => tracing::warn!(disk = %name.disk, %error, "cannot remove the link of a disk"),
            }
        }
        failures
    }
}

fn link_failure(domain: &str, disk: &str, cause: &str) -> Refusal {
    let message = format!("cannot link /run/sdm/{domain}/{disk}: {cause}");
    let hint = "check the worker's --reach option, and that its user can write /run/sdm and /run has space";
    Refusal::new(Class::Unavailable, Reason::FolderUnusable, message).hint(hint)
}

/// The links from the volumes of each disk to their devices.
fn device_links(assigned: &[HostVolumes]) -> BTreeMap<LinkName, BTreeMap<String, PathBuf>> {
    let mut links = BTreeMap::<_, BTreeMap<_, _>>::new();
    let nodes = nodes_directory();
    for (domain, volume) in
        assigned.iter().flat_map(|assigned| assigned.volumes.iter().map(|volume| (assigned.domain.domain, volume)))
    {
        let id = volume.allocation.volume;
        let device = device_name(domain, volume.allocation.id);
        for &disk in &volume.disks {
            let entries =
                volume.suffixes().map(|suffix| (format!("{id}{suffix}"), format!("{nodes}/{device}{suffix}").into()));
            links.entry(LinkName { domain, disk }).or_default().extend(entries);
        }
    }
    links
}
