//! Converts the end of an attempt to a wire report. An error is a failure if the order could succeed later or on
//! another host, and a refusal if it would be the same everywhere.

use super::live_order::live_result;
use crate::order;
use crate::order::Order;
use crate::order::Outcome;
use crate::order::VolumeFormat;
use crate::process::OrderEnd;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::report::Outcome as Answer;

/// A failure that may not occur on a retry.
pub(crate) fn failed(reason: Reason, message: impl Into<String>, hint: impl Into<String>) -> Answer {
    Answer::Failed(wire::Failed { reason: reason.into(), message: message.into(), hint: hint.into() })
}

/// Converts a refusal to an answer. A transient refusal becomes a failure.
pub(crate) fn refused(refusal: Refusal) -> Answer {
    match refusal.class {
        Class::Unavailable | Class::Timeout | Class::Internal | Class::Aborted => {
            let Refusal { reason, message, hint, .. } = refusal;
            Answer::Failed(wire::Failed { reason, message: message.into(), hint: hint.into() })
        }
        _ => Answer::Refused((&refusal).into()),
    }
}

/// Converts an answer to the error for a client that is connected to the attempt.
pub(crate) fn as_refusal(answer: &Answer) -> Refusal {
    match answer {
        Answer::Refused(refusal) => Refusal::from(refusal),
        Answer::Failed(failed) => {
            let refusal = Refusal::new(Class::Unavailable, Reason::IoFailed, &failed.message).hint(&failed.hint);
            Refusal { reason: failed.reason.clone(), ..refusal }
        }
        Answer::Checkpoint(_) | Answer::Sender(_) | Answer::Done(_) | Answer::Stopped(_) => {
            Refusal::new(Class::Unavailable, Reason::TransferInterrupted, "the attempt was stopped")
                .hint("query the transaction for the worker to continue with")
        }
    }
}

pub(crate) fn answer(order: &Order, end: OrderEnd, stopped: Stopped) -> Answer {
    match (end, stopped) {
        (OrderEnd::Outcome(Outcome::Done(done)), _) => Answer::Done(done_of(order, done)),
        (OrderEnd::Outcome(Outcome::Refused(refusal)), _) => refused_by_storage(refusal),
        (OrderEnd::Outcome(Outcome::Failed(failure)), Stopped::No) => {
            failed(Reason::IoFailed, failure.message, failure.hint)
        }
        (OrderEnd::ProcessGone(exit), Stopped::No) => failed(
            Reason::ProcessDied,
            format!("the attempt's I/O process exited: {}", exit.0),
            "check the worker's log; the attempt will be retried",
        ),
        (OrderEnd::Outcome(_) | OrderEnd::ProcessGone(_), _) => Answer::Stopped(wire::Stopped {}),
    }
}

/// Whether the supervisor asked for the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stopped {
    Yes,
    No,
}

fn done_of(order: &Order, done: order::Done) -> wire::Done {
    match done {
        order::Done::Placed(report)
        | order::Done::Sent(report)
        | order::Done::Resized(report)
        | order::Done::Hashed(report)
        | order::Done::Merged(report) => {
            let bytes = report.volumes.iter().fold(0, |sum: u64, volume| sum.saturating_add(volume.file_bytes));
            let volumes = report.volumes.into_iter().map(|report| volume(order, report)).collect();
            wire::Done { volumes, bytes, ..wire::Done::default() }
        }
        order::Done::Live(mut report) => {
            let volumes = report.volumes.drain(..).map(|report| volume(order, report)).collect();
            wire::Done { volumes, bytes: report.bytes, live: Some(live_result(report)), ..wire::Done::default() }
        }
        order::Done::Deleted(report) => wire::Done { bytes: report.freed_bytes, ..wire::Done::default() },
        order::Done::CatalogRead(catalog, findings) => {
            let catalog_findings = findings.into_iter().map(finding).collect();
            wire::Done { catalog, catalog_findings, ..wire::Done::default() }
        }
        order::Done::ImagesAdopted(page) => {
            // The page holds plain values, so encoding cannot fail.
            wire::Done { images: serde_json::to_string(&page).unwrap_or_default(), ..wire::Done::default() }
        }
        order::Done::DomainCreated(_)
        | order::Done::DomainProbed(_)
        | order::Done::StorageProbed { .. }
        | order::Done::Inspected(_)
        | order::Done::Adopted
        | order::Done::NoWriter
        | order::Done::Projected
        | order::Done::DomainChanged
        | order::Done::Measured(_)
        | order::Done::Checked(_) => wire::Done::default(),
    }
}

