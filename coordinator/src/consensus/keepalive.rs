//! Session leases, kept in the leader's memory. They are not in the log, so a new leader gives every session a full
//! lease.
//!
//! The leader acknowledges a keepalive only if:
//!
//! - its own first entry is applied, so it knows every earlier expiry;
//! - a quorum confirmed its leadership after the keepalive arrived, so no other leader has expired the session;
//! - no expiry of the session is proposed with an unknown outcome.

use crate::consensus::core::Core;
use crate::consensus::leader_routing::Attempt;
use crate::consensus::leader_routing::Leader;
use crate::consensus::leader_routing::at_leader;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::leader_routing::report_time;
use crate::consensus::leader_routing::stopping;
use crate::consensus::peers::within;
use crate::consensus::propose::applied_here;
use crate::consensus::reachability;
use crate::consensus::read;
use sdm_proto::failpoint;
use sdm_proto::limits;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::IS_DEBUG_BUILD;
use sdm_proto::wire::internal::v1::KeepAliveRequest;
use sdm_proto::wire::internal::v1::KeepAliveResponse;
use sdm_proto::wire::internal::v1::SessionKey;
use sdm_raft_store::LeaderId;
use sdm_raft_store::StateView;
use sdm_state::State;
use sdm_state::command::SessionRef;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

/// The result of a keepalive round.
#[derive(Clone, Debug)]
pub(crate) struct Renewal {
    sessions: Arc<BTreeSet<SessionRef>>,
    /// The leader's applied index at the renewal.
    index: u64,
}

/// How long the leader works on a peer's request. The peer retries.
const TRY_TIME: Duration = Duration::from_secs(3);

/// Sessions that expire in one entry; the rest follow in the next.
const EXPIRED_PER_ENTRY: usize = 64;

/// Leases of ended sessions are swept when they outnumber the live ones by this many. Otherwise they are kept until
/// they expire.
const ENDED_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug)]
struct Lease {
    deadline_ms: u64,
    /// Proposed to expire, outcome not known yet.
    expiring: bool,
}

impl Lease {
    /// A lease granted now, with a margin because the holder's clock may run slower.
    fn given(now_ms: u64, ttl_ms: u64) -> Self {
        let kept_ms =
            if failpoint::skips("plant.lease-without-margin") { ttl_ms } else { limits::lease_kept_ms(ttl_ms) };
        Self { deadline_ms: now_ms.saturating_add(kept_ms), expiring: false }
    }
}

#[derive(Debug)]
struct Watched {
    leader: LeaderId,
    /// The highest session id seen. Later sessions have higher ids.
    newest: u64,
    leases: BTreeMap<SessionRef, Lease>,
    /// The leases by deadline, without those that are expiring.
    by_deadline: BTreeSet<(u64, SessionRef)>,
}

impl Watched {
    fn set(&mut self, session: SessionRef, lease: Lease) {
        if let Some(old) = self.leases.insert(session, lease) {
            self.by_deadline.remove(&(old.deadline_ms, session));
        }
        if !lease.expiring {
            self.by_deadline.insert((lease.deadline_ms, session));
        }
    }

    fn forget(&mut self, session: SessionRef) {
        if let Some(lease) = self.leases.remove(&session) {
            self.by_deadline.remove(&(lease.deadline_ms, session));
        }
    }

    /// Adds newly opened sessions. It runs after every entry, so it scans nothing else. Leases of ended sessions are
    /// dropped when they expire or become too many.
    fn sync(&mut self, state: &State, now_ms: u64) {
        while let Some((id, session)) = state.sessions.from_key(&self.newest.saturating_add(1)).next() {
            self.newest = *id;
            // This scan would miss a session that is resumed under the same id, but that never happens.
            assert!(!IS_DEBUG_BUILD || session.epoch == *id, "a session keeps the epoch that it was opened with");
            self.set(session.reference(), Lease::given(now_ms, session.ttl_ms));
        }
        if self.leases.len() > 2 * state.sessions.len() + ENDED_MAX {
            let ended: Vec<SessionRef> =
                self.leases.keys().filter(|session| !lives(state, **session)).copied().collect();
            for session in ended {
                self.forget(session);
            }
        }
    }

