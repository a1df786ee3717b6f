//! Resumes a worker's session or opens a new one. A linearizable read comes first, so that this member never sends the
//! worker older state than another member already did.

use super::clones::Newcomers;
use super::hello::CheckedHello;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::ownership::check_name;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::ROLLBACK_HINT;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::Role;
use sdm_proto::wire::internal::v1::Welcome;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::WorkerIdentity;

#[derive(Debug)]
pub(super) struct Admitted {
    pub worker: WorkerId,
    pub session: SessionRef,
    pub welcome: Welcome,
}

pub(super) async fn admit(core: &Core, newcomers: &Newcomers, hello: CheckedHello) -> Result<Admitted, Refusal> {
    let call = Call::begin(core);
    let view = call.read().await?;
    check_cluster(&view.state, &hello.cluster_id, core.member_name().as_str())?;
    let worker = hello.identity.id;
    let encoded_orders = hello.abilities.encoded_orders;
    // The certificate must cover both the claimed name and the name that the claimed id already has.
    for identity in view.state.workers.get(&worker).map(|known| &known.identity).into_iter().chain([&hello.identity]) {
        check_name(Role::Worker, identity.name.as_str())?;
    }
    refuse_rolled_back(&view.state, view.applied_index().unwrap_or_default(), &hello)?;
    if let Some(session) = hello.session.filter(|session| is_live(&view.state, &hello, *session)) {
        renew(&call, session).await?;
        tracing::info!(%worker, session = session.id, "a worker resumed its session");
        return Ok(admitted(core, &view.state, worker, session, encoded_orders));
    }
    newcomers.check(core, &view.state, &hello.identity).await?;
    let open = OpenSession {
        // The nonce gives each process one session, which a repeated hello finds again.
        nonce: hello.identity.process_nonce.clone(),
        owner: SessionOwner::Worker(identity_to_record(&view.state, hello.identity)),
        ttl_ms: u64::try_from(limits::SESSION_TTL.as_millis()).unwrap_or(u64::MAX),
    };
    let answered = call.propose(Command::OpenSession(open)).await?;
    let Reply::Session { session, .. } = answered.reply else {
        let message = format!("unexpected reply when opening a session: {}", answered.reply);
        return Err(Refusal::new(Class::Internal, Reason::UnexpectedReply, message));
    };
    if !owns(&answered.view.state, worker, session) {
        let message = "the session has ended or belongs to another worker";
        return Err(
            Refusal::new(Class::Unavailable, Reason::SessionLost, message).hint("reconnect to open a new session")
        );
    }
    // A session that an earlier hello opened has already used part of its lease.
    let opened_now = session.epoch == answered.index;
    if !opened_now {
        renew(&call, session).await?;
    }
    tracing::info!(%worker, session = session.id, opened_now, "a worker opened a session");
    Ok(admitted(core, &answered.view.state, worker, session, encoded_orders))
}

/// Restarts the lease at the leader. The worker counts its lease from its hello, and must never assume that it lasts
/// longer than the leader does.
async fn renew(call: &Call<'_>, session: SessionRef) -> Result<(), Refusal> {
    if call.keep_alive(session).await? {
        return Ok(());
    }
    let message = format!("session {} has expired or is expiring", session.id);
    Err(Refusal::new(Class::Unavailable, Reason::SessionLost, message).hint("reconnect to open a new session"))
}

fn check_cluster(state: &State, remembered: &str, member: &str) -> Result<(), Refusal> {
    let own = state.cluster_id().to_string();
    if remembered.is_empty() || remembered == own {
        return Ok(());
    }
    let message = format!("the worker belongs to cluster {remembered}, but member {member} belongs to cluster {own}");
    Err(Refusal::new(Class::Denied, Reason::WrongCluster, message).hint(format!(
        "check --coordinators; if this cluster was restored from a backup of the worker's cluster, \
                 restart the worker with --readmit {own}"
    )))
}

