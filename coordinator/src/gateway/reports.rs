//! Decodes a worker's reports, and checks them before they are proposed. Long texts are truncated instead of refused, because the worker
//! would repeat a refused report forever.

use super::catalog_findings::mark_changed_disks_illegal;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::EXTENT_BYTES_RANGE;
use sdm_proto::block::LUNS_MAX;
use sdm_proto::block::LunExtents;
use sdm_proto::block::LunFault;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::block::WantedExtents;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::legacy;
use sdm_proto::limits;
use sdm_proto::names::is_domain_path;
use sdm_proto::order::wire;
use sdm_proto::order::wire::Malformed;
use sdm_proto::ownership::Ownership;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::report::CatalogText;
use sdm_proto::report::LiveOutcome;
use sdm_proto::report::LiveResult;
use sdm_proto::report::Report as SentReport;
use sdm_proto::token::NotAToken;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::cluster::workers::LibvirtReading;
use sdm_state::tables::domain_catalog::DOMAIN_CATALOG_VERSION;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::work::CatalogSection;
use sdm_state::tables::work::REPORTED_BLOCKERS_MAX;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use std::collections::BTreeMap;
use std::mem::discriminant;

/// Longest text that is kept of a report, in bytes: it is written to every member's log.
const TEXT_BYTES_MAX: usize = 2048;

/// The limit for texts that a report can contain many of.
const ITEM_BYTES_MAX: usize = 512;

/// Volumes in one report: more than a chain may ever have.
const VOLUMES_MAX: usize = 256;

/// Volumes in the result of a live stage, which covers the chains of all disks of a VM.
const LIVE_VOLUMES_MAX: usize = 64 * VOLUMES_MAX;

/// A malformed report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum BadReport {
    #[error("invalid attempt token in a report: {0}")]
    Token(#[from] NotAToken),
    #[error("the report for attempt {0} is unreadable: {1}")]
    Unreadable(Token, Malformed),
    #[error("{what}: {source}")]
    Id { what: &'static str, source: sdm_proto::ids::NotAnId },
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
    let sent = if message.encoded.is_empty() {
        legacy::read_report(message.outcome).map_err(|error| BadReport::Unreadable(token, error))?
    } else {
        // A newer worker can send a value that this member does not know. Its other attempts must continue.
        wire::read_report(&message.encoded).unwrap_or_else(|error| SentReport::Failed {
            reason: Reason::BadReport.into(),
            message: format!("the member cannot read the worker's report: {error}"),
            hint: "upgrade the members to the worker's release".to_owned(),
        })
    };
    let report = checked(sent, clock_ms)?;
    Ok(ParsedReport { token, sequence: message.sequence, report })
}

/// Bounds what every member will store.
fn checked(sent: SentReport, clock_ms: u64) -> Result<Report, BadReport> {
    let counted = |volumes: Vec<VolumeResult>, limit| match volumes.len() {
        count if count > limit => Err(BadReport::TooManyVolumes(count)),
        _ => Ok(volumes),
    };
    Ok(match sent {
        SentReport::Checkpoint { durable_bytes, mut resume_point, allocated_bytes, mut wanted } => {
            wanted.truncate(VOLUMES_MAX);
            if resume_point.len() > limits::RESUME_POINT_BYTES_MAX {
                resume_point.clear();
            }
            Report::Checkpoint { durable_bytes, resume_point, allocated_bytes, wanted }
        }
        SentReport::Layout(result) if is_bounded(&result.layout) => Report::Layout(result),
        SentReport::Sealed(result) if result.added.len() <= RANGES_MAX => Report::Sealed(result),
        SentReport::Layout(_) | SentReport::Sealed(_) => Report::Failed {
            reason: Reason::BadReport.into(),
            message: "the worker reported a layout that exceeds the limits of a block domain".to_owned(),
            hint: "run the same sdm release on workers and members".to_owned(),
        },
        SentReport::Peer { connected } => Report::Peer { connected },
        SentReport::Done { volumes, bytes } => Report::Done { volumes: counted(volumes, VOLUMES_MAX)?, bytes },
        SentReport::Catalog(text) => catalog_report(&text, clock_ms),
        SentReport::Images(page) => Report::Images(page),
        SentReport::Live(result) => Report::Live(Box::new(LiveResult {
            outcome: match result.outcome {
                LiveOutcome::Unchanged(cause) => LiveOutcome::Unchanged(bounded(cause)),
                LiveOutcome::Unknown(cause) => LiveOutcome::Unknown(bounded(cause)),
                outcome @ (LiveOutcome::Applied | LiveOutcome::Ready) => outcome,
            },
            volumes: counted(result.volumes, LIVE_VOLUMES_MAX)?,
            note: cut(result.note.into()).into(),
            device: result.device.map(cut),
            ..*result
        })),
        SentReport::Refused(refusal) => Report::Refused(bounded(refusal)),
        SentReport::Failed { reason, message, hint } => {
            Report::Failed { reason: cut(reason), message: cut(message), hint: cut(hint) }
        }
        SentReport::Stopped => Report::Stopped,
    })
}

/// A layout cannot be truncated, because its paths and ids are compared with the LUNs.
pub(crate) fn is_bounded(BlockLayout { extent_bytes, luns, .. }: &BlockLayout) -> bool {
    EXTENT_BYTES_RANGE.contains(extent_bytes)
        && (1..=LUNS_MAX).contains(&luns.len())
        && luns.iter().all(|lun| is_domain_path(&lun.path) && lun.wwid.len() <= TEXT_BYTES_MAX)
}

/// Parses one part of a domain's catalog. A parse error becomes a refusal of the attempt.
fn catalog_report(text: &CatalogText, clock_ms: u64) -> Report {
    let bad = |why: String| {
        let message = format!("cannot parse a part of the domain's catalog: {}", cut(why));
        Report::Refused(
            Refusal::new(Class::Precondition, Reason::BadDomainCatalog, message).hint("the domain was not changed"),
        )
    };
    match serde_json::from_str::<DomainCatalog>(&text.json) {
        Ok(mut catalog) if (1..=DOMAIN_CATALOG_VERSION).contains(&catalog.version) => {
            mark_changed_disks_illegal(&mut catalog.contents, &text.findings, clock_ms);
            let DomainCatalog { detached_at, section, contents, .. } = catalog;
            Report::Catalog(CatalogSection { detached_at, section, contents: Box::new(contents) })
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
        Report::Checkpoint { durable_bytes, allocated_bytes, wanted, .. } => {
            attempt.checkpoint_bytes == *durable_bytes
                && wanted.iter().all(|wanted| is_granted(state, wanted))
                && (attempt.allocated_bytes == *allocated_bytes || state.meta.feature_level < LEVEL_9)
        }
        Report::Peer { connected } => *connected == (attempt.peer_deadline_ms == 0),
        Report::Done { .. }
        | Report::Catalog(_)
        | Report::Images(_)
        | Report::Live(_)
        | Report::Layout(_)
        | Report::Sealed(_)
        | Report::Refused(_)
        | Report::Failed { .. }
        | Report::Stopped => false,
    }
}

fn is_granted(state: &State, wanted: &WantedExtents) -> bool {
    state.allocations.get(&wanted.allocation).is_some_and(|row| {
        let layout = block::layout(state, row.domain);
        layout.is_some_and(|layout| layout.bytes_of(row.allocation.extent_count()) >= wanted.bytes)
    })
}

/// More than there are kinds.
const LUN_FAULTS_MAX: usize = 16;

const MISSING_LUNS_BYTES_MAX: usize = 4096;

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
        mount: if message.reachable { message.mount.map(|mount| Box::new(mount.into())) } else { None },
        lun_faults: lun_faults(&message.lun_faults),
        missing_luns: missing_luns(&message.missing_luns),
        lacks_inodes: message.lacks_inodes,
    };
    Ok(DomainReport { domain, probe })
}

