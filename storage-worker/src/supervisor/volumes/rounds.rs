//! Loads and removes the devices of one domain, one round at a time, and reports its extensions.

use super::DomainVolumes;
use crate::process::IoProcess;
use crate::process::OrderEnd;
use crate::supervisor::attempt::AttemptContext;
use crate::supervisor::runs::VmHost;
use sdm_host_io::order::Done;
use sdm_host_io::order::MapVolumes;
use sdm_host_io::order::MappedDevices;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::runs::NoteKind;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::device_name;
use sdm_proto::order::wire;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Notify;
use uuid::Uuid;

/// The pause before a round or a report is repeated.
const RETRY_MS: u64 = 500;

/// How long a guest's write shows that this host is not fenced.
const SEEN_MS: u64 = 5_000;

/// Returns the id when the host has no device left in the domain.
pub(super) async fn run(host: Arc<VmHost>, context: AttemptContext, id: Uuid) -> Uuid {
    let news = Notify::new();
    tokio::select! {
    biased;
    _ = rounds(&host, &context, id, &news) => {}
    _ = report(&host, id, &news) => {}
    }
    id
}

async fn report(host: &VmHost, id: Uuid, news: &Notify) -> Option<()> {
    loop {
        let report = {
            let domains = host.volumes.domains();
            let domain = domains.get(&id)?;
            if domain.is_online { domain.reserve_usage.report() } else { None }
        };
        match report {
            Some(report) => {
                _ = host.ask(Request::Reserve(wire::encoded(&report))).await;
                host.until(host.clock.now_ms() + RETRY_MS, news.notified()).await;
            }
            None => news.notified().await,
        }
    }
}

struct Round {
    order: MapVolumes,
    /// The order's volumes, each reduced to what must be loaded.
    changed: Vec<HostVolume>,
    /// The latest request that this round answers, if it lists the devices.
    number: u64,
    /// The result of storing the note, which must happen before any record is written.
    stored: Result<(), String>,
}

/// Extends the volumes from the reserve, stores that in the note, and plans the order. `None` if the domain is gone.
fn begin_round(host: &VmHost, id: Uuid) -> Option<Round> {
    let mut domains = host.volumes.domains();
    let domain = domains.get_mut(&id)?;
    domain.reserve_usage.spend(&domain.wanted);
    let order = plan(domain, host.clock.now_ms());
    let changed = order.volumes.iter().map(|volume| domain.reserve_usage.changed_part(volume)).collect();
    let stored = host.volumes.store(&domain.reserve_usage);
    Some(Round { order, changed, number: domain.requested, stored })
}

async fn rounds(host: &VmHost, context: &AttemptContext, id: Uuid, news: &Notify) -> Option<()> {
    let volumes = &host.volumes;
    let mut process = None;
    let wake = Arc::clone(&volumes.domains().get(&id)?.wake);
    loop {
        let Round { order, changed, number, stored } = begin_round(host, id)?;
        let result = match stored {
            Ok(()) if order.volumes.is_empty() && order.kept.is_none() => {
                Ok(MappedDevices { failures: BTreeMap::new(), devices: None })
            }
            Ok(()) => execute(context, &mut process, MapVolumes { volumes: changed, ..order.clone() }).await,
            Err(cause) => Err(cause),
        };
        let must_repeat = {
            let mut domains = volumes.domains();
            let domain = domains.get_mut(&id)?;
            let is_listed = order.kept.is_some();
            record(domain, order, result, host.clock.now_ms());
            if is_listed {
                domain.answered = number;
            }
            _ = volumes.store(&domain.reserve_usage);
            volumes.progress.send_replace(());
            let assigned = &domain.reserve_usage.assigned;
            let is_clean = domain.devices.as_ref().is_ok_and(|devices| {
                let names: BTreeSet<_> = device_names(assigned).collect();
                devices.iter().all(|device| names.contains(&device.name))
            });
            let is_answered = domain.answered == domain.requested;
            let has_nothing_assigned = assigned.volumes.is_empty() && assigned.growths.is_empty();
            if is_clean && domain.is_online && is_answered && has_nothing_assigned {
                domains.remove(&id);
                return volumes.run_dir.remove_note(NoteKind::Volumes, id).ok();
            }
            let must_repeat = domain.is_online && (!is_clean || !domain.failures.is_empty());
            if must_repeat && is_answered {
                domain.requested += 1;
            }
            must_repeat
        };
        news.notify_one();
        if must_repeat {
            host.until(host.clock.now_ms() + RETRY_MS, wake.notified()).await;
        } else {
            wake.notified().await;
        }
    }
}

