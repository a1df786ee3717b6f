//! Converts a worker's wire reports to state values. Long texts are truncated instead of refused, because the worker
//! would repeat a refused report forever.

use super::catalog_findings::mark_changed_disks_illegal;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::ownership::Ownership;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::NotAToken;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::report::Outcome;
use sdm_state::State;
use sdm_state::feature_level::LEVEL_9;
use sdm_state::tables::domain_catalog::DOMAIN_CATALOG_VERSION;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use sdm_state::tables::workers::DomainProbe;
use sdm_state::tables::workers::DomainReport;
use std::collections::BTreeMap;

/// Longest text that is kept of a report, in bytes: it is written to every member's log.
const TEXT_BYTES_MAX: usize = 2048;

/// The limit for texts that a report can contain many of.
const ITEM_BYTES_MAX: usize = 512;

/// Volumes in one report: more than a chain may ever have.
const VOLUMES_MAX: usize = 256;

/// Volumes in the result of a live stage, which covers the chains of all disks of a VM.
const LIVE_VOLUMES_MAX: usize = 64 * VOLUMES_MAX;

/// The most blockers that are kept for one refusal.
const BLOCKERS_MAX: usize = 32;

/// A malformed report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum BadReport {
    #[error("invalid attempt token in a report: {0}")]
    Token(#[from] NotAToken),
    #[error("the report for attempt {0} has no outcome that this member understands")]
    Empty(Token),
    #[error("{what}: {source}")]
    Id { what: &'static str, source: sdm_proto::ids::NotAnId },
    #[error("a checksum must be 32 bytes long, not {0}")]
    Hash(usize),
    #[error("the report lists {0} volumes, which exceeds the limit")]
    TooManyVolumes(usize),
}

#[derive(Debug, PartialEq)]
pub(super) struct ParsedReport {
    pub token: Token,
    /// The sequence number, which a repeated report keeps.
    pub sequence: u64,
    pub report: Report,
}

/// A report on an attempt, received at `clock_ms` on the cluster's clock.
pub(super) fn report(message: v1::Report, clock_ms: u64) -> Result<ParsedReport, BadReport> {
    let token = message.token.parse()?;
    let report = match message.outcome.ok_or(BadReport::Empty(token))? {
        Outcome::Checkpoint(v1::Checkpoint { durable_bytes, resume_point, allocated_bytes }) => {
            let fits = resume_point.len() <= limits::RESUME_POINT_BYTES_MAX;
            let resume_point = if fits { resume_point.into() } else { Vec::new() };
            Report::Checkpoint { durable_bytes, resume_point, allocated_bytes }
        }
        Outcome::Sender(v1::SenderState { connected }) => Report::Peer { connected },
        Outcome::Done(done) if !done.catalog.is_empty() => catalog_report(&done, clock_ms),
        Outcome::Done(done) if !done.images.is_empty() => match serde_json::from_str(&done.images) {
            Ok(page) => Report::Images(page),
            Err(error) => Report::Refused(bounded(unreadable_images(&error))),
        },
        Outcome::Done(v1::Done { volumes, bytes, live: Some(result), .. }) => {
            if volumes.len() > LIVE_VOLUMES_MAX {
                return Err(BadReport::TooManyVolumes(volumes.len()));
            }
            let volumes = volumes.into_iter().map(volume).collect::<Result<_, _>>()?;
            Report::Live(Box::new(super::live::result(result, volumes, bytes)))
        }
        Outcome::Done(v1::Done { volumes, bytes, .. }) => {
            if volumes.len() > VOLUMES_MAX {
                return Err(BadReport::TooManyVolumes(volumes.len()));
            }
            Report::Done { volumes: volumes.into_iter().map(volume).collect::<Result<_, _>>()?, bytes }
        }
        Outcome::Refused(refusal) => Report::Refused(bounded(Refusal::from(&refusal))),
        Outcome::Failed(v1::Failed { reason, message, hint }) => {
            Report::Failed { reason: cut(reason), message: cut(message), hint: cut(hint) }
        }
        Outcome::Stopped(v1::Stopped {}) => Report::Stopped,
    };
    Ok(ParsedReport { token, sequence: message.sequence, report })
}

pub(crate) fn unreadable_images(error: &serde_json::Error) -> Refusal {
    let message = format!("cannot parse a worker's list of images: {error}");
    Refusal::new(Class::Internal, Reason::BadMessage, message).hint("use the same version of sdm on all hosts")
}

/// Parses one part of a domain's catalog. A parse error becomes a refusal of the attempt.
fn catalog_report(done: &v1::Done, clock_ms: u64) -> Report {
    let bad = |why: String| {
        let message = format!("cannot parse a part of the domain's catalog: {}", cut(why));
        Report::Refused(
            Refusal::new(Class::Precondition, Reason::BadDomainCatalog, message).hint("the domain was not changed"),
        )
    };
    match serde_json::from_str::<DomainCatalog>(&done.catalog) {
        Ok(mut catalog) if (1..=DOMAIN_CATALOG_VERSION).contains(&catalog.version) => {
            mark_changed_disks_illegal(&mut catalog.contents, &done.catalog_findings, clock_ms);
            Report::Catalog {
                detached_at: catalog.detached_at,
                piece: catalog.piece,
                contents: Box::new(catalog.contents),
            }
        }
        Ok(catalog) => bad(format!("unsupported version {}", catalog.version)),
        Err(error) => bad(error.to_string()),
    }
}

/// Whether the state already shows this status report on an open attempt. A report that ends an attempt never counts as
/// recorded.
pub(super) fn is_recorded(state: &State, worker: WorkerId, token: Token, report: &Report) -> bool {
    let work = state.attempts_of(worker).find(|(of, _)| *of == token).and_then(|(_, owner)| state.work_of(owner));
    let Some(attempt) = work.and_then(|work| work.attempt.as_ref()) else { return false };
    match report {
        Report::Checkpoint { durable_bytes, allocated_bytes, .. } => {
            attempt.checkpoint_bytes == *durable_bytes
                && (attempt.allocated_bytes == *allocated_bytes || state.meta.feature_level < LEVEL_9)
        }
        Report::Peer { connected } => *connected == (attempt.peer_deadline_ms == 0),
        Report::Done { .. }
        | Report::Catalog { .. }
        | Report::Images(_)
        | Report::Live(_)
        | Report::Refused(_)
        | Report::Failed { .. }
        | Report::Stopped => false,
    }
}

/// Parses a worker's probe of a domain.
pub(super) fn domain(message: v1::DomainReport) -> Result<DomainReport, BadReport> {
    let domain =
        message.domain_id.parse().map_err(|source| BadReport::Id { what: "invalid domain id in a report", source })?;
    let error = (!message.reachable).then(|| match (message.message.as_str(), message.reason.as_str()) {
        ("", "") => "not reachable".to_owned(),
        ("", reason) => cut_to(ITEM_BYTES_MAX, reason.to_owned()),
        (words, "") => cut_to(ITEM_BYTES_MAX, words.to_owned()),
        (words, reason) => cut_to(ITEM_BYTES_MAX, format!("{words} [{reason}]")),
    });
    let probe = DomainProbe {
        error,
        ownership: message.ownership.map(|found| Ownership { uid: found.uid, gid: found.gid, mode: found.mode }),
        total_bytes: message.total_bytes,
        free_bytes: message.free_bytes,
        file_system: cut_to(ITEM_BYTES_MAX, message.file_system_id),
        sequence: message.sequence,
        seen_ms: 0,
        mount: message.mount.filter(|_| message.reachable).map(|mount| Box::new(mount.into())),
    };
    Ok(DomainReport { domain, probe })
}

/// While the state stores no mounts, takes them out of the `pending` probes and keeps the whole probes in `deferred`.
/// Afterwards it makes those pending again, because a worker reports only changes.
pub(super) fn defer_mounts(
    stores_mounts: bool,
    pending: &mut BTreeMap<DomainId, DomainProbe>,
    deferred: &mut BTreeMap<DomainId, DomainProbe>,
) {
    if stores_mounts {
        for (domain, probe) in std::mem::take(deferred) {
            if pending.get(&domain).is_none_or(|later| later.sequence <= probe.sequence) {
                pending.insert(domain, probe);
            }
        }
        return;
    }
    // The state ignores a deferred probe that a later one has replaced.
    for (domain, probe) in pending.iter_mut().filter(|(_, probe)| probe.mount.is_some()) {
        deferred.insert(*domain, probe.clone());
        probe.mount = None;
    }
}

fn volume(result: v1::VolumeResult) -> Result<VolumeResult, BadReport> {
    let checksum = |bytes: &[u8]| match bytes {
        [] => Ok(None),
        bytes => <[u8; 32]>::try_from(bytes).map(Some).map_err(|_| BadReport::Hash(bytes.len())),
    };
    let (blake3, digest) = (checksum(&result.blake3)?, checksum(&result.digest)?);
    let volume =
        result.volume_id.parse().map_err(|source| BadReport::Id { what: "invalid volume id in a report", source })?;
    let v1::VolumeResult { virtual_size, file_size, allocated_bytes, .. } = result;
    Ok(VolumeResult { volume, virtual_size, file_size, allocated_bytes, blake3, digest })
}

pub(super) fn bounded(refusal: Refusal) -> Refusal {
    let mut blockers = refusal.blockers;
    blockers.truncate(BLOCKERS_MAX);
    for blocker in &mut blockers {
        for text in [&mut blocker.kind, &mut blocker.id] {
            *text = cut_to(ITEM_BYTES_MAX, std::mem::take(text));
        }
        blocker.description = cut_to(ITEM_BYTES_MAX, blocker.description.to_string()).into();
    }
    Refusal {
        class: refusal.class,
        reason: cut(refusal.reason),
        message: cut(refusal.message.into()).into(),
        hint: cut(refusal.hint.into()).into(),
        blockers,
    }
}

pub(super) fn cut(text: String) -> String {
    cut_to(TEXT_BYTES_MAX, text)
}

pub(super) fn cut_to(most: usize, mut text: String) -> String {
    if text.len() > most {
        let end = (0..=most).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_proto::ids::DomainId;
    use sdm_proto::ids::VolumeId;

    fn report(message: v1::Report) -> Result<ParsedReport, BadReport> {
        super::report(message, 0)
    }

    /// Builds the message that a worker would send for this report.
    fn to_outcome(report: &Report) -> Outcome {
        match report.clone() {
            Report::Checkpoint { durable_bytes, resume_point, allocated_bytes } => {
                Outcome::Checkpoint(v1::Checkpoint {
                    durable_bytes,
                    resume_point: resume_point.into(),
                    allocated_bytes,
                })
            }
            Report::Peer { connected } => Outcome::Sender(v1::SenderState { connected }),
            Report::Done { volumes, bytes } => {
                let volumes = volumes.iter().map(|volume| v1::VolumeResult {
                    volume_id: volume.volume.to_string(),
                    virtual_size: volume.virtual_size,
                    file_size: volume.file_size,
                    allocated_bytes: volume.allocated_bytes,
                    blake3: volume.blake3.map(|hash| hash.to_vec()).unwrap_or_default().into(),
                    digest: volume.digest.map(|hash| hash.to_vec()).unwrap_or_default().into(),
                });
                Outcome::Done(v1::Done { volumes: volumes.collect(), bytes, ..v1::Done::default() })
            }
            Report::Catalog { .. } | Report::Images(_) | Report::Live(_) => unreachable!("no test says it"),
            Report::Refused(refusal) => Outcome::Refused((&refusal).into()),
            Report::Failed { reason, message, hint } => Outcome::Failed(v1::Failed { reason, message, hint }),
            Report::Stopped => Outcome::Stopped(v1::Stopped {}),
        }
    }

    fn message(outcome: Option<Outcome>) -> v1::Report {
        v1::Report { token: "1-7-2".into(), sequence: 9, outcome }
    }

    #[test]
    fn every_report_round_trips() {
        let volume = |blake3| VolumeResult {
            volume: VolumeId::derive("test", &[]),
            virtual_size: 5000,
            file_size: 8192,
            allocated_bytes: 4096,
            blake3,
            digest: blake3.map(|_: [u8; 32]| [8; 32]),
        };
        let refusal = Refusal::new(Class::Exhausted, Reason::NoSpace, "4096 bytes are missing")
            .hint("free some")
            .blocker("domain", "nfs1", "is full");
        for report_meant in [
            Report::Checkpoint { durable_bytes: 1 << 40, resume_point: vec![1, 2, 3], allocated_bytes: Some(5) },
            Report::Peer { connected: true },
            Report::Peer { connected: false },
            Report::Done { volumes: vec![volume(None), volume(Some([3; 32]))], bytes: 5 },
            Report::Done { volumes: Vec::new(), bytes: 0 },
            Report::Refused(refusal),
            Report::Failed { reason: "EIO".into(), message: "read failed".into(), hint: "look at dmesg".into() },
            Report::Stopped,
        ] {
            let heard = report(message(Some(to_outcome(&report_meant)))).unwrap();
            assert_eq!((heard.token.to_string().as_str(), heard.sequence), ("1-7-2", 9));
            assert_eq!(heard.report, report_meant);
        }
    }

    #[test]
    fn invalid_reports_are_distinguished() {
        assert!(matches!(report(v1::Report { token: "x".into(), ..message(None) }), Err(BadReport::Token(_))));
        assert!(matches!(report(message(None)), Err(BadReport::Empty(_))));
        let done = |volume: v1::VolumeResult| {
            report(message(Some(Outcome::Done(v1::Done { volumes: vec![volume], ..v1::Done::default() }))))
        };
        assert!(matches!(done(v1::VolumeResult::default()), Err(BadReport::Id { .. })));
        let short = v1::VolumeResult {
            volume_id: VolumeId::default().to_string(),
            blake3: vec![1; 31].into(),
            digest: Default::default(),
            ..Default::default()
        };
        assert_eq!(done(short), Err(BadReport::Hash(31)));
        let many = v1::Done { volumes: vec![v1::VolumeResult::default(); VOLUMES_MAX + 1], ..v1::Done::default() };
        assert_eq!(report(message(Some(Outcome::Done(many)))), Err(BadReport::TooManyVolumes(VOLUMES_MAX + 1)));
    }

    #[test]
    fn known_progress_is_skipped_but_final_report_never_is() {
        let mut sample = Sample::new();
        sample.begin_import("web-01", "nfs1");
        let worker = sample.worker("a").identity.id;
        let (token, _) = sample.state.attempts_of(worker).last().unwrap();
        let known = |sample: &Sample, report| is_recorded(&sample.state, worker, token, &report);
        assert!(known(&sample, Report::Peer { connected: false }));
        assert!(!known(&sample, Report::Peer { connected: true }));
        sample.connect_peer();
        sample.checkpoint(4096);
        assert!(known(&sample, Report::Peer { connected: true }));
        assert!(!known(&sample, Report::Peer { connected: false }));
        assert!(known(
            &sample,
            Report::Checkpoint { durable_bytes: 4096, resume_point: Vec::new(), allocated_bytes: None }
        ));
        assert!(!known(
            &sample,
            Report::Checkpoint { durable_bytes: 8192, resume_point: Vec::new(), allocated_bytes: None }
        ));
        assert!(!known(&sample, Report::Stopped));
        let another = Token { index: token.index + 1, ..token };
        assert!(!is_recorded(
            &sample.state,
            worker,
            another,
            &Report::Checkpoint { durable_bytes: 4096, resume_point: Vec::new(), allocated_bytes: None }
        ));
    }

    #[test]
    fn long_text_is_truncated_at_character_boundary() {
        let failed = v1::Failed { reason: "X".into(), message: "ä".repeat(TEXT_BYTES_MAX), hint: String::new() };
        let Report::Failed { message, .. } = report(message(Some(Outcome::Failed(failed)))).unwrap().report else {
            panic!("a failure")
        };
        assert_eq!(message.len(), TEXT_BYTES_MAX + '…'.len_utf8());
    }

    #[test]
    fn domain_report_is_reachable_or_has_reason() {
        let id = DomainId::derive("test", &[]);
        let seen = |reachable, reason: &str, message: &str| {
            let report = v1::DomainReport {
                mount: None,
                domain_id: id.to_string(),
                reachable,
                reason: reason.into(),
                message: message.into(),
                total_bytes: 10,
                free_bytes: 5,
                file_system_id: "fs".into(),
                sequence: 3,
                ..Default::default()
            };
            domain(report).unwrap().probe.error
        };
        assert_eq!(seen(true, "", ""), None);
        assert_eq!(seen(false, "HUNG", "no answer for 30 s").as_deref(), Some("no answer for 30 s [HUNG]"));
        assert_eq!(seen(false, "HUNG", "").as_deref(), Some("HUNG"));
        assert_eq!(seen(false, "", "").as_deref(), Some("not reachable"));
        assert!(domain(v1::DomainReport { domain_id: "nfs1".into(), ..Default::default() }).is_err());
    }
}