    /// The first lease to run out whose session has not ended.
    fn first_deadline_ms(&mut self, state: &State) -> Option<u64> {
        loop {
            let (at, session) = *self.by_deadline.first()?;
            if lives(state, session) {
                return Some(at);
            }
            self.forget(session);
        }
    }
}

/// Whether this epoch of the session is current, as far as `state` can tell. The caller of a renewal may have seen a
/// later state than the timekeeper.
fn lives(state: &State, session: SessionRef) -> bool {
    session.epoch > state.applied_index()
        || state.sessions.get(&session.id).is_some_and(|live| live.epoch == session.epoch)
}

/// The leases that this member tracks as the leader. Times are on the boot-time clock.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    watched: Mutex<Option<Watched>>,
}

impl Leases {
    fn lock(&self) -> MutexGuard<'_, Option<Watched>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a leadership by giving every session a full lease.
    pub fn begin(&self, leader: LeaderId, state: &State, now_ms: u64) {
        let mut watched = Watched { leader, newest: 0, leases: BTreeMap::new(), by_deadline: BTreeSet::new() };
        let given_ms = if failpoint::skips("plant.lease-not-renewed") { 0 } else { now_ms };
        watched.sync(state, given_ms);
        *self.lock() = Some(watched);
    }

    pub fn end(&self) {
        *self.lock() = None;
    }

    /// Adds newly opened sessions.
    pub fn sync(&self, state: &State, now_ms: u64) {
        if let Some(watched) = self.lock().as_mut() {
            watched.sync(state, now_ms);
        }
    }

    /// Renews the sessions that are open and not expiring. Returns `None` if `leader` is not the current leadership.
    ///
    /// `view` loads the latest view inside this call. An older view could still show a session that has expired and
    /// whose lease was dropped.
    pub fn renew(
        &self,
        leader: LeaderId,
        sessions: &[SessionRef],
        view: impl FnOnce() -> Arc<StateView>,
        now_ms: u64,
    ) -> Option<Renewal> {
        let mut watched = self.lock();
        let watched = watched.as_mut().filter(|watched| watched.leader == leader)?;
        let view = view();
        let state = &view.state;
        watched.sync(state, now_ms);
        let mut renewed = BTreeSet::new();
        for session in sessions {
            let ttl_ms =
                state.sessions.get(&session.id).filter(|live| live.epoch == session.epoch).map(|live| live.ttl_ms);
            // An unknown session was resumed under a new epoch. An expiry of the earlier epoch does not apply.
            let expiring = watched.leases.get(session).is_some_and(|lease| lease.expiring)
                && !failpoint::skips("plant.keepalive-expiring");
            if !expiring && let Some(ttl_ms) = ttl_ms {
                watched.set(*session, Lease::given(now_ms, ttl_ms));
                renewed.insert(*session);
            }
        }
        Some(Renewal { sessions: Arc::new(renewed), index: state.applied_index() })
    }

    /// When the next lease runs out.
    pub fn next_deadline_ms(&self, state: &State) -> Option<u64> {
        self.lock().as_mut()?.first_deadline_ms(state)
    }

    /// Returns the expired leases, which can no longer be renewed.
    pub fn take_expired(&self, now_ms: u64) -> Vec<SessionRef> {
        let mut watched = self.lock();
        let Some(watched) = watched.as_mut() else { return Vec::new() };
        let due = watched.by_deadline.iter().take_while(|(at, _)| *at <= now_ms).take(EXPIRED_PER_ENTRY);
        let due: Vec<(u64, SessionRef)> = due.copied().collect();
        for (deadline_ms, session) in &due {
            watched.set(*session, Lease { deadline_ms: *deadline_ms, expiring: true });
        }
        due.into_iter().map(|(_, session)| session).collect()
    }

    /// Allows renewals again, because the expiry was certainly not appended.
    pub fn not_expired(&self, sessions: &[SessionRef]) {
        let mut watched = self.lock();
        let Some(watched) = watched.as_mut() else { return };
        for session in sessions {
            if let Some(lease) = watched.leases.get(session).copied() {
                watched.set(*session, Lease { expiring: false, ..lease });
            }
        }
    }
}