fn device_names(assigned: &HostVolumes) -> impl Iterator<Item = String> {
    assigned.volumes.iter().flat_map(|volume| {
        volume.suffixes().map(|suffix| device_name(assigned.domain.domain, volume.allocation.id) + suffix)
    })
}

/// Without current assignments the host may be fenced, so it then writes only for a guest that it has seen writing.
fn plan(domain: &DomainVolumes, now_ms: u64) -> MapVolumes {
    let usage = &domain.reserve_usage;
    let assigned = &domain.reserve_usage.assigned;
    let volumes = assigned.volumes.iter().map(|volume| usage.extended(volume)).filter(|volume| {
        let id = volume.allocation.id;
        let is_seen = domain.urgent.get(&id).is_some_and(|(_, last_ms)| now_ms < last_ms + SEEN_MS);
        let may_write = domain.is_online || is_seen;
        let is_loaded = usage.loaded.get(&id) == Some(volume);
        may_write && !is_loaded
    });
    let kept = (domain.answered < domain.requested).then(|| device_names(assigned).collect());
    MapVolumes {
        domain: assigned.domain.clone(),
        volumes: volumes.collect(),
        kept,
        removes: domain.is_online && domain.may_remove,
    }
}

/// A process that hangs is not replaced, because a later round must not overtake it.
async fn execute(
    context: &AttemptContext,
    process: &mut Option<IoProcess>,
    order: MapVolumes,
) -> Result<MappedDevices, String> {
    let running = match process.take().filter(|process| !process.is_reaped()) {
        Some(running) => running,
        None => {
            let lock = context.lock.serving(&[order.domain.path().to_owned()]);
            IoProcess::new(context.processes.start(lock).await.map_err(|error| error.to_string())?)
        }
    };
    match process.insert(running).submit(Order::MapVolumes(order)).await.ended().await {
        OrderEnd::Outcome(Outcome::Done(Done::Mapped(mapped))) => Ok(mapped),
        OrderEnd::Outcome(Outcome::Refused(refusal)) => Err(refusal.message),
        OrderEnd::Outcome(Outcome::Failed(failure)) => Err(failure.message),
        OrderEnd::Outcome(Outcome::Done(_) | Outcome::Stopped) | OrderEnd::ProcessGone(_) => {
            Err("the I/O process exited".to_owned())
        }
    }
}

fn record(domain: &mut DomainVolumes, order: MapVolumes, result: Result<MappedDevices, String>, now_ms: u64) {
    let DomainVolumes { reserve_usage: usage, failures, urgent, devices, .. } = domain;
    for volume in order.volumes {
        let id = volume.allocation.id;
        let waiting = urgent.remove(&id);
        let name = volume.allocation.volume;
        let extents = volume.allocation.extent_count();
        let failure = match &result {
            Ok(mapped) => mapped.failures.get(&id),
            Err(cause) => Some(cause),
        };
        if let Some(cause) = failure {
            let previous = failures.insert(id, cause.clone());
            if previous.as_ref() != Some(cause) {
                tracing::error!(volume = %name, cause, "cannot map a volume");
            }
            // Its table may be the old one or the new one.
            usage.loaded.entry(id).and_modify(|loaded| loaded.disks.clear());
            continue;
        }
        if let Some((since_ms, _)) = waiting {
            tracing::info!(volume = %name, extents, ms = now_ms - since_ms, "extended a thin volume");
        }
        failures.remove(&id);
        usage.loaded.insert(id, volume);
    }
    let assigned: BTreeSet<Token> = usage.assigned.volumes.iter().map(|volume| volume.allocation.id).collect();
    failures.retain(|id, _| assigned.contains(id));
    urgent.retain(|id, _| assigned.contains(id));
    usage.loaded.retain(|id, _| assigned.contains(id));
    if order.kept.is_some() {
        *devices = result.map(|mapped| mapped.devices.unwrap_or_default());
        if let Ok(devices) = devices {
            let names: BTreeSet<_> = devices.iter().map(|device| &device.name).collect();
            usage.loaded.retain(|id, _| names.contains(&device_name(order.domain.domain, *id)));
        }
    }
}