/// Whether the order declares this volume as raw. Always false for a volume that is only sent.
fn is_raw(order: &Order, volume: uuid::Uuid) -> bool {
    let placement = match order {
        Order::CreateDisk(order) => &order.placement,
        Order::BuildPlacement(order) => &order.placement,
        Order::BuildChain(order) => &order.placement,
        Order::ResizeVolume(order) => return order.format == VolumeFormat::Raw && order.volume == volume,
        Order::Live(order) => {
            let mut layers = order.disks.iter().flat_map(|disk| &disk.old.layers);
            return layers.any(|layer| layer.volume == volume && !layer.qcow2);
        }
        _ => return false,
    };
    placement.volumes.iter().any(|spec| spec.volume == volume && spec.format == VolumeFormat::Raw)
}

fn volume(order: &Order, report: order::VolumeReport) -> wire::VolumeResult {
    // The cluster keeps a raw volume's size before rounding; `file_size` is the rounded one.
    let true_bytes = report.true_bytes.filter(|_| is_raw(order, report.volume));
    let [blake3, digest] = report.checksums().to_wire();
    wire::VolumeResult {
        volume_id: report.volume.to_string(),
        virtual_size: true_bytes.unwrap_or(report.virtual_bytes),
        file_size: report.file_bytes,
        allocated_bytes: report.allocated_bytes,
        blake3,
        digest,
    }
}

pub(crate) fn finding(finding: order::Finding) -> wire::PlacementFinding {
    wire::PlacementFinding {
        placement_id: finding.placement.to_string(),
        volume_id: finding.volume.map(|volume| volume.to_string()).unwrap_or_default(),
        reason: finding.reason.as_str().to_owned(),
        words: finding.words,
        projection_mends: finding.reason == order::FindingReason::MetadataWrong,
        foreign_volume: finding.reason == order::FindingReason::UnknownVolume,
        ..Default::default()
    }
}

pub(crate) fn ownership_finding(finding: order::OwnershipFinding) -> wire::PlacementFinding {
    wire::PlacementFinding {
        placement_id: finding.placement.map(|placement| placement.to_string()).unwrap_or_default(),
        reason: Reason::OwnershipWrong.into(),
        words: finding.words,
        hint: finding.hint,
        ..Default::default()
    }
}

fn refused_by_storage(refusal: order::Refusal) -> Answer {
    Answer::Refused((&refusal_by_storage(refusal)).into())
}

pub(crate) fn refusal_by_storage(refusal: order::Refusal) -> Refusal {
    let mut own = Refusal::new(class(refusal.code), refusal.code, refusal.message).hint(refusal.hint);
    if let Some(missing) = refusal.missing_bytes.filter(|missing| *missing > 0) {
        own = own.blocker("space", "missing", format!("{missing} bytes remained to be written"));
    }
    own
}

/// Refusals that say something about one host's view of a domain.
const HOST_SPECIFIC: [Reason; 6] = [
    Reason::PathMissing,
    Reason::StorageAccessDenied,
    Reason::NotADirectory,
    Reason::NotWritable,
    Reason::NotAMountPoint,
    Reason::DomainMissing,
];

/// Refusals to run an order without its lease. They also depend on the host and the moment.
const LEASE_FAILURES: [Reason; 4] =
    [Reason::LeaseHeld, Reason::SanlockUnavailable, Reason::LockspaceUnusable, Reason::HostIdInUse];

fn is_of_host(refusal: &sdm_proto::wire::v1::Refusal) -> bool {
    HOST_SPECIFIC.iter().chain(&LEASE_FAILURES).any(|code| refusal.reason == *code)
}

