//! Script commands for request ids, request status, failed attempts, retries and cluster limits.

use super::Script;
use super::operators::seconds;
use crate::world::done_with;
use sdm_proto::ids::TxnId;
use sdm_proto::request_id;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::work::Report;

/// `chain_max=3 locks_max=1`: these as given, all others as they are by default.
pub fn settings_of(words: &str) -> Settings {
    let given = words.split_whitespace().map(|word| {
        let (name, value) = word.split_once('=').expect("a limit and its value");
        (name, value.parse::<u64>().expect("a number"))
    });
    serde_json::from_value(given.collect()).expect("settings")
}

impl Script {
    /// Runs a command about a request. Returns `None` for other commands.
    pub(super) fn request(&mut self, words: &[&str]) -> Option<String> {
        let mut out = String::new();
        let second = words.get(1).copied().unwrap_or_default();
        match words[0] {
            // Show the status of an earlier transaction.
            "txn" => self.last = Some(self.txn_of(second)),
            // Use an id issued at the given cluster time. `step` runs the work.
            "issued" => {
                let id = request_id::issue(seconds(second), [3; 16]);
                let spec = self.spec(&words[2..]);
                let reply = self.world.begin_as(id, spec, 300_000);
                if let Reply::Refused(_) = reply {
                    self.say(&reply, &mut out);
                    return Some(out);
                }
                self.last = Some(id);
            }
            "retry" => {
                let txn = self.txn_of(second);
                let reply = self.world.apply(Command::RetryTxn { txn, by: "ann".to_owned() });
                self.say(&reply, &mut out);
                return Some(out);
            }
            "fail" => self.fail_once(&words[1..].join(" ")),
            "lie" => self.lie_once(second),
            _ => return None,
        }
        self.outcome(&mut out);
        self.changes(&mut out);
        Some(out)
    }

    /// By its label; without one, the last.
    fn txn_of(&self, label: &str) -> TxnId {
        let known = self.operators.labels.iter().find(|(_, known)| known == label);
        let last = self.last.filter(|_| label.is_empty());
        last.or_else(|| known?.0.parse().ok()).unwrap_or_else(|| TxnId::derive("none", &[]))
    }

    /// The worker reports another size or hash than it was to make.
    fn lie_once(&mut self, about: &str) {
        let assigned = self
            .operators
            .workers
            .iter()
            .find_map(|(worker, session)| Some((*session, self.world.assignments(worker).into_iter().next()?)));
        let Some((session, assignment)) = assigned else { return };
        let Some(Report::Done { mut volumes, bytes }) = done_with(&assignment.order, &assignment.stream) else {
            panic!("{assignment:?}")
        };
        for volume in &mut volumes {
            match about {
                "hash" => volume.blake3 = Some([9; 32]),
                "huge" => volume.virtual_size = u64::MAX,
                _ => (volume.virtual_size, volume.file_size) = (4096, 4096),
            }
        }
        self.world.report(session, assignment.token, Report::Done { volumes, bytes });
    }

    /// Makes the worker fail its current order.
    fn fail_once(&mut self, message: &str) {
        let assigned =
            self.operators.workers.iter().find_map(|(worker, session)| {
                Some((*session, self.world.assignments(worker).into_iter().next()?.token))
            });
        let (session, token) = assigned.expect("an assignment");
        let report = Report::Failed { reason: "IO".to_owned(), message: message.to_owned(), hint: String::new() };
        self.world.report(session, token, report);
    }
}
