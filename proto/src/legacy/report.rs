//! Converts a report to the message that an old member reads, and the message of an old worker to a report.

use crate::ids::VolumeId;
use crate::order::wire;
use crate::order::wire::Malformed;
use crate::order::wire::missing;
use crate::ovirt::unreadable_images;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::report::CatalogText;
use crate::report::LiveOutcome;
use crate::report::LiveResult;
use crate::report::Report;
use crate::report::VolumeResult;
use crate::wire::internal::v1;
use crate::wire::internal::v1::live_result::Outcome as WireLiveOutcome;
use crate::wire::internal::v1::report::Outcome;

pub fn report(report: &Report) -> Outcome {
    match report.clone() {
        Report::Checkpoint { durable_bytes, resume_point, allocated_bytes, .. } => {
            Outcome::Checkpoint(v1::Checkpoint { durable_bytes, resume_point: resume_point.into(), allocated_bytes })
        }
        Report::Peer { connected } => Outcome::Sender(v1::SenderState { connected }),
        Report::Done { volumes, bytes } => Outcome::Done(done(&volumes, bytes)),
        Report::Catalog(CatalogText { json, findings }) => {
            let catalog_findings = findings.iter().map(wire::finding).collect();
            Outcome::Done(v1::Done { catalog: json, catalog_findings, ..Default::default() })
        }
        // The page holds plain values, so encoding cannot fail.
        Report::Images(page) => {
            Outcome::Done(v1::Done { images: serde_json::to_string(&page).unwrap_or_default(), ..Default::default() })
        }
        Report::Live(result) => {
            Outcome::Done(v1::Done { live: Some(live(&result)), ..done(&result.volumes, result.bytes) })
        }
        Report::Refused(refusal) => Outcome::Refused((&refusal).into()),
        Report::Failed { reason, message, hint } => Outcome::Failed(v1::Failed { reason, message, hint }),
        Report::Stopped => Outcome::Stopped(v1::Stopped {}),
        Report::Layout(_) | Report::Sealed(_) => Outcome::Failed(v1::Failed {
            reason: Reason::BadReport.into(),
            message: "the member is too old for the attempt's result".to_owned(),
            hint: "upgrade the member".to_owned(),
        }),
    }
}

fn done(volumes: &[VolumeResult], bytes: u64) -> v1::Done {
    let volume = |result: &VolumeResult| v1::VolumeResult {
        volume_id: result.volume.to_string(),
        virtual_size: result.virtual_size,
        file_size: result.file_size,
        allocated_bytes: result.allocated_bytes,
        blake3: result.blake3.map(Vec::from).unwrap_or_default().into(),
        digest: result.digest.map(Vec::from).unwrap_or_default().into(),
    };
    v1::Done { volumes: volumes.iter().map(volume).collect(), bytes, ..Default::default() }
}

fn live(result: &LiveResult) -> v1::LiveResult {
    let (outcome, cause) = match &result.outcome {
        LiveOutcome::Applied => (WireLiveOutcome::Applied, None),
        LiveOutcome::Ready => (WireLiveOutcome::Ready, None),
        LiveOutcome::Unchanged(cause) => (WireLiveOutcome::Unchanged, Some(cause.into())),
        LiveOutcome::Unknown(cause) => (WireLiveOutcome::Unknown, Some(cause.into())),
    };
    v1::LiveResult {
        outcome: outcome.into(),
        untouched: result.untouched,
        cause,
        frozen: result.frozen,
        note: result.note.to_string(),
    }
}

pub fn read_report(outcome: Option<Outcome>) -> Result<Report, Malformed> {
    Ok(match outcome.ok_or_else(|| missing("an outcome that this version supports"))? {
        Outcome::Checkpoint(v1::Checkpoint { durable_bytes, resume_point, allocated_bytes }) => {
            Report::Checkpoint { durable_bytes, resume_point: resume_point.into(), allocated_bytes, wanted: Vec::new() }
        }
        Outcome::Sender(v1::SenderState { connected }) => Report::Peer { connected },
        Outcome::Done(done) if !done.catalog.is_empty() => {
            Report::Catalog(CatalogText { json: done.catalog, findings: wire::read_findings(&done.catalog_findings) })
        }
        Outcome::Done(done) if !done.images.is_empty() => match serde_json::from_str(&done.images) {
            Ok(page) => Report::Images(page),
            Err(error) => Report::Refused(unreadable_images(&error)),
        },
        Outcome::Done(v1::Done { volumes, bytes, live, .. }) => {
            let volumes = volumes.iter().map(read_volume).collect::<Result<_, _>>()?;
            match live {
                Some(result) => Report::Live(Box::new(read_live(result, volumes, bytes))),
                None => Report::Done { volumes, bytes },
            }
        }
        Outcome::Refused(refusal) => Report::Refused(Refusal::from(&refusal)),
        Outcome::Failed(v1::Failed { reason, message, hint }) => Report::Failed { reason, message, hint },
        Outcome::Stopped(v1::Stopped {}) => Report::Stopped,
    })
}

fn read_volume(result: &v1::VolumeResult) -> Result<VolumeResult, Malformed> {
    let checksums = wire::read_checksums(&result.blake3, &result.digest)?;
    Ok(VolumeResult {
        volume: VolumeId::from_uuid(wire::read_id(&result.volume_id, "volume")?),
        virtual_size: result.virtual_size,
        file_size: result.file_size,
        allocated_bytes: result.allocated_bytes,
        blake3: checksums.blake3.map(|hash| hash.0),
        digest: checksums.digest.map(|hash| hash.0),
    })
}

/// An outcome that this member does not know counts as `Unknown`, after which nothing is collected.
fn read_live(result: v1::LiveResult, volumes: Vec<VolumeResult>, bytes: u64) -> LiveResult {
    let cause = |reason, message: &str| match &result.cause {
        Some(cause) => Refusal::from(cause),
        None => Refusal::new(Class::Aborted, reason, message),
    };
    let outcome = match result.outcome() {
        WireLiveOutcome::Applied => LiveOutcome::Applied,
        WireLiveOutcome::Ready => LiveOutcome::Ready,
        WireLiveOutcome::Unchanged => LiveOutcome::Unchanged(cause(Reason::Aborted, "the VM was not changed")),
        WireLiveOutcome::Unknown => LiveOutcome::Unknown(cause(Reason::ChainUnknown, "QEMU uses an unexpected chain")),
    };
    LiveResult {
        device: None,
        switched: None,
        outcome,
        untouched: result.untouched,
        volumes,
        bytes,
        frozen: result.frozen,
        note: result.note.into(),
    }
}