/// The reading of libvirt to propose, if the state has another kind. The text of an error may change at each call.
pub(super) fn changed_libvirt(
    state: &State,
    worker: WorkerId,
    status: Option<&v1::LibvirtStatus>,
) -> Option<Option<LibvirtReading>> {
    let known = &state.workers.get(&worker)?.libvirt;
    let reading = status.map(|status| match status.error.as_str() {
        "" => LibvirtReading::Answers,
        error => LibvirtReading::Fails(cut_to(ITEM_BYTES_MAX, error.to_owned()).into()),
    });
    let has_changed = known.as_ref().map(discriminant) != reading.as_ref().map(discriminant);
    (has_changed && state.meta.feature_level >= LEVEL_12).then_some(reading)
}

/// A list that cannot be read, or is too long for a log entry, leaves the domain unreachable.
fn missing_luns(encoded: &[u8]) -> Vec<LunExtents> {
    if encoded.len() > MISSING_LUNS_BYTES_MAX {
        return Vec::new();
    }
    sdm_proto::order::wire::decoded(encoded).unwrap_or_default()
}

/// A list that cannot be read counts as empty, because the domain's reachability matters more.
fn lun_faults(encoded: &[u8]) -> Vec<LunFault> {
    let mut faults: Vec<LunFault> = sdm_proto::order::wire::decoded(encoded).unwrap_or_default();
    faults.truncate(LUN_FAULTS_MAX);
    faults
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

fn bounded(refusal: Refusal) -> Refusal {
    let mut blockers = refusal.blockers;
    blockers.truncate(REPORTED_BLOCKERS_MAX);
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

fn cut(text: String) -> String {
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

    /// Parses the report as a new and as an old worker sends it.
    fn parsed(sent: &SentReport) -> Result<ParsedReport, BadReport> {
        let empty = v1::Report { token: "1-7-2".into(), sequence: 9, ..Default::default() };
        let new = report(v1::Report { encoded: wire::report(sent), ..empty.clone() }, 0);
        assert_eq!(new, report(v1::Report { outcome: Some(legacy::report(sent)), ..empty }, 0));
        new
    }

    #[test]
    fn a_report_keeps_its_token_and_sequence() {
        let parsed = parsed(&SentReport::Peer { connected: true }).unwrap();
        assert_eq!((parsed.token.to_string().as_str(), parsed.sequence), ("1-7-2", 9));
        assert_eq!(parsed.report, Report::Peer { connected: true });
    }

    #[test]
    fn invalid_reports_are_distinguished() {
        let message = |token: &str, encoded: &'static [u8]| {
            report(v1::Report { token: token.into(), encoded: encoded.into(), ..Default::default() }, 0)
        };
        assert!(matches!(message("x", b""), Err(BadReport::Token(_))));
        assert!(matches!(message("1-7-2", b""), Err(BadReport::Unreadable(..))));
        let unknown = message("1-7-2", b"\xa5Later").unwrap().report;
        assert!(matches!(unknown, Report::Failed { reason, .. } if reason == "BAD_REPORT"));
        let volume = VolumeResult {
            volume: VolumeId::default(),
            virtual_size: 0,
            file_size: 0,
            allocated_bytes: 0,
            blake3: None,
            digest: None,
        };
        let many = SentReport::Done { volumes: vec![volume; VOLUMES_MAX + 1], bytes: 0 };
        assert_eq!(parsed(&many), Err(BadReport::TooManyVolumes(VOLUMES_MAX + 1)));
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
            Report::Checkpoint {
                durable_bytes: 4096,
                resume_point: Vec::new(),
                allocated_bytes: None,
                wanted: Vec::new()
            }
        ));
        assert!(!known(
            &sample,
            Report::Checkpoint {
                durable_bytes: 8192,
                resume_point: Vec::new(),
                allocated_bytes: None,
                wanted: Vec::new()
            }
        ));
        assert!(!known(&sample, Report::Stopped));
        let another = Token { index: token.index + 1, ..token };
        assert!(!is_recorded(
            &sample.state,
            worker,
            another,
            &Report::Checkpoint {
                durable_bytes: 4096,
                resume_point: Vec::new(),
                allocated_bytes: None,
                wanted: Vec::new()
            }
        ));
    }

    #[test]
    fn a_request_for_extents_is_proposed_until_it_is_granted() {
        let mut sample = Sample::with_block_domain();
        sample.begin_import("web-01", "san1");
        sample.checkpoint(0);
        let worker = sample.worker("a").identity.id;
        let (token, _) = sample.state.attempts_of(worker).last().unwrap();
        let allocation = sample.state.allocations.values().next().unwrap().allocation.id;
        let wanted = vec![WantedExtents { allocation, bytes: 50 << 20 }; VOLUMES_MAX + 1];
        let sent = SentReport::Checkpoint { durable_bytes: 0, resume_point: Vec::new(), allocated_bytes: None, wanted };
        let request = checked(sent, 0).unwrap();
        assert!(matches!(&request, Report::Checkpoint { wanted, .. } if wanted.len() == VOLUMES_MAX));
        assert!(!is_recorded(&sample.state, worker, token, &request));
        sample.report(request.clone());
        assert!(is_recorded(&sample.state, worker, token, &request));
    }

    #[test]
    fn the_answer_to_a_release_is_proposed_although_it_is_no_attempt() {
        let mut sample = Sample::with_block_domain();
        sample.begin_import("web-01", "san1");
        sample.report(Report::Stopped);
        let worker = sample.worker("a").identity.id;
        let token = block::closed_grants(&sample.state, worker).next().unwrap().id;
        let report = checked(SentReport::Done { volumes: Vec::new(), bytes: 0 }, 0).unwrap();
        assert!(!is_recorded(&sample.state, worker, token, &report));
        sample.apply(sdm_state::Command::ReportAttempt { session: sample.session("a"), token, report });
        assert_eq!(block::closed_grants(&sample.state, worker).count(), 0);
    }

    #[test]
    fn an_oversized_layout_fails_its_attempt() {
        let sample = Sample::with_block_domain();
        let layout = block::layout(&sample.state, sample.domain("san1").id).unwrap();
        let with_luns = |count| {
            let layout = BlockLayout { luns: vec![layout.luns[0].clone(); count], ..layout.clone() };
            checked(SentReport::Layout(Box::new(sdm_proto::block::LayoutResult { layout, has_sanlock: false })), 0)
        };
        assert!(matches!(with_luns(LUNS_MAX), Ok(Report::Layout(_))));
        assert!(matches!(with_luns(LUNS_MAX + 1), Ok(Report::Failed { reason, .. }) if reason == "BAD_REPORT"));
    }

    #[test]
    fn long_text_is_truncated_at_character_boundary() {
        let failed =
            SentReport::Failed { reason: "X".into(), message: "ä".repeat(TEXT_BYTES_MAX), hint: String::new() };
        let Report::Failed { message, .. } = parsed(&failed).unwrap().report else { panic!("a failure") };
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
