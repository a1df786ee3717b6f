//! Tests members that run but are half broken: the cluster keeps serving, and the status does not count them.

use crate::cluster::Cluster;
use crate::cluster::TIMEOUT;
use crate::cluster::open_session_for;
use sdm_coordinator::Start;
use sdm_proto::status::from_status;
use sdm_proto::values::RaftTiming;
use sdm_proto::wire::v1;
use sdm_test_member::SimulatedDisk;
use std::time::Duration;
use tokio::time::Instant;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three members with the default timers on simulated disks. Returns the leader, and then the followers.
async fn three_members(witness: Option<&str>) -> (Cluster, [&'static str; 3]) {
    let mut cluster = Cluster::new();
    cluster.timing = RaftTiming::default();
    for name in NAMES {
        cluster.disks.insert(name.to_owned(), SimulatedDisk::new());
        let start = if name == "a" { Start::Bootstrap } else { Start::Join("a:7400".to_owned()) };
        let mut config = cluster.config(name, start);
        config.is_witness = witness == Some(name);
        cluster.start_as(name, config);
        cluster.core(name).await;
    }
    let status = cluster.status_until("a", |status| status.tolerated_failures == Some(1)).await;
    let mut names = NAMES;
    names.sort_by_key(|name| *name != status.leader);
    (cluster, names)
}

async fn commit(cluster: &Cluster, through: &str, nonce: &str) {
    let command = open_session_for(nonce, 600_000);
    cluster.core(through).await.propose(command, Instant::now() + TIMEOUT).await.unwrap();
}

fn check<'a>(status: &'a v1::GetStatusResponse, code: &str) -> Option<&'a v1::HealthCheck> {
    status.checks.iter().find(|check| check.code == code)
}

/// Waits for a hint with these words. A status gives another one if a peer's answer is late.
async fn no_quorum_hint(cluster: &mut Cluster, name: &str, words: &str) -> String {
    let has_words = |check: &v1::HealthCheck| check.hint.contains(words);
    let status = cluster.status_until(name, |status| check(status, "NO_QUORUM").is_some_and(has_words)).await;
    check(&status, "NO_QUORUM").unwrap().hint.clone()
}

