//! Checks the claim "tolerates N failures". Each round half breaks the cluster and requires it to serve. At a random
//! moment it reads the status of a random member, kills as many members as that tolerates, and requires the cluster to
//! serve again. The other faults have ended by then, because no status can foresee a new one.

use crate::history::Guarantee;
use crate::sim::fault::Fault;
use crate::sim::fault::Firewall;
use crate::sim::hosts::Ended;
use crate::sim::hosts::network::SimTransport;
use crate::sim::plan::pick;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::verify::status;
use crate::workload::Answer;
use crate::workload::Endpoints;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use sdm_client::services::locks;
use sdm_proto::wire::v1;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub const NAME: &str = "drill";

const ROUNDS: usize = 2;

/// The time in which a connected majority must serve a request.
const SERVE_TIME: Duration = Duration::from_secs(10);

/// The syncs that a failover may add to that: one under way, the votes of the candidate and the voters, a truncation,
/// the leader's first entry and the request. A second election repeats some of them.
const FAILOVER_SYNCS: u32 = 10;

/// When the status is read after the fault. It must have noticed any fault by the first of these times.
const READ_AFTER_MS: Range<u64> = 10_000..16_000;

const SLOW_SYNC_MS: Range<u64> = 500..3_001;

const HEAL_TIME: Duration = Duration::from_secs(60);

const PAUSE: Duration = Duration::from_millis(400);

/// The shortest lease of a session. A leader keeps it a little longer.
const SESSION_MS: u64 = 3_000;

struct Drill {
    shared: Arc<Shared>,
    members: Endpoints,
    random: StdRng,
    sessions: u32,
}

pub async fn host(shared: Arc<Shared>) -> Ended {
    shared.wait_for(Phase::Drilling).await;
    if *shared.phase.borrow() == Phase::Drilling {
        let members = Endpoints::over(&SimTransport::of(NAME, &shared.cuts), &shared.plan.addresses(), 0)?;
        let random = StdRng::seed_from_u64(shared.plan.seed ^ 0x0064_7269_6c6c);
        let mut drill = Drill { shared: shared.clone(), members, random, sessions: 0 };
        if let Err(why) = drill.run().await {
            shared.violated(Guarantee::Serves, why);
        }
        shared.drill_faults.send_replace(Vec::new());
        // The final checks must not find the drill's sessions.
        tokio::time::sleep(Duration::from_millis(2 * SESSION_MS)).await;
        shared.enter(Phase::Checking);
    }
    shared.wait_for(Phase::Over).await;
    Ok(())
}

impl Drill {
    async fn run(&mut self) -> Result<(), String> {
        for _ in 0..ROUNDS {
            let healthy = self.heal().await?;
            self.round(&healthy).await?;
        }
        self.heal().await.map(drop)
    }

    /// Ends all faults, and waits until each member reports the full tolerance.
    async fn heal(&mut self) -> Result<v1::GetStatusResponse, String> {
        self.shared.drill_faults.send_replace(Vec::new());
        let begun = Instant::now();
        let members = self.shared.current_members(&self.members);
        let full = (members.len() - 1) / 2;
        let mut last = v1::GetStatusResponse::default();
        for member in &members {
            loop {
                tokio::time::sleep(PAUSE).await;
                match status(member).await {
                    Ok(status) if status.tolerated_failures == u32::try_from(full).ok() && is_all_ok(&status) => {
                        last = status;
                        break;
                    }
                    answer if begun.elapsed() > HEAL_TIME => {
                        let checks = answer.map(|status| status.checks);
                        return Err(format!("without faults, the status does not tolerate {full}: {checks:?}"));
                    }
                    _ => {}
                }
            }
        }
        Ok(last)
    }

