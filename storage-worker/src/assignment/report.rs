//! Converts the end of an attempt to a report. An error is a failure if the order could succeed later or on
//! another host, and a refusal if it would be the same everywhere.

use crate::process::OrderEnd;
use sdm_host_io::order;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::block::OWNER_BLOCKER;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::report::CatalogText;
use sdm_proto::report::LiveOutcome;
use sdm_proto::report::LiveResult;
use sdm_proto::report::Report;
use sdm_proto::report::VolumeResult;

/// A failure that may not occur on a retry.
pub(crate) fn failed(reason: Reason, message: impl Into<String>, hint: impl Into<String>) -> Report {
    Report::Failed { reason: reason.into(), message: message.into(), hint: hint.into() }
}

/// Converts a refusal to an answer. A transient refusal becomes a failure.
pub(crate) fn refused(refusal: Refusal) -> Report {
    match refusal.class {
        Class::Unavailable | Class::Timeout | Class::Internal | Class::Aborted => as_failure(Report::Refused(refusal)),
        _ => Report::Refused(refusal),
    }
}

/// Converts an answer to the error for a client that is connected to the attempt.
pub(crate) fn as_refusal(answer: &Report) -> Refusal {
    match answer {
        Report::Refused(refusal) => refusal.clone(),
        Report::Failed { reason, message, hint } => {
            Refusal { reason: reason.clone(), ..Refusal::new(Class::Unavailable, Reason::IoFailed, message).hint(hint) }
        }
        _ => Refusal::new(Class::Unavailable, Reason::TransferInterrupted, "the attempt was stopped")
            .hint("query the transaction for the worker to continue with"),
    }
}

pub(crate) fn answer(order: &Order, end: OrderEnd, stopped: Stopped) -> Report {
    match (end, stopped) {
        (OrderEnd::Outcome(Outcome::Done(done)), _) => done_of(order, done),
        (OrderEnd::Outcome(Outcome::Refused(refusal)), _) => Report::Refused(refusal_by_storage(refusal)),
        (OrderEnd::Outcome(Outcome::Failed(failure)), Stopped::No) => {
            failed(Reason::IoFailed, failure.message, failure.hint)
        }
        (OrderEnd::ProcessGone(exit), Stopped::No) => failed(
            Reason::ProcessDied,
            format!("the attempt's I/O process exited: {}", exit.0),
            "check the worker's log; the attempt will be retried",
        ),
        (OrderEnd::Outcome(_) | OrderEnd::ProcessGone(_), _) => Report::Stopped,
    }
}

/// Whether the supervisor asked for the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stopped {
    Yes,
    No,
}

fn done_of(order: &Order, done: order::Done) -> Report {
    let results = |reports: &[order::VolumeReport]| reports.iter().map(|report| volume(order, report)).collect();
    match done {
        order::Done::Placed(report)
        | order::Done::Sent(report)
        | order::Done::Resized(report)
        | order::Done::Hashed(report)
        | order::Done::Merged(report) => {
            let bytes = report.volumes.iter().fold(0, |sum: u64, volume| sum.saturating_add(volume.file_bytes));
            Report::Done { volumes: results(&report.volumes), bytes }
        }
        order::Done::Live(report) => {
            let order::LiveReport { outcome, untouched, frozen, note, device, bytes, volumes, switched } = *report;
            let outcome = match outcome {
                order::LiveOutcome::Applied => LiveOutcome::Applied,
                order::LiveOutcome::Ready => LiveOutcome::Ready,
                order::LiveOutcome::Unchanged(cause) => LiveOutcome::Unchanged(refusal_by_storage(cause)),
                order::LiveOutcome::Unknown(cause) => LiveOutcome::Unknown(refusal_by_storage(cause)),
            };
            let volumes = results(&volumes);
            let note = note.into();
            Report::Live(Box::new(LiveResult { outcome, untouched, volumes, bytes, frozen, note, device, switched }))
        }
        order::Done::Deleted(report) => Report::Done { volumes: Vec::new(), bytes: report.freed_bytes },
        order::Done::CatalogRead(json, findings) if !json.is_empty() => Report::Catalog(CatalogText { json, findings }),
        order::Done::ImagesAdopted(page) => Report::Images(Box::new(page)),
        order::Done::Sealed(result) => Report::Sealed(result),
        order::Done::Layout(result) => Report::Layout(Box::new(result)),
        order::Done::CatalogRead(..)
        | order::Done::Scanned(_)
        | order::Done::LunsQueried(_)
        | order::Done::Mapped(_)
        | order::Done::DomainCreated(_)
        | order::Done::DomainProbed(_)
        | order::Done::StorageProbed { .. }
        | order::Done::Inspected(_)
        | order::Done::Adopted
        | order::Done::NoWriter
        | order::Done::KeysChecked(_)
        | order::Done::Projected
        | order::Done::DomainChanged
        | order::Done::Measured(_)
        | order::Done::Checked(_) => Report::Done { volumes: Vec::new(), bytes: 0 },
    }
}