/// See `Core::keep_alive`.
///
/// Waits until this member has applied what the leader had. A member that receives no entries must not keep sessions
/// alive, because their holders would never learn of new work or of broken locks.
pub(crate) async fn keep_alive(
    core: &Core,
    sessions: Vec<SessionRef>,
    deadline: Instant,
) -> Result<Vec<SessionRef>, Refusal> {
    let begun = Instant::now();
    let report_time = report_time(deadline);
    match core.inner.renewals.ask(sessions.clone(), deadline - report_time).await {
        Some(renewal) => {
            let Renewal { sessions: renewed, index } = renewal?;
            applied_here(core, index, deadline).await?;
            Ok(sessions.into_iter().filter(|session| renewed.contains(session)).collect())
        }
        None if core.closing().is_cancelled() => Err(stopping(core)),
        None => Err(reachability::no_quorum(core, begun.elapsed(), None, report_time).await),
    }
}

/// Sends all waiting keepalives to the leader in one request, for `coalesce::drive`.
pub(crate) async fn round(core: Core, requests: Vec<Vec<SessionRef>>, deadline: Instant) -> Result<Renewal, Refusal> {
    let sessions: BTreeSet<SessionRef> = requests.into_iter().flatten().collect();
    let sessions: Vec<SessionRef> = sessions.into_iter().collect();
    at_leader(&core, deadline, |leader| {
        let core = &core;
        let sessions = &sessions;
        async move {
            match leader {
                Leader::Here(own) => match renew_here(core, own, sessions).await {
                    Ok(renewed) => Attempt::Done(renewed),
                    Err(refusal) => Attempt::of_refusal(refusal),
                },
                Leader::There(id, node) => match core.inner.peers.member(id, &node.address) {
                    Ok(mut client) => {
                        let request = KeepAliveRequest { sessions: sessions.iter().map(to_key).collect() };
                        let answer = tokio::time::timeout(TRY_TIME, client.keep_alive(within(request, TRY_TIME))).await;
                        let answer =
                            answer.unwrap_or_else(|_| Err(tonic::Status::unavailable("the leader did not answer")));
                        Attempt::of_call(answer).map(|answer| Renewal {
                            sessions: Arc::new(answer.acknowledged.iter().filter_map(from_key).collect()),
                            index: answer.applied_index,
                        })
                    }
                    Err(refusal) => Attempt::Again(refusal),
                },
            }
        }
    })
    .await
}

/// Renews sessions as the leader of exactly this leadership.
async fn renew_here(core: &Core, leader: LeaderId, sessions: &[SessionRef]) -> Result<Renewal, Refusal> {
    core.inner.stopwatch.started(leader).await;
    if !failpoint::skips("plant.keepalive-unconfirmed") {
        let confirmed = read::confirmed(core, Instant::now() + TRY_TIME).await?;
        if confirmed.leader_id != leader {
            return Err(not_leader(core));
        }
    }
    let now_ms = core.clock().now_ms();
    core.inner.leases.renew(leader, sessions, || core.view(), now_ms).ok_or_else(|| not_leader(core))
}

/// Handles a peer's keepalive round on the leader.
pub(crate) async fn renew_for_peer(core: &Core, keys: &[SessionKey]) -> Result<KeepAliveResponse, Refusal> {
    let Some(own) = core.inner.leadership.borrow().own else { return Err(not_leader(core)) };
    let sessions: Vec<SessionRef> = keys.iter().filter_map(from_key).collect();
    let mut leadership = core.inner.leadership.clone();
    let renewed = tokio::select! {
        renewed = renew_here(core, own, &sessions) => renewed?,
        _ = leadership.wait_for(|now| now.own != Some(own)) => return Err(not_leader(core)),
    };
    let acknowledged = renewed.sessions.iter().map(to_key).collect();
    Ok(KeepAliveResponse { acknowledged, applied_index: renewed.index })
}

fn to_key(session: &SessionRef) -> SessionKey {
    SessionKey { session_id: session.id.to_string(), epoch: session.epoch }
}

