//! Decides what to report about a domain. One good probe makes it reachable; a hang or two consecutive bad probes make
//! it unreachable. Capacity is reported again when it has changed enough.

use bytes::Bytes;
use sdm_host_io::order;
use sdm_proto::block::LunExtents;
use sdm_proto::order::wire::encoded;
use sdm_proto::reason::Reason;
use sdm_proto::wire::internal::v1::DomainReport;

/// Bad probes in a row that make a reachable domain unreachable: one may be an accident (`soft`
/// mounts give EIO).
const BAD_PROBES: u32 = 2;

/// A change of free space is reported if it exceeds this many bytes, or `CHANGE_PERCENT` of the file system.
const CHANGE_BYTES: u64 = 64 << 20;

const CHANGE_PERCENT: u64 = 1;

/// The shortest interval between two capacity reports.
const FIGURES_INTERVAL_MS: u64 = 10_000;

/// Faults are reported again this often, because the cluster may have been unable to store or to repair them.
const FAULTS_INTERVAL_MS: u64 = 30_000;

/// What a probe found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Probe {
    /// The domain is present and owned by this cluster.
    Good(order::DomainReport),
    /// The domain is missing, has another owner, or is unreadable.
    Bad { reason: String, message: String },
    /// The probe did not return.
    Hung { message: String },
}

/// The last report about a domain, and the count of bad probes since.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    shown: Option<DomainReport>,
    shown_ms: u64,
    bad: u32,
}

impl Reachability {
    /// Records a probe and returns the report to send, if any.
    pub(super) fn observe(&mut self, domain_id: &str, probe: Probe, now_ms: u64) -> Option<DomainReport> {
        let report = match probe {
            Probe::Good(found) => {
                let is_whole = found.missing_luns.is_empty();
                self.bad = if is_whole { 0 } else { self.bad.saturating_add(1) };
                if self.needs_confirmation() && self.bad < BAD_PROBES {
                    return None;
                }
                let report = DomainReport {
                    domain_id: domain_id.to_owned(),
                    reachable: true,
                    total_bytes: found.total_bytes,
                    free_bytes: found.free_bytes,
                    file_system_id: found.file_system,
                    ownership: found.ownership.map(Into::into),
                    mount: found.mount.map(Into::into),
                    lacks_inodes: found.lacks_inodes,
                    lun_faults: if found.lun_faults.is_empty() { Bytes::new() } else { encoded(&found.lun_faults) },
                    ..DomainReport::default()
                };
                if is_whole { report } else { with_missing_luns(report, &found.missing_luns) }
            }
            Probe::Bad { reason, message } => {
                self.bad = self.bad.saturating_add(1);
                if self.is_shown_reachable() && self.bad < BAD_PROBES {
                    return None;
                }
                unreachable(domain_id, reason, message)
            }
            Probe::Hung { message } => {
                self.bad = BAD_PROBES;
                unreachable(domain_id, Reason::Timeout.to_string(), message)
            }
        };
        if !self.needs_report(&report, now_ms) {
            return None;
        }
        self.shown = Some(report.clone());
        self.shown_ms = now_ms;
        Some(report)
    }

    /// Whether a bad probe waits for its confirmation.
    pub(super) fn needs_confirmation(&self) -> bool {
        self.is_shown_reachable() && self.bad > 0
    }

    pub(super) fn shown_reachable(&self) -> Option<bool> {
        self.shown.as_ref().map(|shown| shown.reachable)
    }

    fn is_shown_reachable(&self) -> bool {
        self.shown_reachable() == Some(true)
    }

