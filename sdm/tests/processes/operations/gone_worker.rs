//! Provides a killed worker for operations on lost workers. The worker that runs the jobs stays alive.

use super::World;
use crate::cluster::text_of;
use crate::host::until;
use serde_json::Value;

/// A worker whose session has ended by itself.
pub struct GoneWorker {
    /// Its name.
    pub name: String,
    /// The session that ended.
    pub session: String,
    /// Whether somebody said that its host is down.
    confirmed: bool,
}

impl World {
    /// The worker that is gone.
    ///
    /// # Panics
    /// There is none.
    #[track_caller]
    pub fn gone(&self) -> &GoneWorker {
        self.gone.as_ref().expect("there is a worker that is gone")
    }

    /// Has a worker that is gone. Making one takes as long as a session lives.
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

    /// The same, and nobody has said anything about its host.
    #[track_caller]
    pub fn has_unconfirmed_worker(&mut self) {
        if self.gone.as_ref().is_some_and(|gone| gone.confirmed) {
            self.gone = None;
        }
        self.has_gone_worker();
    }

    /// In the model only: somebody said that its host is down.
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
