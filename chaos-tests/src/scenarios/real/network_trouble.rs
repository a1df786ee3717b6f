//! Trouble between hosts: who does not hear whom, and how slowly.

use super::stage::MEMBERS;
use super::stage::Stage;
use crate::history::Promise;
use crate::verify;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::has_ended;
use crate::workload::transactions;
use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use std::ops::Range;
use std::time::Duration;

/// How long large packets are lost, in milliseconds: through some elections.
const LARGE_LOST_MS: Range<u64> = 3_000..12_000;

impl Stage<'_> {
    /// The leader hears no other member. It is trouble for the move when another member leads before that is over.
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
        if let Ok(told) = self.runtime.block_on(verify::status(&alone)) {
            anyhow::ensure!(!told.has_quorum || successor == leader, "the bridge loses nothing: {told:?}");
        }
        self.tells_of_now(&alone, id);
        self.lan.heal()?;
        Ok(open && successor != leader)
    }

    /// The leader hears everybody, and nobody hears it: it learns of its successor from those who ask for votes.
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

    /// Everything takes long; what a link's queue cannot hold is sent again.
    pub(super) fn links_are_slow(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let open = self.is_open(members, id);
        self.lan.slow_down()?;
        self.is_moved(members, id);
        self.lan.speed_up()?;
        Ok(open)
    }

    /// Some packets are lost, and sent again by the kernel, which waits the longer the more are lost.
    pub(super) fn links_are_lossy(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let open = self.is_open(members, id);
        self.lan.lose_packets()?;
        self.is_moved(members, id);
        self.lan.lose_no_packets()?;
        Ok(open)
    }

    /// Everything comes late, and in order. Connections are reset at first and at last.
    pub(super) fn links_are_late(&mut self, members: &mut Endpoints, id: &str) -> Result<bool> {
        let open = self.is_open(members, id);
        let late = self.lan.make_late()?;
        self.is_moved(members, id);
        anyhow::ensure!(late.passed() > 0, "nothing went through the proxies");
        Ok(open)
    }

    /// Some link on the way lets small packets through alone, and tells nobody: what is short is heard, and the rest is sent again in vain.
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

    /// The worker that pulls the disk and the one that sends it do not hear each other, until an attempt has failed for it.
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

    /// A member that no longer leads, or hears no majority, may say nothing of a move that is over. What it says must be
    /// of now.
    pub(super) fn tells_of_now(&self, member: &Endpoints, id: &str) {
        let call = |channel| {
            let request = v1::GetTransactionRequest { id: id.to_owned() };
            async move { transactions(channel).get_transaction(request).await }
        };
        if let Answer::Done(v1::GetTransactionResponse { transaction: Some(told), .. }) =
            self.runtime.block_on(member.ask(call))
            && !has_ended(&told)
        {
            let what = format!("{} told an old state: {told:?}", member.address());
            self.history.violated(Promise::Linearizable, what);
        }
    }

    /// One member, and the others.
    pub(super) fn without(&self, number: usize) -> Result<(Endpoints, Endpoints)> {
        let mut members = self.members(0)?.each();
        let one = members.remove(number);
        let others: Vec<String> = members.iter().map(|member| member.address().to_owned()).collect();
        let _context = self.runtime.enter();
        Ok((one, Endpoints::new(&others, 0)?))
    }
}