fn member<'a>(status: &'a v1::GetStatusResponse, name: &str) -> &'a v1::Member {
    status.members.iter().find(|member| member.name == name).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_can_send_but_cannot_be_reached_hands_over() {
    let (mut cluster, [leader, one, other]) = three_members(None).await;
    for follower in [one, other] {
        cluster.network.block(follower, leader);
    }
    commit(&cluster, one, "blocked").await;
    let status = cluster.status_until(other, |status| status.has_quorum).await;
    assert_eq!((status.tolerated_failures, member(&status, leader).state.as_str()), (Some(0), "unreachable"));

    let hint = no_quorum_hint(&mut cluster, leader, "leads a majority").await;
    assert!(hint.contains(&format!("reaches {leader}:7400")), "{hint}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_a_stalled_disk_does_not_count() {
    let (mut cluster, [leader, stalled, other]) = three_members(None).await;
    cluster.disks[stalled].hold_syncs();
    commit(&cluster, leader, "stalled").await;
    for name in NAMES {
        // A late ping also lowers the count, so wait for the cause too.
        let has_stalled = |status: &v1::GetStatusResponse| member(status, stalled).state == "stalled";
        let status =
            cluster.status_until(name, |status| status.tolerated_failures == Some(0) && has_stalled(status)).await;
        assert!(check(&status, "MEMBER_DISK_STALLED").unwrap().message.contains(&format!("member {stalled} ")));
        assert!(member(&status, stalled).state == "stalled" && member(&status, stalled).lag > 0, "{status:#?}");
    }
    let removal = cluster.client(leader).remove_member(v1::RemoveMemberRequest { member: other.to_owned() }).await;
    assert_eq!(from_status(&removal.unwrap_err()).reason, "QUORUM_WOULD_BE_LOST");

    // The leader still confirms reads, because heartbeats need no sync.
    cluster.kill(other);
    let names_the_sync = |status: &v1::GetStatusResponse| {
        check(status, "NO_QUORUM").is_some_and(|check| check.hint.contains("has not finished"))
    };
    let status = cluster.status_until(leader, |status| status.has_lost_quorum() && names_the_sync(status)).await;
    let hint = &check(&status, "NO_QUORUM").unwrap().hint;
    assert!(hint.contains("do not restore"), "{hint}");

    cluster.disks[stalled].release_syncs();
    commit(&cluster, stalled, "released").await;
    cluster.status_until(leader, |status| status.has_quorum && member(status, stalled).state == "ok").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_stalled_disk_hands_over_and_then_refuses_at_once() {
    let (mut cluster, [leader, one, _]) = three_members(None).await;
    cluster.disks[leader].hold_syncs();
    commit(&cluster, one, "stalled").await;
    let has_stalled = |status: &v1::GetStatusResponse| member(status, leader).state == "stalled";
    cluster.status_until(one, |status| status.has_quorum && status.leader != leader && has_stalled(status)).await;
    commit(&cluster, one, "handed over").await;
    let refusal = cluster.core(leader).await.read(Instant::now() + TIMEOUT).await.unwrap_err();
    assert_eq!(refusal.reason, "MEMBER_DISK_STALLED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_answers_but_gets_no_entries_does_not_count() {
    let (mut cluster, [leader, cut_off, other]) = three_members(None).await;
    cluster.network.block(leader, cut_off);
    let status = cluster.status_until(other, |status| member(status, cut_off).state == "behind").await;
    assert!(status.tolerated_failures == Some(0) && check(&status, "MEMBER_BEHIND").is_some(), "{status:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_cut_off_from_the_leader_names_that_link() {
    let (mut cluster, [leader, cut_off, other]) = three_members(None).await;
    cluster.network.cut(leader, cut_off);
    let hint = no_quorum_hint(&mut cluster, cut_off, "follows the leader").await;
    assert!(hint.starts_with(&format!("{other} follows the leader {leader}, so use another endpoint")), "{hint}");
    assert!(hint.ends_with(&format!("{leader}:7400")), "{hint}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_that_cannot_reach_each_other_cannot_replace_the_leader() {
    let (mut cluster, [leader, one, other]) = three_members(None).await;
    cluster.network.cut(one, other);
    let is_reported = |status: &v1::GetStatusResponse| check(status, "MEMBERS_DISCONNECTED").is_some();
    cluster.status_until(leader, |status| status.tolerated_failures == Some(0) && is_reported(status)).await;
    cluster.network.heal();
    cluster.status_until(leader, |status| status.tolerated_failures == Some(1) && status.checks.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disks_are_reported_and_still_elect_a_leader() {
    let (mut cluster, [leader, one, other]) = three_members(None).await;
    for name in NAMES {
        cluster.disks[name].slow_syncs(Duration::from_secs(3));
    }
    for nonce in 0..5 {
        commit(&cluster, one, &nonce.to_string()).await;
    }
    let status = cluster.status_until(one, |status| status.tolerated_failures == Some(1)).await;
    assert!(check(&status, "MEMBER_DISK_SLOW").unwrap().message.contains("takes 3."), "{status:#?}");
    cluster.kill(leader);
    commit(&cluster, other, "elected").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_leads_only_while_no_other_member_can() {
    // The founder is the first leader.
    let (mut cluster, _) = three_members(Some("a")).await;
    let leader =
        cluster.status_until("a", |status| status.has_quorum && ["b", "c"].contains(&&*status.leader)).await.leader;
    let other = if leader == "b" { "c" } else { "b" };

    // Only the witness has all entries when the leader dies.
    cluster.network.cut(&leader, other);
    commit(&cluster, &leader, "on two members").await;
    cluster.kill(&leader);
    commit(&cluster, other, "after the failover").await;
    let status = cluster.status_until(other, |status| status.has_quorum && status.leader == other).await;
    assert!(member(&status, "a").witness && !member(&status, other).witness);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_does_not_run_against_a_successor_with_a_slow_disk() {
    let (mut cluster, _) = three_members(None).await;
    // Within a term, the candidate with the highest id wins.
    let transfer = |to: &str| v1::TransferLeaderRequest { to: to.to_owned(), from: String::new() };
    cluster.client("a").transfer_leader(transfer("c")).await.unwrap();
    cluster.kill("b");
    cluster.disks["a"].slow_syncs(Duration::from_secs(3));
    for nonce in 0..6 {
        commit(&cluster, "c", &nonce.to_string()).await;
    }
    let term = cluster.status_until("c", |status| check(status, "MEMBER_DISK_SLOW").is_some()).await.term;
    // The call may time out before the election ends.
    _ = cluster.client("c").transfer_leader(transfer("a")).await;
    let status = cluster.status_until("c", |status| status.has_quorum && status.term > term).await;
    assert_eq!(status.leader, "a");
}
