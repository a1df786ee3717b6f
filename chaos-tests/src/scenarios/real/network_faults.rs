//! Network faults during a disk move. Each function returns whether its fault affected the move.

use super::testbed::MEMBERS;
use super::testbed::Testbed;
use crate::history::Guarantee;
use crate::verify;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::has_ended;
use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::transactions;
use sdm_proto::wire::v1;
use std::ops::Range;
use std::time::Duration;

/// Long enough for several elections.
const LARGE_LOST_MS: Range<u64> = 3_000..12_000;

impl Testbed<'_> {
    /// Partitions the leader from the other members. This affects the move if another member takes over before it ends.
    pub(super) fn leader_alone(&mut self, id: &str, copying: &v1::Attempt, random: &mut StdRng) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let mut apart = vec![leader];
        if random.random() {
            apart.push(MEMBERS + self.worker(copying)?);
        }
        let (alone, mut others) = self.without(leader)?;
        let open = self.is_open(&mut others, id);
        self.lan.part(&apart)?;
        self.is_moved(&mut others, id);
        let successor = self.leader(&others)?;
        if let Ok(response) = self.runtime.block_on(verify::status(&alone)) {
            anyhow::ensure!(!response.has_quorum || successor == leader, "the partition has no effect: {response:?}");
        }
        self.check_not_stale(&alone, id);
        self.lan.heal()?;
        Ok(open && successor != leader)
    }

    /// Drops the leader's outgoing packets. It learns of its successor from their vote requests.
    pub(super) fn leader_unheard(&mut self, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let (_, mut others) = self.without(leader)?;
        let open = self.is_open(&mut others, id);
        self.lan.mute(leader)?;
        self.is_moved(&mut others, id);
        let successor = self.leader(&others)?;
        self.lan.heal()?;
        Ok(open && successor != leader)
    }

    /// Blocks the leader's port for the other hosts. Its heartbeats still arrive, so it must hand over.
    pub(super) fn leader_is_blocked(&mut self, id: &str) -> Result<bool> {
        let leader = self.leader(&self.members(0)?)?;
        let (_, mut others) = self.without(leader)?;
        let open = self.is_open(&mut others, id);
        self.lan.block_port(leader)?;
        self.is_moved(&mut others, id);
        self.await_not_counted(leader, "unreachable")?;
        self.lan.unblock_port()?;
        Ok(open)
    }

    /// Limits the bandwidth of all links.
    pub(super) fn links_are_slow(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let open = self.is_open(members, id);
        self.lan.slow_down()?;
        self.is_moved(members, id);
        self.lan.speed_up()?;
        Ok(open)
    }

    /// Drops random packets, which makes TCP back off.
    pub(super) fn links_are_lossy(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let open = self.is_open(members, id);
        self.lan.lose_packets()?;
        self.is_moved(members, id);
        self.lan.lose_no_packets()?;
        Ok(open)
    }

    /// Delays all traffic without reordering it. Connections are reset at the start and at the end.
    pub(super) fn links_are_late(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let open = self.is_open(members, id);
        let late = self.lan.make_late()?;
        self.is_moved(members, id);
        anyhow::ensure!(late.passed() > 0, "no traffic went through the delay proxies");
        Ok(open)
    }

    /// Silently drops large packets, like a path MTU black hole.
    pub(super) fn large_packets_are_lost(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        random: &mut StdRng,
    ) -> Result<bool> {
        let open = self.is_open(members, id);
        self.lan.lose_large_packets()?;
        std::thread::sleep(Duration::from_millis(random.random_range(LARGE_LOST_MS)));
        self.lan.lose_no_large_packets()?;
        self.is_moved(members, id);
        Ok(open)
    }

    /// Partitions the two workers of a copy from each other until an attempt has failed.
    pub(super) fn workers_are_separated(
        &mut self,
        members: &mut Endpoints,
        id: &str,
        copying: &v1::Attempt,
    ) -> Result<bool> {
        self.lan.separate(MEMBERS, MEMBERS + 1)?;
        let failed = self.fails(members, id, copying)?;
        self.lan.heal()?;
        self.is_moved(members, id);
        Ok(failed)
    }

    /// A deposed or isolated member may fail to answer for a finished move, but must not report it as unfinished.
    pub(super) fn check_not_stale(&self, member: &Endpoints, id: &str) {
        let call = |channel| {
            let request = v1::GetTransactionRequest { id: id.to_owned() };
            async move { transactions(channel).get_transaction(request).await }
        };
        if let Answer::Done(v1::GetTransactionResponse { transaction: Some(response), .. }) =
            self.runtime.block_on(member.try_call(call))
            && !has_ended(&response)
        {
            let what = format!("{} returned a stale transaction: {response:?}", member.address());
            self.history.violated(Guarantee::Linearizable, what);
        }
    }

    /// Clients for one member, and for all the others.
    pub(super) fn without(&self, number: usize) -> Result<(Endpoints, Endpoints)> {
        let mut members = self.members(0)?.each();
        let one = members.remove(number);
        let others: Vec<String> = members.iter().map(|member| member.address().to_owned()).collect();
        let _context = self.runtime.enter();
        Ok((one, Endpoints::new(&others, 0)?))
    }
}
