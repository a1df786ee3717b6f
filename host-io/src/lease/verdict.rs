//! What a daemon's view of a lockspace proves about another host.
//!
//! sanlock's own flag compares the clock with the last change that it saw. It therefore also says "dead" when the
//! observer has not read the lockspace for a while, which is no proof.

use super::FAIL_IO_TIMEOUTS;
use super::LockspaceView;
use super::WATCHDOG_S;
use sdm_proto::wire::internal::v1::HostReport;
use sdm_proto::wire::internal::v1::host_report::State;

/// A healthy host renews every two I/O timeouts. The third is for the I/O, and the seconds for sanlock's coarse timers.
fn renews_within_s(io_timeout_s: u64) -> u64 {
    3 * io_timeout_s + 3
}

impl LockspaceView {
    pub fn report_on(&self, host_id: u32) -> HostReport {
        let find = |id: u32| self.hosts.iter().find(|host| host.host_id == id);
        let report = |state: State, generation, dead_in_s: u64| HostReport {
            host_id,
            generation,
            state: state.into(),
            dead_in_ms: dead_in_s * 1000,
        };
        // If this host's own record is free, the file was overwritten.
        let is_current =
            self.age_s <= renews_within_s(self.io_timeout_s) && !find(self.host_id).is_some_and(|own| own.free);
        let Some(host) = find(host_id) else {
            return report(if is_current { State::Free } else { State::Unknown }, 0, 0);
        };
        let fail_s = FAIL_IO_TIMEOUTS * host.io_timeout_s;
        let dead_in_s = (fail_s + WATCHDOG_S + 1).saturating_sub(host.silent_s);
        // The part of the silence that a read has confirmed.
        let observed_s = host.silent_s.saturating_sub(self.age_s);
        let (state, dead_in_s) = if !is_current {
            (State::Unknown, 0)
        } else if host.free {
            (State::Free, 0)
        } else if dead_in_s == 0 && observed_s > fail_s + host.io_timeout_s {
            (State::Dead, 0)
        } else if observed_s > renews_within_s(host.io_timeout_s) {
            (State::Silent, dead_in_s)
        } else if host.seen_renewing {
            (State::Live, 0)
        } else {
            (State::Unknown, dead_in_s)
        };
        report(state, host.generation, dead_in_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::HostView;

    fn view(io_timeout_s: u64, age_s: u64, silent_s: u64) -> LockspaceView {
        let other = HostView { host_id: 2, generation: 7, io_timeout_s, free: false, seen_renewing: true, silent_s };
        let hosts = vec![HostView { host_id: 1, silent_s: age_s, ..other }, other];
        LockspaceView {
            host_id: 1,
            generation: 1,
            io_timeout_s,
            watchdog: true,
            late_watchdog_s: 0,
            alignment_bytes: 0,
            age_s,
            hosts,
        }
    }

    fn verdict(view: &LockspaceView) -> (State, u64) {
        let report = view.report_on(2);
        (report.state(), report.dead_in_ms / 1000)
    }

    #[test]
    fn a_silent_host_is_dead_when_sanlock_says_so() {
        assert_eq!(verdict(&view(10, 19, 39)), (State::Live, 0));
        assert_eq!(verdict(&view(10, 0, 41)), (State::Silent, 100));
        assert_eq!(verdict(&view(10, 19, 140)), (State::Silent, 1));
        assert_eq!(verdict(&view(10, 20, 141)), (State::Dead, 0));
    }

    #[test]
    fn a_stale_view_proves_nothing() {
        assert_eq!(verdict(&view(10, 34, 1000)), (State::Unknown, 0));
        // With a long timeout, the last read can be older than the moment at which the host had to stop.
        assert_eq!(verdict(&view(60, 100, 541)), (State::Silent, 0));
        assert_eq!(verdict(&view(60, 0, 561)), (State::Dead, 0));
    }

    #[test]
    fn an_overwritten_lockspace_frees_no_host() {
        let mut view = view(10, 0, 0);
        view.hosts[1].free = true;
        assert_eq!(verdict(&view), (State::Free, 0));
        view.hosts[0].free = true;
        assert_eq!(verdict(&view), (State::Unknown, 0));
    }
}