fn from_key(key: &SessionKey) -> Option<SessionRef> {
    Some(SessionRef { id: key.session_id.parse().ok()?, epoch: key.epoch })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Command;
    use sdm_state::Entry;

    const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };
    const TTL_MS: u64 = 10_000;
    /// How long the leader keeps the lease, with the margin for a holder whose clock runs slower.
    const KEPT_MS: u64 = 12_000;

    /// A state with a worker's session of ten seconds, watched since 0 ms.
    fn watched() -> (State, SessionRef, Leases) {
        let sample = Sample::new();
        let session = sample.state.sessions.values().next().expect("the sample's worker has one");
        assert_eq!(session.ttl_ms, TTL_MS);
        let leases = Leases::default();
        leases.begin(LEADER, &sample.state, 0);
        (sample.state.clone(), session.reference(), leases)
    }

    fn view(state: &State) -> Arc<StateView> {
        Arc::new(StateView { state: state.clone(), ..StateView::default() })
    }

    fn renewed(leases: &Leases, session: SessionRef, state: &State, now_ms: u64) -> bool {
        leases
            .renew(LEADER, &[session], || view(state), now_ms)
            .is_some_and(|renewed| renewed.sessions.contains(&session))
    }

    /// The same state after its sessions ended.
    fn ended(state: &State) -> State {
        let sessions = state.sessions.values().map(sdm_state::tables::sessions::Session::reference).collect();
        let mut later = state.clone();
        let entry = Entry { stamp_ms: 0, unix_ms: 0, entropy: [0; 16], command: Command::ExpireSessions { sessions } };
        later.apply(state.applied_index() + 1, &entry);
        later
    }

    #[test]
    fn lease_expires_one_duration_after_last_renewal() {
        let (state, session, leases) = watched();
        assert!(renewed(&leases, session, &state, 4_000));
        assert_eq!(leases.next_deadline_ms(&state), Some(4_000 + KEPT_MS));
        assert!(leases.take_expired(4_000 + KEPT_MS - 1).is_empty());
        assert_eq!(leases.take_expired(4_000 + KEPT_MS), vec![session]);
        assert_eq!(leases.next_deadline_ms(&state), None);
    }

    #[test]
    fn expiring_lease_is_renewed_only_if_expiry_was_not_written() {
        let (state, session, leases) = watched();
        assert_eq!(leases.take_expired(KEPT_MS), vec![session]);
        assert!(!renewed(&leases, session, &state, KEPT_MS));
        leases.sync(&state, KEPT_MS);
        assert!(!renewed(&leases, session, &state, KEPT_MS), "looking at the state again changes nothing");
        leases.not_expired(&[session]);
        assert!(renewed(&leases, session, &state, KEPT_MS));
    }

    #[test]
    fn wrong_epoch_ended_session_and_other_leadership_are_not_renewed() {
        let (state, session, leases) = watched();
        assert!(!renewed(&leases, SessionRef { epoch: session.epoch + 1, ..session }, &state, 1));
        assert!(renewed(&leases, session, &state, 1));
        assert!(!renewed(&leases, session, &State::default(), 1));
        assert_eq!(leases.next_deadline_ms(&ended(&state)), None, "an ended session is forgotten");
        let later = LeaderId { term: 2, ..LEADER };
        assert!(leases.renew(later, &[session], || view(&state), 1).is_none());
        leases.end();
        assert!(leases.renew(LEADER, &[session], || view(&state), 1).is_none());
    }

    #[test]
    fn older_state_does_not_drop_newer_session() {
        let (mut sample, leases) = (Sample::new(), Leases::default());
        leases.begin(LEADER, &sample.state, 0);
        let earlier = sample.state.clone();
        for session in earlier.sessions.values() {
            assert!(renewed(&leases, session.reference(), &earlier, 50_000));
        }
        let session = sample.open_client("late");
        assert!(renewed(&leases, session, &sample.state, 1));
        assert_eq!(leases.next_deadline_ms(&earlier), Some(1 + KEPT_MS));
        assert_eq!(leases.take_expired(1 + KEPT_MS), vec![session]);
    }

    #[test]
    fn leases_of_ended_sessions_are_removed() {
        let (mut sample, leases) = (Sample::new(), Leases::default());
        leases.begin(LEADER, &sample.state, 0);
        for n in 0..3 * ENDED_MAX {
            let session = sample.open_client(&format!("client {n}"));
            leases.sync(&sample.state, 0);
            assert!(renewed(&leases, session, &sample.state, 0));
            sample.close(session);
        }
        leases.sync(&sample.state, 0);
        let kept = leases.lock().as_ref().map_or(0, |watched| watched.leases.len());
        assert!(kept <= ENDED_MAX + 2 * sample.state.sessions.len(), "{kept} leases are kept");
        assert!(leases.take_expired(0).is_empty());
    }
}
