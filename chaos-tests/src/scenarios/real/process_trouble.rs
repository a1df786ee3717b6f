//! Trouble of processes and their disks: killed, without power, without space, standing still.

use super::stage::Stage;
use super::stage::until_live;
use crate::harness::run_dir::RunFolder;
use crate::history::Promise;
use crate::scenarios::disk_full::stops_with_advice;
use crate::scenarios::power_cut::cut_power;
use crate::verify;
use crate::verify::evidence::CRASH_IMAGES;
use crate::workload::Endpoints;
use anyhow::Context;
use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use std::ops::Range;
use std::time::Duration;

/// How long the processes of members run on without power, in milliseconds.
const LINGER_MS: Range<u64> = 0..300;

/// How far a wall clock jumps at most, in seconds.
const DAY_S: i64 = 86_400;

/// After so long a member that accepts no connection will not answer.
const UNHEARD: Duration = Duration::from_secs(1);

/// A worker that woke up repeats its reports every 2 s.
const LATE: Duration = Duration::from_secs(3);

impl Stage<'_> {
    /// The power of all members fails.
    pub(super) fn power_fails(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        run: &RunFolder,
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

    /// The leader is killed, and started again at once.
    pub(super) fn leader_is_killed(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let open = self.is_open(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("a member that nobody made")?;
        node.kill();
        node.start()?;
        self.is_moved(members, id);
        Ok(open)
    }

    /// The leader stands still, its connections open, until another has led the move to its end; then it goes on where it
    /// was, and must not tell what was true then.
    pub(super) fn leader_stands_still(&mut self, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let (paused, mut others) = self.without(leader)?;
        let open = self.is_open(&mut others, id);
        self.pause_member(leader, true)?;
        let moved = self.is_moved(&mut others, id).is_some();
        let successor = self.leader(&others)?;
        self.pause_member(leader, false)?;
        if moved {
            self.tells_of_now(&paused, id);
        }
        Ok(open && successor != leader)
    }

    fn pause_member(&mut self, number: usize, paused: bool) -> Result<()> {
        let node = self.cluster.nodes.get_mut(number).context("a member that nobody made")?;
        node.process().context("a member that does not run")?.pause(paused)
    }

    /// The wall clocks jump, each another way, and back when the move is over.
    pub(super) fn clocks_jump(&mut self, members: &mut Endpoints, id: &str, random: &mut StdRng) -> Result<bool> {
        for node in &self.cluster.nodes {
            // Far enough off to be told from none at all.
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

    /// The leader's disk is full, so it stops; the others go on, and it comes back when there is room.
    pub(super) fn leader_has_no_space(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let node = self.cluster.nodes.get_mut(leader).context("a member that nobody made")?;
        node.fill_disk()?;
        stops_with_advice(node, &self.history);
        // Until its log needed more space it went on leading.
        let open = self.is_open(members, id);
        self.is_moved(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("a member that nobody made")?;
        node.free_disk()?;
        node.start()?;
        Ok(open)
    }

    /// The leader can open nothing and be called by nobody new. It goes on, or ends and another leads; when it may open
    /// files again it serves, or is started as a service manager would.
    pub(super) fn leader_has_no_descriptors(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let open = self.is_open(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("a member that nobody made")?;
        node.process().context("a member that does not run")?.limit_files(true)?;
        let (one, _) = self.without(leader)?;
        let answered = self.runtime.block_on(async { tokio::time::timeout(UNHEARD, verify::status(&one)).await });
        self.is_moved(members, id);
        let node = self.cluster.nodes.get_mut(leader).context("a member that nobody made")?;
        if node.death().is_some() {
            node.start()?;
        } else {
            node.process().context("a member that does not run")?.limit_files(false)?;
        }
        Ok(open && !matches!(answered, Ok(Ok(_))))
    }

    /// The worker is killed with all that it started, and begins anew.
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

    /// The worker stands still, and goes on when another has done its work. It is trouble for the move when another attempt
    /// had to be made.
    pub(super) fn worker_stands_still(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        copying: &v1::Attempt,
    ) -> Result<bool> {
        let worker = self.cluster.workers.get(self.worker(copying)?).context("a worker that nobody started")?;
        worker.pause(true)?;
        let moved = self.is_moved(members, id);
        worker.pause(false)?;
        // What it does when it wakes up must be over before anybody looks.
        if let Err(why) = self.runtime.block_on(until_live(members, &copying.worker)) {
            self.history.violated(Promise::Serves, format!("it stood still and does not come back: {why}"));
        }
        std::thread::sleep(LATE);
        Ok(moved.is_some_and(|moved| moved.attempts > copying.number))
    }
}
