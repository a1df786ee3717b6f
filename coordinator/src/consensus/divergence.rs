//! Detects diverged state. Each member reports its state hash at fixed log positions. A member whose hash differs from
//! the majority's stops, and writes are refused while no hash has a majority. The state crate computes the verdict.

use crate::consensus::core::Core;
use crate::consensus::propose::WriteError;
use sdm_proto::human::hex;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::tables::cluster::state_hashes::Parted;
use sdm_state::tables::cluster::state_hashes::Split;
use sdm_state::tables::cluster::state_hashes::Verdict;
use std::time::Duration;
use tokio::time::Instant;

/// The pause after a failed hash report.
const RETRY: Duration = Duration::from_secs(1);

/// How long a write waits for the hash of a voter that could break a tie. A live voter reports within a round trip.
const UNDECIDED: Duration = Duration::from_secs(2);

/// The number of hash characters shown in messages.
const HASH_SHOWN: usize = 16;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    tokio::select! {
        () = watch_verdict(&core) => {}
        () = report_hashes(&core) => {}
        () = core.closing().cancelled() => {}
    }
}

/// Whether no reported hash contradicts this member's state.
pub(crate) fn agrees(view: &StateView) -> bool {
    verdict(view) == Verdict::Agrees
}

fn verdict(view: &StateView) -> Verdict {
    view.state.hash_verdict(|| view.membership.membership().voter_ids().collect())
}

/// Checks the reported hashes after every applied entry.
async fn watch_verdict(core: &Core) {
    let mut applied = core.watch();
    let mut logged = None;
    loop {
        applied.borrow_and_update();
        let view = core.view();
        match verdict(&view) {
            Verdict::Agrees => logged = None,
            Verdict::Parted(parted) => core.inner.stop_reason.set(diverged(core, &view, &parted)),
            Verdict::Split(split) => {
                core.inner.stopwatch.pause();
                if logged != Some(split.index) {
                    tracing::error!(index = split.index, "{}", no_majority(&view, &split));
                }
                logged = Some(split.index);
            }
        }
        drop(view);
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Reports the latest state hash, unless it is already recorded.
async fn report_hashes(core: &Core) {
    let mut applied = core.watch();
    loop {
        applied.borrow_and_update();
        let view = core.view();
        let last = view.state.last_hash_point();
        let due = last.filter(|point| point.reports.get(&core.node_id()) != Some(&point.own));
        let command =
            due.map(|point| Command::ReportStateHash { member: core.node_id(), index: point.index, hash: point.own });
        drop(view);
        let Some(command) = command else {
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        };
        let entered = core.propose(command, Instant::now() + limits::LEADER_WAIT).await;
        match entered.map(|proposed| proposed.reply) {
            Ok(sdm_state::Reply::Refused(refusal)) | Err(refusal) => {
                tracing::debug!(%refusal, "failed to report the state hash");
                tokio::time::sleep(RETRY).await;
            }
            Ok(_) => {}
        }
    }
}

/// Checks that a command may be appended. May wait briefly for a missing hash.
///
/// # Errors
/// `STATE_DIVERGED`. It is retryable if only this member has diverged, because another member will become the leader.
pub(crate) async fn check(core: &Core, command: &Command) -> Result<(), WriteError> {
    if command.is_allowed_during_split() || agrees(&core.view()) {
        return Ok(());
    }
    let decided = async {
        let mut applied = core.watch();
        loop {
            applied.borrow_and_update();
            let view = core.view();
            match verdict(&view) {
                Verdict::Agrees => return Ok(()),
                Verdict::Parted(parted) => {
                    let reason = diverged(core, &view, &parted);
                    return Err(WriteError::NotAppended(Refusal { class: Class::Unavailable, ..reason }));
                }
                Verdict::Split(split) if may_still_be_decided(&view, &split) => {}
                Verdict::Split(split) => return Err(WriteError::Refused(no_majority(&view, &split))),
            }
            drop(view);
            if applied.changed().await.is_err() {
                return Ok(());
            }
        }
    };
    if let Ok(decided) = tokio::time::timeout(UNDECIDED, decided).await {
        return decided;
    }
    let view = core.view();
    match verdict(&view) {
        Verdict::Split(split) => Err(WriteError::Refused(no_majority(&view, &split))),
        _ => Ok(()),
    }
}

/// The refusal that writes currently get, if any. Used for status.
pub(crate) fn disagreement(view: &StateView) -> Option<Refusal> {
    match verdict(view) {
        Verdict::Split(split) => Some(no_majority(view, &split)),
        Verdict::Agrees | Verdict::Parted(_) => None,
    }
}

fn may_still_be_decided(view: &StateView, split: &Split) -> bool {
    let known: Vec<u64> = split.hashes.values().flatten().copied().collect();
    view.membership.membership().voter_ids().any(|voter| !known.contains(&voter))
}

fn short(hash: &[u8; 32]) -> String {
    let mut text = hex(hash);
    text.truncate(HASH_SHOWN);
    text
}

fn names(view: &StateView, ids: &[u64]) -> String {
    let name = |id: &u64| view.state.members.get(id).map_or_else(|| id.to_string(), |member| member.name.to_string());
    ids.iter().map(name).collect::<Vec<_>>().join(", ")
}

fn diverged(core: &Core, view: &StateView, parted: &Parted) -> Refusal {
    let Parted { index, own, majority, with } = parted;
    let name = core.member_name();
    let message = format!(
        "the state of member {name} has diverged from the majority: after entry {index} its hash is {}, but \
             the hash of {} is {}",
        short(own),
        names(view, with),
        short(majority)
    );
    Refusal::new(Class::Internal, Reason::StateDiverged, message).hint(format!(
        "do not restart this member, because its state is wrong: keep its data directory for analysis (`sdm \
             offline replay DIR --to {index}` shows its state at that entry), check the host's memory, remove \
             the member (`sdm member remove {name}`) and join a new member on an empty data directory"
    ))
}

fn no_majority(view: &StateView, split: &Split) -> Refusal {
    let Split { index, hashes } = split;
    let who: Vec<String> =
        hashes.iter().map(|(hash, ids)| format!("{} has {}", names(view, ids), short(hash))).collect();
    let message = format!(
        "the members' states differ and no state has a majority: after entry {index} {}; writes are refused \
             until this is resolved",
        who.join(", ")
    );
    let mut refusal = Refusal::new(Class::Precondition, Reason::StateDiverged, message).hint(format!(
        "start the members that are down, because one more hash may form a majority; otherwise stop all \
             members, compare their states with `sdm offline replay DIR --to {index}` on copies of their data \
             directories, and remove the wrong ones with `sdm member remove`, or restore a backup"
    ));
    for (hash, ids) in hashes {
        for id in ids {
            refusal = refusal.blocker("member", names(view, &[*id]), format!("state hash {}", hex(hash)));
        }
    }
    refusal
}