    async fn round(&mut self, healthy: &v1::GetStatusResponse) -> Result<(), String> {
        let mut faults = self.partial_faults(healthy);
        self.shared.drill_faults.send_replace(faults.clone());
        let read_at = Instant::now() + Duration::from_millis(self.random.random_range(READ_AFTER_MS));
        while Instant::now() < read_at {
            self.write(SERVE_TIME).await.map_err(|why| format!("with {faults:?}, {why}"))?;
            tokio::time::sleep(PAUSE).await;
        }

        let member = pick(&mut self.random, &self.shared.current_members(&self.members)).clone();
        // A member that is blocked or cut off claims nothing.
        let Ok(status) = status(&member).await else { return Ok(()) };
        let Some(tolerated) = status.tolerated_failures else { return Ok(()) };
        self.shared.coverage().count("tolerance-read");
        let mut victims: Vec<_> = status.members.iter().filter(|member| member.state == "ok").collect();
        victims.shuffle(&mut self.random);
        if self.random.random() {
            victims.sort_by_key(|member| member.name != status.leader);
        }
        let victims: Vec<String> = victims.iter().take(tolerated as usize).map(|member| member.name.clone()).collect();
        if victims.is_empty() {
            return Ok(());
        }
        let sync_time = match faults.first() {
            Some(Fault::SlowDisk(_, time)) => *time,
            _ => Duration::ZERO,
        };
        let how = if self.random.random() { "kill" } else { "power-cut" };
        faults.push(Fault::Down(how, victims));
        self.shared.drill_faults.send_replace(faults.clone());
        tokio::time::sleep(PAUSE).await;
        self.shared.coverage().count("tolerated-members-killed");
        let served = self.write(SERVE_TIME + FAILOVER_SYNCS * sync_time).await;
        served.map_err(|why| format!("{} tolerated {tolerated}, but with {faults:?}, {why}", status.answered_by))
    }

    /// Faults that leave a connected majority which can write its disks.
    fn partial_faults(&mut self, healthy: &v1::GetStatusResponse) -> Vec<Fault> {
        let mut names: Vec<String> = healthy.members.iter().map(|member| member.name.clone()).collect();
        names.shuffle(&mut self.random);
        if self.random.random() {
            names.sort_by_key(|name| *name != healthy.leader);
        }
        let [first, second, ..] = names.as_slice() else { return Vec::new() };
        match self.random.random_range(0..5) {
            0 => vec![Fault::BlockedPort(first.clone(), Firewall::Drops)],
            1 => vec![Fault::BlockedPort(first.clone(), Firewall::Rejects)],
            2 => vec![Fault::StalledDisk(first.clone())],
            3 => {
                let links = BTreeSet::from([(first.clone(), second.clone()), (second.clone(), first.clone())]);
                vec![Fault::Cut("bridge", links)]
            }
            _ => {
                let time = Duration::from_millis(self.random.random_range(SLOW_SYNC_MS));
                names.iter().map(|name| Fault::SlowDisk(name.clone(), time)).collect()
            }
        }
    }

    /// Commits one entry as a client with all endpoints does.
    async fn write(&mut self, time: Duration) -> Result<(), String> {
        self.sessions += 1;
        let nonce = format!("{NAME}-{}", self.sessions);
        let request = v1::OpenSessionRequest { label: NAME.to_owned(), ttl_ms: SESSION_MS, nonce };
        let call = |channel| {
            let request = request.clone();
            async move { locks(channel).open_session(request).await }
        };
        match tokio::time::timeout(time, self.members.call(time, call)).await {
            Ok((Answer::Done(_), _)) => Ok(()),
            Ok((answer, _)) => Err(format!("a request failed: {answer:?}")),
            Err(_) => Err(format!("a request was not served within {time:?}")),
        }
    }
}

fn is_all_ok(status: &v1::GetStatusResponse) -> bool {
    let has_broken_link = status.checks.iter().any(|check| check.code == "MEMBERS_DISCONNECTED");
    !has_broken_link && status.members.iter().all(|member| member.state == "ok")
}