    fn needs_report(&self, report: &DomainReport, now_ms: u64) -> bool {
        let Some(shown) = &self.shown else { return true };
        let is_repeated = !report.missing_luns.is_empty() && now_ms >= self.shown_ms + FAULTS_INTERVAL_MS;
        if is_repeated || shown.missing_luns != report.missing_luns {
            return true;
        }
        if !report.reachable || !shown.reachable {
            return (shown.reachable, &shown.reason) != (report.reachable, &report.reason);
        }
        let changed = shown.free_bytes.abs_diff(report.free_bytes).max(shown.total_bytes.abs_diff(report.total_bytes));
        let enough = CHANGE_BYTES.min(report.total_bytes / 100 * CHANGE_PERCENT).max(1);
        let figures = changed > enough && now_ms >= self.shown_ms + FIGURES_INTERVAL_MS;
        figures
            || shown.file_system_id != report.file_system_id
            || shown.ownership != report.ownership
            || shown.mount != report.mount
            || shown.lacks_inodes != report.lacks_inodes
            || shown.lun_faults != report.lun_faults
            || (!report.lun_faults.is_empty() && now_ms >= self.shown_ms + FAULTS_INTERVAL_MS)
    }
}

/// The cluster decides whether the host may work without these LUNs.
fn with_missing_luns(report: DomainReport, missing: &[LunExtents]) -> DomainReport {
    let wwids: Vec<&str> = missing.iter().map(|lun| lun.wwid.as_str()).collect();
    let message = format!("the domain's LUN with the WWID {} does not exist, or cannot be read", wwids.join(", "));
    DomainReport {
        reachable: false,
        reason: Reason::LunMissing.into(),
        message,
        missing_luns: encoded(&missing),
        ..report
    }
}

fn unreachable(domain_id: &str, reason: String, message: String) -> DomainReport {
    DomainReport { domain_id: domain_id.to_owned(), reachable: false, reason, message, ..DomainReport::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn good(free_bytes: u64) -> Probe {
        let file_system = "fs".to_owned();
        Probe::Good(order::DomainReport {
            total_bytes: 100 * GIB,
            free_bytes,
            file_system,
            block_bytes: 4096,
            ownership: None,
            mount: None,
            lun_faults: Vec::new(),
            missing_luns: Vec::new(),
            first_lun: None,
            lacks_inodes: false,
        })
    }

    fn bad() -> Probe {
        Probe::Bad { reason: "EIO".into(), message: "input/output error".into() }
    }

    fn result(seen: &mut Reachability, probe: Probe, now_ms: u64) -> Option<bool> {
        seen.observe("d", probe, now_ms).map(|report| report.reachable)
    }

    #[test]
    fn one_failed_probe_is_tolerated_and_two_are_not() {
        let mut seen = Reachability::default();
        assert_eq!(result(&mut seen, good(GIB), 0), Some(true));
        assert_eq!(result(&mut seen, bad(), 1), None);
        assert!(seen.needs_confirmation());
        assert_eq!(result(&mut seen, good(GIB), 2), None);
        assert_eq!(result(&mut seen, bad(), 3), None);
        assert_eq!(result(&mut seen, bad(), 4), Some(false));
        assert_eq!(result(&mut seen, bad(), 5), None);
        assert_eq!(result(&mut seen, good(GIB), 6), Some(true));
    }

    #[test]
    fn hang_is_reported_immediately() {
        let mut seen = Reachability::default();
        result(&mut seen, good(GIB), 0);
        assert_eq!(result(&mut seen, Probe::Hung { message: String::new() }, 1), Some(false));
    }

    #[test]
    fn never_reachable_domain_is_reported_immediately() {
        assert_eq!(result(&mut Reachability::default(), bad(), 0), Some(false));
    }

    #[test]
    fn usage_reports_are_thresholded_and_rate_limited() {
        let mut seen = Reachability::default();
        result(&mut seen, good(50 * GIB), 0);
        assert_eq!(result(&mut seen, good(50 * GIB - (1 << 20)), 20_000), None);
        assert_eq!(result(&mut seen, good(49 * GIB), 9_999), None);
        assert_eq!(result(&mut seen, good(49 * GIB), 10_000), Some(true));
    }
}
