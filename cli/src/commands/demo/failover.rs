//! Moves a disk, kills the leader during the copy, and waits for the move to commit.

use super::cluster::DemoCluster;
use super::cluster::MEMBERS;
use super::cluster::Readiness;
use super::steps::DISK;
use crate::commands::common::show;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::bytes_text;
use crate::output::percent_text;
use sdm_client::TransactionEvent;
use sdm_client::TransactionWatch;
use sdm_client::new_request_id;
use sdm_client::outcome_of;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::WatchTransactionResponse;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;

pub struct MoveResult {
    /// The committed move.
    pub transaction: v1::Transaction,
    /// `None` if the move finished before the leader could be killed.
    pub killed: Option<Failover>,
}

pub struct Failover {
    pub victim: String,
    pub successor: String,
}

/// Waits for a leader that has a quorum, and returns its name and term.
pub async fn leader_of(demo: &mut DemoCluster) -> Result<(String, u64), Failure> {
    demo.wait_until("a leader", async |context| leader_other_than(context, "").await).await
}

async fn leader_other_than(context: &Context, dead: &str) -> Readiness<(String, u64)> {
    match status_of(context).await {
        Ok(status) if status.has_quorum && !status.leader.is_empty() && status.leader != dead => {
            Readiness::Ready((status.leader, status.term))
        }
        Ok(status) => Readiness::Pending(format!("{} does not know a new leader yet", status.answered_by)),
        Err(failure) => Readiness::Pending(failure.to_string()),
    }
}

/// Moves the disk and kills the leader during the copy. Only followers are contacted, so progress is reported without a
/// gap during the election. `limit` is in bytes per second, and 0 means none.
pub async fn move_and_kill(demo: &mut DemoCluster, to: &str, limit: u64) -> Result<MoveResult, Failure> {
    let (leader, term) = leader_of(demo).await?;
    let others: Vec<&str> = MEMBERS.into_iter().filter(|name| *name != leader).collect();
    let follower = others.first().copied().unwrap_or_default();
    demo.command(&format!("disk move {DISK} --to {to}      (sent to follower {follower})"));
    let context = demo.only(&others)?;
    let begun = begin(&context, to, limit).await?;
    let id = begun.id.clone();
    let mut progress = Progress::begin("        move", context.printer.format);
    let mut watch = TransactionWatch::new(&context.cluster, &id);
    let mut killed = None;
    let mut txn = begun;
    while outcome_of(&txn).is_none() {
        let TransactionEvent::Update(update) = watch.next().await? else { continue };
        let WatchTransactionResponse { transaction, progress: live } = *update;
        txn = transaction.unwrap_or(txn);
        if outcome_of(&txn).is_none() {
            show(&mut progress, &txn, live.as_ref());
        }
        let Some(live) = live.filter(|live| killed.is_none() && is_in_the_middle(live)) else { continue };
        let pid = demo.processes.kill(&leader)?;
        let caught = format!(
            "at {} ({} of {}): kill -9 {pid} ({leader}, the leader of term {term})",
            percent_text(live.done_bytes, live.total_bytes),
            bytes_text(live.done_bytes),
            bytes_text(live.total_bytes)
        );
        progress.aside(|| demo.result(&caught));
        killed = Some(live);
    }
    progress.end();
    outcome_of(&txn).unwrap_or(Ok(()))?;
    if killed.is_none() {
        return Ok(MoveResult { transaction: txn, killed: None });
    }
    let poll = async |context: &Context| leader_other_than(context, &leader).await;
    let (successor, term) = demo.wait_until("a new leader", poll).await?;
    demo.result(&format!("{successor} is the new leader (term {term}); the copy continued during the election"));
    Ok(MoveResult { transaction: txn, killed: Some(Failover { victim: leader, successor }) })
}

/// Whether the copy is between 10 % and 90 %, which leaves time to kill the leader before it ends.
fn is_in_the_middle(live: &v1::JobProgress) -> bool {
    let tenth = live.total_bytes / 10;
    live.total_bytes > 0 && live.done_bytes >= tenth && live.done_bytes <= live.total_bytes - tenth
}

async fn begin(context: &Context, to: &str, limit: u64) -> Result<v1::Transaction, Failure> {
    let header = v1::MutationHeader {
        request_id: new_request_id(),
        initiator: "sdm demo".to_owned(),
        reason: "demonstrate a leader failure during a move".to_owned(),
        limit_bytes_per_second: limit,
        ..Default::default()
    };
    let request = v1::MoveDiskRequest {
        header: Some(header),
        disk: DISK.to_owned(),
        to_domain: to.to_owned(),
        keep_sharing: false,
    };
    let ask = async |link| DiskServiceClient::new(link).move_disk(request.clone()).await;
    let nothing =
        || Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no transaction");
    context.cluster.call(ask).await?.transaction.ok_or_else(nothing)
}

/// Restarts a killed member and waits until all members are reachable.
pub async fn restart(demo: &mut DemoCluster, name: &str) -> Result<(), Failure> {
    start_member(demo, name, &[])?;
    let want = MEMBERS.len();
    demo.wait_until("all members reachable", async |context| match status_of(context).await {
        Ok(status) if status.members.iter().filter(|member| member.reachable).count() == want => Readiness::Ready(()),
        Ok(_) => Readiness::Pending("a member is unreachable".to_owned()),
        Err(failure) => Readiness::Pending(failure.to_string()),
    })
    .await
}

pub fn start_member(demo: &mut DemoCluster, name: &str, how: &[&str]) -> Result<(), Failure> {
    let at = MEMBERS.iter().position(|member| *member == name).unwrap_or_default();
    let Some((address, page)) = demo.members.get(at).cloned().zip(demo.pages.get(at).cloned()) else { return Ok(()) };
    let directory = demo.path(name).display().to_string();
    let mut arguments = vec!["coordinator", "--name", name, "--listen", &address, "--data-dir", &directory];
    arguments.extend(["--http-listen", &page]);
    arguments.extend(how);
    demo.processes.start(name, &address, &arguments)
}
