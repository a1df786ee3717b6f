//! The expected membership of the simulated cluster, and the state of each machine that can run a member.

use crate::sim::plan::Plan;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

/// The machines for members, and what is known of each.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    pub members: BTreeSet<String>,
    /// Machines that should run a member, with the member to join through. `None` means the founder.
    pub running: BTreeMap<String, Option<String>>,
    /// Members whose removal was requested. Their processes may exit.
    pub leaving: BTreeSet<String>,
    /// Machines whose next process simulates an older release. Later processes are current.
    pub older: BTreeSet<String>,
    /// Machines whose running process simulates an older release.
    pub outdated: BTreeSet<String>,
    /// Members with a failing disk. Their processes may exit.
    pub failing_disk: BTreeSet<String>,
    /// Machines whose disk cannot create files. A running member continues, but none can start.
    pub without_files: BTreeSet<String>,
    /// Machines whose disk was repaired under a running process, and until when that process may still exit.
    pub repaired: BTreeMap<String, Duration>,
    /// Machines whose member exited because of its disk.
    pub stopped: BTreeSet<String>,
    /// The time of the latest start of any worker.
    pub worker_started: Duration,
}

impl Roster {
    pub fn new(plan: &Plan) -> Self {
        let members: BTreeSet<String> = plan.member_names().into_iter().take(plan.members).collect();
        let running = members.iter().map(|name| (name.clone(), None)).collect();
        Self { older: members.clone(), members, running, ..Self::default() }
    }

    /// A machine that is free for a new member.
    pub fn spare(&self, plan: &Plan) -> Option<String> {
        let used = |name: &String| {
            self.members.contains(name) || self.running.contains_key(name) || self.without_files.contains(name)
        };
        plan.member_names().into_iter().find(|name| !used(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::plan::Workload;

    #[test]
    fn a_machine_is_spare_once_its_member_was_removed_and_its_process_has_ended() {
        let plan = Plan { members: 3, spares: 0, ..Plan::draw(1, Workload::Locks) };
        let mut roster = Roster::new(&plan);
        assert_eq!(roster.spare(&plan), None);
        roster.members.remove("m2");
        assert_eq!(roster.spare(&plan), None, "its process still runs");
        roster.running.remove("m2");
        assert_eq!(roster.spare(&plan).as_deref(), Some("m2"));
        roster.without_files.insert("m2".to_owned());
        assert_eq!(roster.spare(&plan), None, "no member can start there");
    }
}
