//! Process and disk faults during a disk move. Each function returns whether its fault affected the move.

use super::testbed::Testbed;
use super::testbed::until_live;
use crate::history::Guarantee;
use crate::scenarios::disk_full::exits_with_advice;
use crate::scenarios::power_cut::cut_power;
use crate::verify;
use crate::verify::evidence::CRASH_IMAGES;
use crate::workload::Endpoints;
use anyhow::Context;
use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use sdm_test_processes::Scratch;
use std::ops::Range;
use std::time::Duration;

/// How long members keep running after their power is cut.
const LINGER_MS: Range<u64> = 0..300;

/// The largest jump of a wall clock.
const DAY_S: i64 = 86_400;

/// A member that has not responded in this time is not accepting connections.
const UNHEARD: Duration = Duration::from_secs(1);

/// A resumed worker repeats its reports every 2 s.
const LATE: Duration = Duration::from_secs(3);

impl Testbed<'_> {
    pub(super) fn power_fails(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        run: &Scratch,
        random: &mut StdRng,
    ) -> Result<bool> {
        let open = self.is_open(members, id);
        let linger = Duration::from_millis(random.random_range(LINGER_MS));
        cut_power(&mut self.cluster, &[0, 1, 2], linger, &run.path().join(CRASH_IMAGES))?;
        for node in &mut self.cluster.nodes {
            node.start()?;
        }
        self.is_moved(members, id);
        Ok(open)
    }

    pub(super) fn leader_is_killed(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let open = self.is_open(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("no such member")?;
        node.kill();
        node.start()?;
        self.is_moved(members, id);
        Ok(open)
    }

    /// Freezes the leader, with its connections open, until another leader has finished the move. After it resumes it
    /// must not serve stale reads.
    pub(super) fn leader_stands_still(&mut self, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let (paused, mut others) = self.without(leader)?;
        let open = self.is_open(&mut others, id);
        self.pause_member(leader, true)?;
        let moved = self.is_moved(&mut others, id).is_some();
        let successor = self.leader(&others)?;
        self.pause_member(leader, false)?;
        if moved {
            self.check_not_stale(&paused, id);
        }
        Ok(open && successor != leader)
    }

    fn pause_member(&mut self, number: usize, paused: bool) -> Result<()> {
        let node = self.cluster.nodes.get_mut(number).context("no such member")?;
        node.process().context("the member is not running")?.pause(paused)
    }

    /// Sets each member's wall clock to a different time until the move ends.
    pub(super) fn clocks_jump(&mut self, members: &mut Endpoints, id: &str, random: &mut StdRng) -> Result<bool> {
        for node in &self.cluster.nodes {
            // Large enough to be distinguishable from no jump.
            let seconds = random.random_range(60..=DAY_S);
            node.set_clock_ahead(if random.random() { seconds } else { -seconds })?;
        }
        let open = self.is_open(members, id);
        self.is_moved(members, id);
        for node in &self.cluster.nodes {
            node.set_clock_ahead(0)?;
        }
        Ok(open)
    }

    /// Fills the leader's disk so that it exits, and restarts it with free space after the move.
    pub(super) fn leader_has_no_space(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let node = self.cluster.nodes.get_mut(leader).context("no such member")?;
        node.fill_disk()?;
        exits_with_advice(node, &self.history);
        // It kept leading until its log needed more space.
        let open = self.is_open(members, id);
        self.is_moved(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("no such member")?;
        node.free_disk()?;
        node.start()?;
        Ok(open)
    }

    /// Freezes a member's file system until the move has finished and the status has reported it.
    pub(super) fn disk_is_frozen(&mut self, id: &str, random: &mut StdRng) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let number = (leader + random.random_range(0..2)) % self.cluster.nodes.len();
        let (_, mut others) = self.without(number)?;
        let open = self.is_open(&mut others, id);
        let _frozen = self.cluster.nodes.get(number).context("no such member")?.fs().freeze()?;
        self.is_moved(&mut others, id);
        self.await_not_counted(number, "stalled")?;
        Ok(open)
    }

    /// Exhausts the leader's file descriptors. It may keep running or exit. Afterwards the limit is lifted, or it is
    /// restarted as a service manager would do.
    pub(super) fn leader_has_no_descriptors(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let open = self.is_open(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("no such member")?;
        node.process().context("the member is not running")?.limit_files(true)?;
        let (one, _) = self.without(leader)?;
        let answered = self.runtime.block_on(async { tokio::time::timeout(UNHEARD, verify::status(&one)).await });
        self.is_moved(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("no such member")?;
        if node.death().is_some() {
            node.start()?;
        } else {
            node.process().context("the member is not running")?.limit_files(false)?;
        }
        Ok(open && !matches!(answered, Ok(Ok(_))))
    }

    /// Kills the worker with its I/O processes, and restarts it.
    pub(super) fn worker_is_killed(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        copying: &v1::Attempt,
    ) -> Result<bool> {
        self.start_worker(self.worker(copying)?)?;
        let moved = self.is_moved(members, id);
        Ok(moved.is_some_and(|moved| moved.attempts > copying.number))
    }

    /// Freezes the worker until another has done its work. This affects the move if it needed another attempt.
    pub(super) fn worker_stands_still(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        copying: &v1::Attempt,
    ) -> Result<bool> {
        let worker = self.cluster.workers.get(self.worker(copying)?).context("no such worker")?;
        worker.pause(true)?;
        let moved = self.is_moved(members, id);
        worker.pause(false)?;
        // Its late work must finish before the checks begin.
        if let Err(why) = self.runtime.block_on(until_live(members, &copying.worker)) {
            self.history.violated(Guarantee::Serves, format!("the paused worker did not reconnect: {why}"));
        }
        std::thread::sleep(LATE);
        Ok(moved.is_some_and(|moved| moved.attempts > copying.number))
    }
}
