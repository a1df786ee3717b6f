//! Decides what the worker's keepalives say about libvirt.

use sdm_proto::wire::internal::v1::LibvirtStatus;

/// Calls fail for a moment whenever libvirtd restarts.
const FAILURE_TOLERATED_MS: u64 = 5_000;

/// A reading counts for this long. The next one normally follows within seconds.
const READING_LIFETIME_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct LibvirtReadings {
    /// The status to report, and when a call last confirmed it.
    last: Option<(LibvirtStatus, u64)>,
    failing_since_ms: Option<u64>,
}

impl LibvirtReadings {
    pub(super) fn observe(&mut self, error: Option<String>, now_ms: u64) {
        let Some(error) = error else {
            self.failing_since_ms = None;
            self.last = Some((LibvirtStatus::default(), now_ms));
            return;
        };
        let since_ms = *self.failing_since_ms.get_or_insert(now_ms);
        if now_ms >= since_ms + FAILURE_TOLERATED_MS {
            self.last = Some((LibvirtStatus { error }, now_ms));
        }
    }

    /// An answer expires. A failure holds until libvirt answers again.
    pub(super) fn status(&self, now_ms: u64) -> Option<LibvirtStatus> {
        let (status, at_ms) = self.last.as_ref()?;
        let is_current = now_ms < at_ms + READING_LIFETIME_MS;
        (is_current || !status.error.is_empty()).then(|| status.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(readings: &LibvirtReadings, now_ms: u64) -> Option<String> {
        readings.status(now_ms).map(|status| status.error)
    }

    #[test]
    fn an_answer_expires_and_a_lasting_failure_does_not() {
        let mut readings = LibvirtReadings::default();
        assert_eq!(error(&readings, 0), None);
        readings.observe(None, 0);
        assert_eq!(error(&readings, READING_LIFETIME_MS), None);
        readings.observe(Some("refused".into()), 2_000);
        assert_eq!(error(&readings, 2_000).as_deref(), Some(""));
        readings.observe(Some("refused".into()), 2_000 + FAILURE_TOLERATED_MS);
        assert_eq!(error(&readings, 10 * READING_LIFETIME_MS).as_deref(), Some("refused"));
        readings.observe(None, 10 * READING_LIFETIME_MS);
        assert_eq!(error(&readings, 10 * READING_LIFETIME_MS).as_deref(), Some(""));
    }
}