/// Whether the order declares this volume as raw. Always false for a volume that is only sent.
fn is_raw(order: &Order, volume: uuid::Uuid) -> bool {
    let placement = match order {
        Order::CreateDisk(order) => &order.placement,
        Order::BuildPlacement(order) => &order.placement,
        Order::BuildChain(order) => &order.placement,
        Order::ResizeVolume(order) => return order.leaf.format == VolumeFormat::Raw && order.leaf.volume == volume,
        Order::Live(order) => {
            let mut layers = order.disks.iter().flat_map(|disk| &disk.old.layers);
            return layers.any(|layer| layer.volume == volume && !layer.qcow2);
        }
        _ => return false,
    };
    placement.volumes.iter().any(|spec| spec.volume == volume && spec.format == VolumeFormat::Raw)
}

fn volume(order: &Order, report: &order::VolumeReport) -> VolumeResult {
    // The cluster keeps a raw volume's size before rounding; `file_size` is the rounded one.
    let actual_bytes = if is_raw(order, report.volume) { report.unrounded_bytes } else { None };
    VolumeResult {
        volume: VolumeId::from_uuid(report.volume),
        virtual_size: actual_bytes.unwrap_or(report.virtual_bytes),
        file_size: report.file_bytes,
        allocated_bytes: report.allocated_bytes,
        blake3: report.hash.map(|hash| hash.0),
        digest: report.digest.map(|hash| hash.0),
    }
}

pub(crate) fn refusal_by_storage(refusal: order::Refusal) -> Refusal {
    let mut own = Refusal::new(class(refusal.code), refusal.code, refusal.message).hint(refusal.hint);
    if let Some(missing) = refusal.missing_bytes.filter(|missing| *missing > 0) {
        own = own.blocker("space", "missing", format!("{missing} bytes remained to be written"));
    }
    for volume in refusal.owners {
        own = own.blocker(OWNER_BLOCKER, volume.to_string(), "it has the space on the LUN");
    }
    own
}

/// Refusals that say something about one host's view of a domain.
const HOST_SPECIFIC: [Reason; 11] = [
    Reason::PathMissing,
    Reason::StorageAccessDenied,
    Reason::NotADirectory,
    Reason::NotWritable,
    Reason::NotAMountPoint,
    Reason::DomainMissing,
    Reason::LunCloned,
    Reason::LunInUse,
    Reason::LunMissing,
    Reason::LunShrunk,
    Reason::LvmUnavailable,
];

/// Refusals to run an order without its lease. They also depend on the host and the moment.
const LEASE_FAILURES: [Reason; 4] =
    [Reason::LeaseHeld, Reason::SanlockUnavailable, Reason::LockspaceUnusable, Reason::HostIdInUse];

fn is_of_host(refusal: &Refusal) -> bool {
    HOST_SPECIFIC.iter().chain(&LEASE_FAILURES).any(|code| refusal.reason == *code)
}

/// Whether an answer describes this host's view of a domain. The mount may exist on another host, or come back.
pub(crate) fn is_host_specific(order: &Order, answer: &Report) -> bool {
    let Report::Refused(refusal) = answer else { return false };
    match order {
        Order::CreateDomain(_) | Order::CreateBlockDomain(_) => false,
        // Every host needs the new LUN, so it must not be added through another one.
        Order::ExtendDomain(_) => refusal.is_any(&LEASE_FAILURES),
        // A refusal would not say which chain QEMU has, so only a result ends such a stage.
        Order::Live(_) => true,
        // The domain was found, so no mount is missing: the operator omitted `--local`.
        Order::AttachDomain(_) if refusal.reason == Reason::NotAMountPoint => false,
        // The next attempt starts over.
        _ if refusal.reason == Reason::ResumeFailed => true,
        _ => is_of_host(refusal),
    }
}

/// Adds the worker's name to a host-specific refusal, because the reader may be on another host.
pub(crate) fn at_worker(answer: Report, worker: &str) -> Report {
    match answer {
        Report::Refused(mut refusal) if is_of_host(&refusal) => {
            let is_lease_failure = LEASE_FAILURES.iter().any(|code| refusal.reason == *code);
            refusal.message = if is_lease_failure {
                format!("worker {worker} {}", refusal.message).into()
            } else {
                format!("{} at worker {worker}", refusal.message).into()
            };
            Report::Refused(refusal)
        }
        answer => answer,
    }
}

/// Turns a host-specific refusal into a failure, so that the cluster retries.
pub(crate) fn as_failure(answer: Report) -> Report {
    match answer {
        Report::Refused(Refusal { reason, message, hint, .. }) => {
            Report::Failed { reason, message: message.into(), hint: hint.into() }
        }
        answer => answer,
    }
}

