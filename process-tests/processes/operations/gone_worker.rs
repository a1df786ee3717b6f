//! Provides a killed worker for operations on lost workers. The worker that runs the jobs stays alive.

use super::World;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;

/// A worker whose session has expired.
pub struct GoneWorker {
    pub name: String,
    /// The session that ended.
    pub session: String,
    /// Whether its host was confirmed down.
    confirmed: bool,
}

impl World {
    #[track_caller]
    pub fn gone(&self) -> &GoneWorker {
        self.gone.as_ref().expect("there is a worker that is gone")
    }

    /// Ensures that a lost worker exists. Creating one takes a full session lease.
    #[track_caller]
    pub fn has_gone_worker(&mut self) {
        if self.gone.is_some() {
            return;
        }
        let name = format!("gone-{}", self.number());
        let process = (self.another_worker)(&name);
        self.await_state(&name, "live");
        drop(process);
        let lost = self.await_state(&name, "lost");
        let session = text_of(&lost, "session_id").to_owned();
        self.gone = Some(GoneWorker { name, session, confirmed: false });
    }

    /// Ensures that a lost worker exists and is not confirmed down.
    #[track_caller]
    pub fn has_unconfirmed_worker(&mut self) {
        if self.gone.as_ref().is_some_and(|gone| gone.confirmed) {
            self.gone = None;
        }
        self.has_gone_worker();
    }

    /// Updates only the model: the worker's host was confirmed down.
    pub fn is_confirmed(&mut self) {
        self.gone.as_mut().expect("there is a worker that is gone").confirmed = true;
    }

    #[track_caller]
    fn await_state(&self, worker: &str, state: &str) -> Value {
        until(&format!("{worker} is {state}"), || {
            let shown = self.sdm.run(&["worker", "show", worker]);
            let found = if shown.code == 0 { shown.result() } else { return Err(shown.stderr) };
            if found["state"] == state { Ok(found) } else { Err(found.to_string()) }
        })
    }
}
