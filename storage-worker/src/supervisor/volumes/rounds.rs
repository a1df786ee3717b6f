//! Loads and removes the devices of one domain, one round at a time, and reports its extensions.

use super::DomainVolumes;
use crate::order::Done;
use crate::order::MapVolumes;
use crate::order::MappedDevices;
use crate::order::Order;
use crate::order::Outcome;
use crate::process::IoProcess;
use crate::process::OrderEnd;
use crate::runs::NoteKind;
use crate::supervisor::attempt::AttemptContext;
use crate::supervisor::runs::VmHost;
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
        let report =
            host.volumes.domains().get(&id).map(|domain| domain.ledger.report().filter(|_| domain.is_online))?;
        match report {
            Some(report) => {
                _ = host.ask(Request::Reserve(wire::encoded(&report))).await;
                host.until(host.clock.now_ms() + RETRY_MS, news.notified()).await;
            }
            None => news.notified().await,
        }
    }
}

async fn rounds(host: &VmHost, context: &AttemptContext, id: Uuid, news: &Notify) -> Option<()> {
    let (volumes, mut process) = (&host.volumes, None);
    let wake = Arc::clone(&volumes.domains().get(&id)?.wake);
    loop {
        let (order, changed, round, stored) = {
            let mut domains = volumes.domains();
            let domain = domains.get_mut(&id)?;
            domain.ledger.spend(&domain.wanted);
            let order = plan(domain, host.clock.now_ms());
            let changed = order.volumes.iter().map(|volume| domain.ledger.changed_part(volume)).collect();
            (order, changed, domain.requested, volumes.store(&domain.ledger))
        };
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
                domain.answered = round;
            }
            _ = volumes.store(&domain.ledger);
            volumes.progress.send_replace(());
            let told = &domain.ledger.told;
            let is_clean = domain.devices.as_ref().is_ok_and(|devices| {
                let names: BTreeSet<_> = device_names(told).collect();
                devices.iter().all(|device| names.contains(&device.name))
            });
            if is_clean
                && domain.is_online
                && domain.answered == domain.requested
                && told.volumes.is_empty()
                && told.growths.is_empty()
            {
                domains.remove(&id);
                return volumes.run_dir.remove_note(NoteKind::Volumes, id).ok();
            }
            let must_repeat = domain.is_online && (!is_clean || !domain.failures.is_empty());
            if must_repeat && domain.answered == domain.requested {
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

fn device_names(told: &HostVolumes) -> impl Iterator<Item = String> {
    told.volumes.iter().flat_map(|volume| {
        volume.suffixes().map(|suffix| device_name(told.domain.domain, volume.allocation.id) + suffix)
    })
}

/// Without current assignments the host may be fenced, so it then writes only for a guest that it has seen writing.
fn plan(domain: &DomainVolumes, now_ms: u64) -> MapVolumes {
    let (ledger, told) = (&domain.ledger, &domain.ledger.told);
    let volumes = told.volumes.iter().map(|volume| ledger.extended(volume)).filter(|volume| {
        let id = volume.allocation.id;
        let is_seen = domain.urgent.get(&id).is_some_and(|(_, last_ms)| now_ms < last_ms + SEEN_MS);
        (domain.is_online || is_seen) && ledger.loaded.get(&id) != Some(volume)
    });
    let kept = (domain.answered < domain.requested).then(|| device_names(told).collect());
    MapVolumes {
        domain: told.domain.clone(),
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
    let DomainVolumes { ledger, failures, urgent, devices, .. } = domain;
    for volume in order.volumes {
        let (id, since_ms) = (volume.allocation.id, urgent.remove(&volume.allocation.id));
        let (name, extents) = (volume.allocation.volume, volume.allocation.extent_count());
        if let Some(cause) = result.as_ref().map_or_else(Some, |mapped| mapped.failures.get(&id)) {
            if failures.insert(id, cause.clone()).as_ref() != Some(cause) {
                tracing::error!(volume = %name, cause, "cannot map a volume");
            }
            // Its table may be the old one or the new one.
            ledger.loaded.entry(id).and_modify(|loaded| loaded.disks.clear());
            continue;
        }
        if let Some((since_ms, _)) = since_ms {
            tracing::info!(volume = %name, extents, ms = now_ms - since_ms, "extended a thin volume");
        }
        failures.remove(&id);
        ledger.loaded.insert(id, volume);
    }
    let told: BTreeSet<Token> = ledger.told.volumes.iter().map(|volume| volume.allocation.id).collect();
    failures.retain(|id, _| told.contains(id));
    urgent.retain(|id, _| told.contains(id));
    ledger.loaded.retain(|id, _| told.contains(id));
    if order.kept.is_some() {
        *devices = result.map(|mapped| mapped.devices.unwrap_or_default());
        if let Ok(devices) = devices {
            let names: BTreeSet<_> = devices.iter().map(|device| &device.name).collect();
            ledger.loaded.retain(|id, _| names.contains(&device_name(order.domain.domain, *id)));
        }
    }
}