fn class(code: Reason) -> Class {
    match code {
        Reason::PathMissing | Reason::PlacementMissing => Class::NotFound,
        Reason::VmNotRunning => Class::NotFound,
        Reason::DomainPathInUse | Reason::BlockJobActive | Reason::LunInUse => Class::Conflict,
        Reason::Aborted | Reason::BlockJobFailed => Class::Aborted,
        Reason::LibvirtUnavailable => Class::Unavailable,
        Reason::NotWritable | Reason::StorageAccessDenied => Class::Denied,
        Reason::NoSpace | Reason::DomainTooLarge => Class::Exhausted,
        _ if LEASE_FAILURES.contains(&code) => Class::Unavailable,
        Reason::Qcow2Unsupported | Reason::StorageUnsupported | Reason::NotYet => Class::Unsupported,
        Reason::NotADirectory
        | Reason::NotAMountPoint
        | Reason::OtherPoolsDomain
        | Reason::ForeignDomain
        | Reason::OtherClustersDomain
        | Reason::DomainMissing
        | Reason::LunCloned
        | Reason::LunDamaged
        | Reason::LunMissing
        | Reason::LunNotEmpty
        | Reason::LunShrunk
        | Reason::LvmRefused
        | Reason::LvmUnavailable
        | Reason::VolumeMissing
        | Reason::DomainCorrupt
        | Reason::EvidenceMismatch
        | Reason::UnexpectedEntry
        | Reason::VolumeInUse
        | Reason::VolumeShared
        | Reason::NotRebased
        | Reason::DomainReleased
        | Reason::DomainTaken
        | Reason::DomainNotDetached
        | Reason::SharedVolume
        | Reason::MapperUnavailable
        | Reason::ReservationFailed
        | Reason::ReservationKeyLost
        | Reason::ReservationKeyTaken
        | Reason::VmsDisabled
        | Reason::DomainNotSupported
        | Reason::DomainHasLiveHosts
        | Reason::CatalogChanged
        | Reason::ChainUnknown
        | Reason::FreezeFailed
        | Reason::GuestPaused
        | Reason::GuestUnresponsive
        | Reason::LibvirtRefused
        | Reason::LibvirtTooOld
        | Reason::NoEmptyDrive
        | Reason::MergeMustFree
        | Reason::ReplicaDiverged
        | Reason::WrittenSinceBase
        | Reason::SizeWrong
        | Reason::HashMismatch => Class::Precondition,
        Reason::BadPath
        | Reason::BadLayout
        | Reason::IncrementInvalid
        | Reason::LunUnsuitable
        | Reason::BadOwnership
        | Reason::BadVmDefinition
        | Reason::StreamInvalid
        | Reason::SizeInvalid
        | Reason::SizeMismatch
        | Reason::ImageEmpty
        | Reason::Qcow2Invalid
        | Reason::Qcow2BackingFile
        | Reason::Qcow2DataFile
        | Reason::Qcow2Encrypted
        | Reason::Qcow2Truncated
        | Reason::Qcow2Dirty
        | Reason::Qcow2Corrupt => Class::Invalid,
        _ => Class::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::Exit;

    fn order() -> Order {
        Order::Noop
    }

    #[test]
    fn a_dead_process_is_a_failure_unless_it_was_stopped() {
        let gone = || OrderEnd::ProcessGone(Exit("signal: 9 (SIGKILL)".into()));
        assert!(
            matches!(answer(&order(), gone(), Stopped::No), Report::Failed { reason, .. } if reason == "PROCESS_DIED")
        );
        assert!(matches!(answer(&order(), gone(), Stopped::Yes), Report::Stopped));
    }

    #[test]
    fn completed_order_stays_done_despite_stop() {
        let done = OrderEnd::Outcome(Outcome::Done(order::Done::Deleted(order::DeletionReport::default())));
        assert!(matches!(answer(&order(), done, Stopped::Yes), Report::Done { .. }));
    }

    #[test]
    fn only_host_errors_name_the_worker() {
        let refused = |code| order::Refusal {
            code,
            message: "the path `/srv/a` does not exist".into(),
            hint: String::new(),
            missing_bytes: None,
            owners: Vec::new(),
        };
        let message = |code| {
            let answer = answer(&order(), OrderEnd::Outcome(Outcome::Refused(refused(code))), Stopped::No);
            let Report::Refused(refusal) = at_worker(answer, "h1") else { panic!("a refusal stays one") };
            refusal.message.to_string()
        };
        assert_eq!(message(Reason::PathMissing), "the path `/srv/a` does not exist at worker h1");
        assert_eq!(message(Reason::DomainPathInUse), "the path `/srv/a` does not exist");
    }

    #[test]
    fn missing_space_is_reported_in_bytes() {
        let refusal = order::Refusal {
            code: Reason::NoSpace,
            message: "no space left".into(),
            hint: String::new(),
            missing_bytes: Some(4711),
            owners: Vec::new(),
        };
        let Report::Refused(refusal) = answer(&order(), OrderEnd::Outcome(Outcome::Refused(refusal)), Stopped::No)
        else {
            panic!("a refusal stays one")
        };
        assert_eq!(refusal.class, Class::Exhausted);
        assert!(refusal.blockers.iter().any(|blocker| blocker.description.as_str().contains("4711")));
    }
}