/// Refuses to lead a worker that has seen entries which the cluster lacks. Such a cluster would delete disks that it
/// takes for garbage. `state` and `log_index` are from a linearizable read.
fn refuse_rolled_back(state: &State, log_index: u64, hello: &CheckedHello) -> Result<(), Refusal> {
    let applied = log_index.max(state.applied_index());
    // A session's id is a log index. The row still shows the loss when the log has grown past that index again.
    let recorded = state.workers.get(&hello.identity.id).and_then(|row| row.last_session()).unwrap_or(applied);
    let lost = if hello.last_session > recorded {
        hello.last_session
    } else if hello.seen_index > applied {
        hello.seen_index
    } else {
        return Ok(());
    };
    let message = format!(
        "worker {} has seen entry {lost}, which the cluster has lost: its members run on old copies of their data \
         directories",
        hello.identity.name
    );
    tracing::error!("{message}");
    Err(Refusal::new(Class::Precondition, Reason::OldCopy, message).hint(ROLLBACK_HINT))
}

/// Below level 11 the worker's level is left out, because older members would drop it and their rows would differ.
fn identity_to_record(state: &State, mut identity: WorkerIdentity) -> WorkerIdentity {
    if state.meta.feature_level < LEVEL_11 {
        identity.feature_level = 0;
    }
    identity
}

/// Whether the process that sent the hello holds this session.
fn is_live(state: &State, hello: &CheckedHello, session: SessionRef) -> bool {
    let same_process = state
        .workers
        .get(&hello.identity.id)
        .is_some_and(|worker| worker.identity.process_nonce == hello.identity.process_nonce);
    same_process && owns(state, hello.identity.id, session)
}

/// Whether the session is open and belongs to the worker.
pub(super) fn owns(state: &State, worker: WorkerId, session: SessionRef) -> bool {
    let open = state.sessions.get(&session.id).is_some_and(|row| row.epoch == session.epoch);
    open && state.workers.get(&worker).is_some_and(|row| row.session == Some(session.id))
}

fn admitted(core: &Core, state: &State, worker: WorkerId, session: SessionRef, encoded_orders: bool) -> Admitted {
    let ttl_ms = state.sessions.get(&session.id).map_or(0, |row| row.ttl_ms);
    let welcome = Welcome {
        cluster_id: state.cluster_id().to_string(),
        pool_id: state.meta.pool_id.to_string(),
        // Calls between members and workers always carry the epoch that the cluster was created with.
        epoch: core.identity().get().map_or(state.meta.epoch, |own| own.epoch),
        storage_epoch: state.meta.epoch,
        session_id: session.id.to_string(),
        session_epoch: session.epoch,
        ttl_ms,
        member: core.member_name().to_string(),
        encoded_orders,
    };
    Admitted { worker, session, welcome }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use crate::test_state::identity;

    fn hello(nonce: &str) -> CheckedHello {
        let mut identity = identity("a");
        identity.process_nonce = nonce.to_owned();
        CheckedHello {
            identity,
            cluster_id: String::new(),
            session: None,
            last_session: 0,
            seen_index: 0,
            abilities: Default::default(),
            requires_tls: false,
        }
    }

    #[test]
    fn only_same_process_resumes_open_session() {
        let mut sample = Sample::new();
        let session = sample.session("a");
        assert!(is_live(&sample.state, &hello("nonce-a"), session));
        assert!(!is_live(&sample.state, &hello("another"), session));
        let other_epoch = SessionRef { epoch: session.epoch + 1, ..session };
        assert!(!is_live(&sample.state, &hello("nonce-a"), other_epoch));
        sample.lose("a");
        assert!(!is_live(&sample.state, &hello("nonce-a"), session));
    }

    #[test]
    fn the_level_of_a_worker_is_recorded_from_level_11_on() {
        let reported = WorkerIdentity { feature_level: 12, ..identity("a") };
        for (cluster_level, recorded_level) in [(7, 0), (10, 0), (11, 12)] {
            let sample = Sample::at_level(cluster_level);
            assert_eq!(identity_to_record(&sample.state, reported.clone()).feature_level, recorded_level);
        }
    }

    #[test]
    fn a_worker_of_another_cluster_is_refused() {
        let sample = Sample::new();
        let own = sample.state.cluster_id().to_string();
        assert_eq!(check_cluster(&sample.state, "", "m1"), Ok(()));
        assert_eq!(check_cluster(&sample.state, &own, "m1"), Ok(()));
        let refusal = check_cluster(&sample.state, "0f0f0f0f-1111-4222-8333-444444444444", "m1").unwrap_err();
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Denied, "WRONG_CLUSTER"));
    }
}
