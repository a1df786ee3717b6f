//! Queues a worker's reports for proposal: in order within one attempt, concurrently across attempts. A full queue
//! drops reports, which is safe because the worker repeats them.

use sdm_proto::token::Token;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use std::collections::VecDeque;

/// The most queued reports. One attempt can have a checkpoint, a peer change and a final report pending.
const WAITING_MAX: usize = 4 * sdm_proto::limits::ASSIGNMENTS_MAX;

/// The most concurrent proposals: one for each attempt that a worker can have. The log batches them.
const RUNNING_MAX: usize = sdm_proto::limits::ASSIGNMENTS_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PushResult {
    New,
    /// The report is already queued or in flight.
    Known,
    /// The queue is full. The worker will repeat the report.
    Full,
}

#[derive(Debug)]
struct Waiting {
    sequence: u64,
    report: Report,
}

#[derive(Debug, Default)]
struct AttemptQueue {
    /// Number of the report that is being proposed.
    running: Option<u64>,
    waiting: VecDeque<Waiting>,
}

/// The queue of one connection.
#[derive(Debug, Default)]
pub(super) struct ReportQueue {
    attempts: BTreeMap<Token, AttemptQueue>,
    /// Attempts with something to propose and nothing being proposed, first come first served.
    ready: VecDeque<Token>,
    waiting: usize,
    running: usize,
}

impl ReportQueue {
    pub(super) fn push(&mut self, token: Token, sequence: u64, report: Report) -> PushResult {
        let full = self.waiting >= WAITING_MAX;
        let known = self.attempts.get(&token).is_some_and(|queue| {
            queue.running == Some(sequence) || queue.waiting.iter().any(|waiting| waiting.sequence == sequence)
        });
        if known {
            return PushResult::Known;
        }
        if full {
            return PushResult::Full;
        }
        let queue = self.attempts.entry(token).or_default();
        let newer = Waiting { sequence, report };
        // A later checkpoint supersedes the previous one, and repeats its requests for extents.
        match queue.waiting.back_mut() {
            Some(last) if is_checkpoint(&last.report) && is_checkpoint(&newer.report) => *last = newer,
            _ => {
                queue.waiting.push_back(newer);
                self.waiting += 1;
                if queue.running.is_none() && queue.waiting.len() == 1 {
                    self.ready.push_back(token);
                }
            }
        }
        PushResult::New
    }

    /// Returns the next report to propose, and marks it as in flight.
    pub(super) fn next(&mut self) -> Option<(Token, Report)> {
        if self.running >= RUNNING_MAX {
            return None;
        }
        let token = self.ready.pop_front()?;
        let queue = self.attempts.get_mut(&token)?;
        let Waiting { sequence, report } = queue.waiting.pop_front()?;
        queue.running = Some(sequence);
        self.waiting -= 1;
        self.running += 1;
        Some((token, report))
    }

    /// Whether nothing waits and nothing is being proposed.
    pub(super) fn is_empty(&self) -> bool {
        self.attempts.is_empty()
    }

    /// The proposal for this attempt was answered.
    pub(super) fn finished(&mut self, token: Token) {
        let Some(queue) = self.attempts.get_mut(&token).filter(|queue| queue.running.is_some()) else { return };
        queue.running = None;
        self.running -= 1;
        if queue.waiting.is_empty() {
            self.attempts.remove(&token);
        } else {
            self.ready.push_back(token);
        }
    }
}

fn is_checkpoint(report: &Report) -> bool {
    matches!(report, Report::Checkpoint { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(index: u64) -> Token {
        Token { epoch: 1, index, ordinal: 0 }
    }

    fn checkpoint(durable_bytes: u64) -> Report {
        Report::Checkpoint { durable_bytes, resume_point: Vec::new(), allocated_bytes: None, wanted: Vec::new() }
    }

    #[test]
    fn reports_are_serialized_per_attempt_only() {
        let mut queue = ReportQueue::default();
        queue.push(token(1), 1, Report::Peer { connected: true });
        queue.push(token(1), 2, Report::Stopped);
        queue.push(token(2), 3, Report::Stopped);
        assert_eq!(queue.next(), Some((token(1), Report::Peer { connected: true })));
        assert_eq!(queue.next(), Some((token(2), Report::Stopped)));
        assert_eq!(queue.next(), None);
        queue.finished(token(1));
        assert_eq!(queue.next(), Some((token(1), Report::Stopped)));
        queue.finished(token(1));
        queue.finished(token(2));
        assert!(queue.attempts.is_empty());
        assert_eq!((queue.waiting, queue.running), (0, 0));
    }

    #[test]
    fn duplicate_of_in_flight_report_is_not_proposed() {
        let mut queue = ReportQueue::default();
        assert_eq!(queue.push(token(1), 7, Report::Stopped), PushResult::New);
        assert_eq!(queue.push(token(1), 7, Report::Stopped), PushResult::Known);
        queue.next();
        assert_eq!(queue.push(token(1), 7, Report::Stopped), PushResult::Known);
        queue.finished(token(1));
        assert_eq!(queue.push(token(1), 7, Report::Stopped), PushResult::New);
    }

    #[test]
    fn only_the_latest_waiting_checkpoint_is_proposed() {
        let mut queue = ReportQueue::default();
        queue.push(token(1), 1, checkpoint(10));
        queue.next();
        queue.push(token(1), 2, checkpoint(20));
        queue.push(token(1), 3, checkpoint(30));
        assert_eq!(queue.waiting, 1);
        queue.finished(token(1));
        assert_eq!(queue.next(), Some((token(1), checkpoint(30))));
    }

    #[test]
    fn queued_and_running_reports_are_bounded() {
        let mut queue = ReportQueue::default();
        for index in 0..WAITING_MAX as u64 {
            assert_eq!(queue.push(token(index), index, Report::Stopped), PushResult::New);
        }
        assert_eq!(queue.push(token(1 << 40), 1, Report::Stopped), PushResult::Full);
        let mut running = 0;
        while queue.next().is_some() {
            running += 1;
        }
        assert_eq!(running, RUNNING_MAX);
        assert_eq!(queue.push(token(1 << 40), 1, Report::Stopped), PushResult::New);
    }
}