/// Whether an answer describes this host's view of a domain. The mount may exist on another host, or come back.
pub(crate) fn is_host_specific(order: &Order, answer: &Answer) -> bool {
    let Answer::Refused(refusal) = answer else { return false };
    match order {
        Order::CreateDomain(_) => false,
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
pub(crate) fn at_worker(answer: Answer, worker: &str) -> Answer {
    match answer {
        Answer::Refused(mut refusal) if is_of_host(&refusal) => {
            refusal.message = match LEASE_FAILURES.iter().any(|code| refusal.reason == *code) {
                true => format!("worker {worker} {}", refusal.message),
                false => format!("{} at worker {worker}", refusal.message),
            };
            Answer::Refused(refusal)
        }
        answer => answer,
    }
}

/// Turns a host-specific refusal into a failure, so that the cluster retries.
pub(crate) fn as_failure(answer: Answer) -> Answer {
    match answer {
        Answer::Refused(sdm_proto::wire::v1::Refusal { reason, message, hint, .. }) => {
            Answer::Failed(wire::Failed { reason, message, hint })
        }
        answer => answer,
    }
}

fn class(code: Reason) -> Class {
    match code {
        Reason::PathMissing | Reason::PlacementMissing => Class::NotFound,
        Reason::VmNotRunning => Class::NotFound,
        Reason::DomainPathInUse | Reason::BlockJobActive => Class::Conflict,
        Reason::Aborted | Reason::BlockJobFailed => Class::Aborted,
        Reason::LibvirtUnavailable => Class::Unavailable,
        Reason::NotWritable | Reason::StorageAccessDenied => Class::Denied,
        Reason::NoSpace => Class::Exhausted,
        _ if LEASE_FAILURES.contains(&code) => Class::Unavailable,
        Reason::Qcow2Unsupported | Reason::StorageUnsupported => Class::Unsupported,
        Reason::NotADirectory
        | Reason::NotAMountPoint
        | Reason::OtherPoolsDomain
        | Reason::ForeignDomain
        | Reason::OtherClustersDomain
        | Reason::DomainMissing
        | Reason::VolumeMissing
        | Reason::DomainCorrupt
        | Reason::EvidenceMismatch
        | Reason::UnexpectedEntry
        | Reason::VolumeInUse
        | Reason::VolumeShared
        | Reason::NotRebased
        | Reason::DomainReleased
        | Reason::DomainTaken
        | Reason::DomainNotSupported
        | Reason::DomainHasLiveHosts
        | Reason::CatalogChanged
        | Reason::ChainUnknown
        | Reason::FreezeFailed
        | Reason::GuestPaused
        | Reason::GuestUnresponsive
        | Reason::LibvirtRefused
        | Reason::LibvirtTooOld
        | Reason::HashMismatch => Class::Precondition,
        Reason::BadPath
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
    use crate::order::DomainRoot;
    use crate::process::Exit;
    use sdm_proto::location::LocationKind;

    fn order() -> Order {
        let nil = uuid::Uuid::nil();
        Order::ProbeDomain(DomainRoot {
            kind: LocationKind::File,
            path: "/".into(),
            domain: nil,
            pool: nil,
            cluster: nil,
            epoch: 1,
        })
    }

    #[test]
    fn a_dead_process_is_a_failure_unless_it_was_stopped() {
        let gone = || OrderEnd::ProcessGone(Exit("signal: 9 (SIGKILL)".into()));
        assert!(
            matches!(answer(&order(), gone(), Stopped::No), Answer::Failed(failed) if failed.reason == "PROCESS_DIED")
        );
        assert!(matches!(answer(&order(), gone(), Stopped::Yes), Answer::Stopped(_)));
    }

    #[test]
    fn completed_order_stays_done_despite_stop() {
        let done = OrderEnd::Outcome(Outcome::Done(order::Done::Deleted(order::DeletionReport::default())));
        assert!(matches!(answer(&order(), done, Stopped::Yes), Answer::Done(_)));
    }

    #[test]
    fn only_host_errors_name_the_worker() {
        let refused = |code| order::Refusal {
            code,
            message: "the path `/srv/a` does not exist".into(),
            hint: String::new(),
            missing_bytes: None,
        };
        let message = |code| {
            let answer = answer(&order(), OrderEnd::Outcome(Outcome::Refused(refused(code))), Stopped::No);
            let Answer::Refused(refusal) = at_worker(answer, "h1") else { panic!("a refusal stays one") };
            refusal.message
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
        };
        let Answer::Refused(refusal) = answer(&order(), OrderEnd::Outcome(Outcome::Refused(refusal)), Stopped::No)
        else {
            panic!("a refusal stays one")
        };
        assert_eq!(refusal.class, "exhausted");
        assert!(refusal.blockers.iter().any(|blocker| blocker.description.contains("4711")));
    }
}
