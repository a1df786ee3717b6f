//! A client that changes the membership during faults. It adds members on empty disks, under old or new names; removes
//! members, running or not, including the leader; and transfers leadership. Every change is followed to completion.

use crate::sim::hosts::Ended;
use crate::sim::hosts::network::SimTransport;
use crate::sim::plan::pick;
use crate::sim::shared::Shared;
use crate::workload::Answer;
use crate::workload::Endpoints;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_client::services::cluster;
use sdm_proto::wire::v1;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

use crate::sim::shared::Phase;

pub const NAME: &str = "membership";

/// With only two members, every fault would stop the cluster.
const MEMBERS_MIN: usize = 3;

const TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct MembershipClient {
    shared: Arc<Shared>,
    members: Endpoints,
    random: StdRng,
}

pub async fn host(shared: Arc<Shared>) -> Ended {
    shared.wait_for(Phase::Working).await;
    let transport = SimTransport::of(NAME, &shared.cuts);
    let members = Endpoints::over(&transport, &shared.plan.addresses(), 0)?;
    let random = StdRng::seed_from_u64(shared.plan.seed ^ 0x006d_656d_6265_7273);
    let mut client = MembershipClient { shared: shared.clone(), members, random };
    // Each new leader restarts the sessions, and block domains need workers that are lost.
    while shared.works() && !shared.plan.has_luns() {
        let pause = Duration::from_millis(client.random.random_range(1_500..9_000));
        let _ = tokio::time::timeout(pause, shared.wait_for(Phase::Healing)).await;
        if shared.works() {
            client.step().await;
        }
    }
    shared.finished.send_modify(|finished| *finished += 1);
    shared.wait_for(Phase::Over).await;
    Ok(())
}

impl MembershipClient {
    fn event(&self, kind: &str, f: &str, key: &str, value: serde_json::Value) {
        self.shared.history.event(kind, NAME, f, key, value);
    }

    async fn step(&mut self) {
        let (members, spare) = {
            let roster = self.shared.roster();
            (roster.members.clone(), roster.spare(&self.shared.plan))
        };
        let choice = self.random.random_range(0..4);
        match spare {
            _ if choice == 0 => self.hand_over().await,
            Some(spare) => self.add(&spare).await,
            None if members.len() > MEMBERS_MIN => self.remove().await,
            None => self.hand_over().await,
        }
    }

    fn some_member(&mut self) -> String {
        let members: Vec<String> = self.shared.roster().members.iter().cloned().collect();
        pick(&mut self.random, &members).clone()
    }

    /// Asks for a leadership transfer, which the cluster may refuse.
    async fn hand_over(&mut self) {
        let to = self.some_member();
        self.event("invoke", "hand-over", &to, json!(null));
        let call = |channel| {
            let request = v1::TransferLeaderRequest { to: to.clone(), from: String::new() };
            async move { cluster(channel).transfer_leader(request).await }
        };
        let answer = self.members.try_call(call).await;
        let kind = match &answer {
            Answer::Done(done) => {
                self.shared.coverage().add("leadership-handed-over", u64::from(done.changed));
                "ok"
            }
            Answer::Refused(_) => "fail",
            Answer::Unknown(_) => "info",
        };
        self.event(kind, "hand-over", &to, json!(format!("{answer:?}")));
    }

    /// Starts a member on an empty disk and waits until it is a voter.
    async fn add(&mut self, name: &str) {
        let via = self.some_member();
        if let Some(disk) = self.shared.disks.get(name) {
            disk.replace();
        }
        self.event("invoke", "add", name, json!({ "via": via }));
        {
            let mut roster = self.shared.roster();
            roster.leaving.remove(name);
            roster.running.insert(name.to_owned(), Some(via));
        }
        self.shared.roster_changed();
        while !self.votes(name).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.shared.roster().members.insert(name.to_owned());
        self.shared.coverage().count("member-added");
        self.event("ok", "add", name, json!(null));
    }

    async fn votes(&mut self, name: &str) -> bool {
        let call = |channel| async move { cluster(channel).get_status(v1::GetStatusRequest {}).await };
        let Answer::Done(status) = self.members.call(TIMEOUT, call).await.0 else { return false };
        if !status.has_quorum {
            self.members.rotate().await;
            return false;
        }
        let voter = |member: &&v1::Member| matches!(member.role.as_str(), "leader" | "follower");
        status.members.iter().filter(voter).any(|member| member.name == name && member.reachable)
    }

    async fn remove(&mut self) {
        let leader = self.shared.leader().filter(|name| self.shared.roster().members.contains(name));
        let name = match leader {
            Some(leader) if self.random.random_range(0..3) == 0 => leader,
            _ => self.some_member(),
        };
        self.event("invoke", "remove", &name, json!(null));
        self.shared.roster().leaving.insert(name.clone());
        let mut is_open = false;
        loop {
            let call = |channel| {
                let request = v1::RemoveMemberRequest { member: name.clone() };
                async move { cluster(channel).remove_member(request).await }
            };
            // A removal has no request id, so an overlapping copy could remove a later member of the same name.
            let (answer, again) = self.members.call_in_turn(TIMEOUT, call).await;
            is_open |= again;
            match answer {
                Answer::Done(_) => break,
                // No other copy of the request is in flight.
                Answer::Refused(refusal) if !is_open => {
                    self.shared.roster().leaving.remove(&name);
                    self.event("fail", "remove", &name, json!(refusal.to_string()));
                    return;
                }
                _ => is_open = true,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.shared.roster().members.remove(&name);
        self.shared.coverage().count("member-removed");
        self.event("ok", "remove", &name, json!(null));
    }
}
