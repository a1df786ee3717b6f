//! Who is a member of the simulated cluster, as far as whoever changes the membership was told, and which machines are to
//! run one. A member's process is not started again by itself: its machine looks here.

use crate::sim::plan::Plan;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

/// The machines for members, and what is known of each.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    /// Members of the cluster.
    pub members: BTreeSet<String>,
    /// Machines that are to run one, and through whom it joins; None: as the founder, or through the founder.
    pub running: BTreeMap<String, Option<String>>,
    /// Members whose removal was asked for: their processes may end by themselves.
    pub leaving: BTreeSet<String>,
    /// Machines whose next process is one of an earlier build; every later one is of the newest.
    pub older: BTreeSet<String>,
    /// Machines whose process is one of an earlier build.
    pub outdated: BTreeSet<String>,
    /// Members whose disk fails: their processes may end by themselves.
    pub sick: BTreeSet<String>,
    /// Machines whose disk takes no new files: who runs there goes on, and nobody can begin there.
    pub without_files: BTreeSet<String>,
    /// Machines whose disk was mended under a process, and until when that may still end because of it.
    pub mended: BTreeMap<String, Duration>,
    /// Machines whose member has ended because of its disk.
    pub stopped: BTreeSet<String>,
}

impl Roster {
    /// At the start: the first so many.
    pub fn new(plan: &Plan) -> Self {
        let members: BTreeSet<String> = plan.member_names().into_iter().take(plan.members).collect();
        let running = members.iter().map(|name| (name.clone(), None)).collect();
        Self { older: members.clone(), members, running, ..Self::default() }
    }

    /// A machine that runs no member and is to run none.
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
        assert_eq!(roster.spare(&plan), None, "nobody can begin there");
    }
}
