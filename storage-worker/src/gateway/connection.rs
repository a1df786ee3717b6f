//! The gateway's loop: reconnects to members and keeps one lease and one sequence of assignment sets.
//!
//! A set is valid only while the lease holds. A set older than the last one, or than the session, is ignored.

use super::desired_state::DesiredState;
use super::endpoints::Endpoints;
use super::lease::Lease;
use super::link::Link;
use super::link::LinkEvent;
use super::outbox::Outbox;
use crate::data_dir::DataDir;
use crate::data_dir::DataDirError;
use crate::data_dir::Membership;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::auth::PeerIdentity;
use sdm_proto::feature_level::FEATURE_LEVEL_MAX;
use sdm_proto::limits;
use sdm_proto::location::PoolIdentity;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::BlockingPool;
use sdm_proto::runtime::Clock;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1::Assignments;
use sdm_proto::wire::internal::v1::Goodbye;
use sdm_proto::wire::internal::v1::Hello;
use sdm_proto::wire::internal::v1::HostStatus;
use sdm_proto::wire::internal::v1::KeepAlivePing;
use sdm_proto::wire::internal::v1::Welcome;
use sdm_proto::wire::internal::v1::WorkerMessage;
use sdm_proto::wire::internal::v1::gateway_message;
use sdm_proto::wire::internal::v1::worker_message::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// The accepted range for the TTL that a member announces.
const TTL_MS: std::ops::RangeInclusive<u64> = 100..=600_000;

/// The timeout for a welcome while there is no session. The member may itself be waiting for a leader.
const WELCOME_WAIT_MS: u64 = limits::LEADER_WAIT.as_millis() as u64 + 2_000;

/// How long a stopping worker waits for the member to receive its goodbye. Without a goodbye, the lease expires.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum GatewayError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

pub(crate) struct GatewaySettings {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) reach: Vec<String>,
    pub(crate) runs_vms: bool,
    pub(crate) max_jobs: u32,
    pub(crate) coordinators: Vec<String>,
    pub(crate) secret: ClusterSecret,
    pub(crate) identity: OwnIdentity,
    pub(crate) data_dir: Arc<dyn DataDir>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) pool: BlockingPool,
}

struct Session {
    id: String,
    epoch: u64,
    identity: PoolIdentity,
}

pub(crate) struct Gateway {
    settings: GatewaySettings,
    endpoints: Endpoints,
    /// The addresses that a member announced last.
    members: watch::Sender<Vec<String>>,
    link: Option<Link>,
    /// When to connect again, while there is no link.
    connect_at_ms: u64,
    session: Option<Session>,
    lease: Lease,
    /// Whether the desired state shows the lease as valid.
    is_active: bool,
    newest_set: (u64, u64),
    set: Option<Arc<Assignments>>,
    /// The last set that arrived, even if it was ignored. The next one on its stream omits the orders that are the same.
    received: Arc<Assignments>,
    outbox: Outbox,
    desired: watch::Sender<DesiredState>,
}

enum Event {
    Link(LinkEvent),
    Timer,
    OutboxFilled,
}

/// A cluster that was restored from a backup has a new identity, and only the operator can readmit the worker.
fn with_readmit_hint(refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::WrongCluster {
        return refusal;
    }
    refusal.hint(
        "list the members of this worker's cluster in --coordinators (worker.coordinators), and stop members that are \
         left from before a restore; if instead the worker has yet to join a restored cluster, restart it with \
         --readmit CLUSTER_ID, using the id that `sdm backup restore` printed",
    )
}

/// Whether a retry at any member would get the same refusal.
fn is_definite(refusal: &Refusal) -> bool {
    let ours = refusal.reason != Reason::RpcFailed && refusal.reason != Reason::Unreachable;
    let lasting = matches!(
        refusal.class,
        Class::Denied | Class::Invalid | Class::Conflict | Class::Precondition | Class::NotFound | Class::Unsupported
    );
    ours && lasting
}

impl Gateway {
    pub(crate) fn new(settings: GatewaySettings, outbox: Outbox) -> (Self, watch::Receiver<DesiredState>) {
        let (desired, desired_receiver) = watch::channel(DesiredState::default());
        let known = settings.data_dir.members();
        let endpoints = Endpoints::new(settings.coordinators.clone()).with_learned(known.clone());
        let gateway = Self {
            settings,
            endpoints,
            members: watch::Sender::new(known),
            link: None,
            connect_at_ms: 0,
            session: None,
            lease: Lease::default(),
            is_active: false,
            newest_set: (0, 0),
            set: None,
            received: Arc::default(),
            outbox,
            desired,
        };
        (gateway, desired_receiver)
    }

    /// The task that renews this worker's certificate, if it has one.
    pub(crate) fn renewal(&self) -> Option<impl Future<Output = ()> + use<>> {
        let given = self.settings.coordinators.clone();
        let announced = self.members.subscribe();
        let members = move || [given.clone(), announced.borrow().clone()].concat();
        Some(self.settings.transport.tls()?.clone().keep_renewed_at(self.settings.address.clone(), members))
    }

    /// The task that stores the announced addresses, so that the next start needs no configured member.
    pub(crate) fn recording_of_members(&self) -> impl Future<Output = ()> + use<> {
        let mut announced = self.members.subscribe();
        let (data_dir, pool) = (Arc::clone(&self.settings.data_dir), self.settings.pool);
        async move {
            while announced.changed().await.is_ok() {
                let (data_dir, addresses) = (Arc::clone(&data_dir), announced.borrow_and_update().clone());
                if let Err(error) = pool.run(move || data_dir.record_members(&addresses)).await.flatten() {
                    tracing::warn!(%error, "cannot store the members' addresses");
                }
            }
        }
    }

    /// Runs until the cluster definitely refuses this worker.
    /// It may be dropped and called again.
    pub(crate) async fn run(&mut self) -> Result<!, GatewayError> {
        loop {
            let event = self.next_event().await;
            if let Event::Link(LinkEvent::Message(message)) = &event
                && let Some(gateway_message::Message::Welcome(welcome)) = &message.message
            {
                // Record the cluster durably before doing any work for it.
                self.remember(welcome).await?;
            }
            self.on_event(event)?;
        }
    }

    /// Ends the session, so that the cluster need not wait for the lease to expire. Call it only when no attempt runs
    /// any more.
    pub(crate) async fn close_session(&mut self) {
        let Some(link) = self.link.take().filter(|link| link.welcomed) else { return };
        for message in self.outbox.due(self.settings.clock.now_ms(), link.room(), link.encoded_orders) {
            link.send(message);
        }
        if link.send(WorkerMessage { message: Some(Message::Goodbye(Goodbye {})) })
            && tokio::time::timeout(GOODBYE_TIMEOUT, link.close()).await.is_err()
        {
            tracing::debug!("timed out closing the session");
        }
    }

    async fn next_event(&mut self) -> Event {
        let clock = Arc::clone(&self.settings.clock);
        let timer = clock.sleep_until(self.next_timer_ms());
        let link = async {
            match &mut self.link {
                Some(link) => link.next().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            event = link => Event::Link(event),
            () = self.outbox.filled() => Event::OutboxFilled,
            () = timer => Event::Timer,
        }
    }

    fn next_timer_ms(&self) -> u64 {
        let lease = if self.is_active { self.lease.until_ms() } else { u64::MAX };
        let link = match &self.link {
            None => self.connect_at_ms,
            Some(link) if !link.welcomed => link.heard_ms + self.welcome_wait_ms(),
            Some(link) => {
                let silent = link.heard_ms + self.lease.timeout_ms();
                // A full link is checked again at the next ping.
                let due_ms = self.outbox.next_due_ms().unwrap_or(u64::MAX);
                let report = if link.room() > 0 { due_ms } else { u64::MAX };
                silent.min(link.ping_at_ms).min(report)
            }
        };
        lease.min(link)
    }

    fn welcome_wait_ms(&self) -> u64 {
        if self.session.is_some() { self.lease.timeout_ms().max(1_000) } else { WELCOME_WAIT_MS }
    }

    fn on_event(&mut self, event: Event) -> Result<(), GatewayError> {
        let now_ms = self.settings.clock.now_ms();
        match event {
            Event::Link(LinkEvent::Message(message)) => match message.message {
                Some(gateway_message::Message::Welcome(welcome)) => self.on_welcome(&welcome, now_ms),
                Some(gateway_message::Message::KeepAlive(pong)) => self.on_pong(pong.sequence, now_ms),
                Some(gateway_message::Message::Assignments(set)) => self.on_set(set),
                Some(gateway_message::Message::Run(reply)) => self.outbox.on_reply(reply),
                Some(gateway_message::Message::Members(members)) => {
                    self.members.send_replace(members.addresses.clone());
                    self.endpoints.learn(members.addresses);
                }
                Some(gateway_message::Message::Revocations(revoked)) => {
                    if let Some(tls) = self.settings.transport.tls() {
                        tls.revoke(revoked);
                    }
                }
                Some(gateway_message::Message::SessionEnded(ended)) => {
                    tracing::warn!(why = ended.message, "the session has ended; stopping all work");
                    self.end_session();
                    self.link = None;
                    self.connect_at_ms = now_ms + self.endpoints.failed();
                }
                // Ignore messages of a newer member that this worker does not know.
                None => {}
            },
            Event::Link(LinkEvent::Broken(status)) => self.on_broken(&status, now_ms)?,
            Event::Timer | Event::OutboxFilled => {}
        }
        self.on_tick(now_ms);
        Ok(())
    }

    /// Handles all timers.
    fn on_tick(&mut self, now_ms: u64) {
        if self.is_active && !self.lease.holds(now_ms) {
            tracing::error!("the lease expired; stopping all work until a member renews it");
            self.stop_everything();
        }
        let timeout_ms = self.lease.timeout_ms();
        let welcome_wait_ms = self.welcome_wait_ms();
        let overdue = |link: &Link| now_ms >= link.heard_ms + if link.welcomed { timeout_ms } else { welcome_wait_ms };
        if self.link.as_ref().is_some_and(overdue) {
            self.drop_link("the member timed out", now_ms);
        }
        if self.link.is_none() && now_ms >= self.connect_at_ms {
            self.connect(now_ms);
        }
        self.send_what_is_due(now_ms);
    }

    fn send_what_is_due(&mut self, now_ms: u64) {
        let Some(link) = self.link.as_mut().filter(|link| link.welcomed) else { return };
        let mut taken = true;
        if now_ms >= link.ping_at_ms {
            link.ping_at_ms = now_ms + self.lease.ping_interval_ms();
            let sequence = self.lease.ping(now_ms);
            let libvirt = self.outbox.libvirt_status(now_ms);
            let host = Some(HostStatus { libvirt, ..HostStatus::now(&*self.settings.transport) });
            taken = link.send(WorkerMessage { message: Some(Message::KeepAlive(KeepAlivePing { sequence, host })) });
        }
        for message in self.outbox.due(now_ms, link.room(), link.encoded_orders) {
            taken &= link.send(message);
        }
        if !taken {
            self.drop_link("the member accepts no messages", now_ms);
        }
    }

    fn connect(&mut self, now_ms: u64) {
        let endpoint = self.endpoints.draw();
        let identity = self.settings.data_dir.identity();
        let (session_id, session_epoch) =
            self.session.as_ref().map_or((String::new(), 0), |session| (session.id.clone(), session.epoch));
        let membership = self.settings.data_dir.membership();
        let last_session = membership.as_ref().map_or(0, |of| of.last_session);
        let hello = Hello {
            worker_id: identity.worker.to_string(),
            name: self.settings.name.clone(),
            address: self.settings.address.clone(),
            reach: self.settings.reach.clone(),
            machine_id: identity.machine_id.clone(),
            boot_id: identity.boot_id.clone(),
            process_nonce: identity.process_nonce.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: membership.map(|of| of.cluster_id).unwrap_or_default(),
            last_session,
            seen_index: self.newest_set.1,
            session_id,
            session_epoch,
            feature_level: FEATURE_LEVEL_MAX,
            obeys_limits: true,
            runs_vms: self.settings.runs_vms,
            encoded_orders: true,
            max_jobs: self.settings.max_jobs,
            requires_tls: self.settings.transport.tls().is_some() && !self.settings.secret.is_set(),
        };
        let credentials =
            CallCredentials::internal(self.settings.secret.clone(), self.settings.identity.clone(), String::new());
        let hello = WorkerMessage { message: Some(Message::Hello(hello)) };
        tracing::debug!(endpoint, "connecting to a member");
        self.link = Some(Link::open(&self.settings.transport, credentials, endpoint, hello, now_ms));
    }

    fn drop_link(&mut self, why: &str, now_ms: u64) {
        if let Some(link) = self.link.take() {
            tracing::warn!(endpoint = link.endpoint, why, "switching to another member");
        }
        self.connect_at_ms = now_ms + self.endpoints.failed();
    }

    fn on_broken(&mut self, status: &Status, now_ms: u64) -> Result<(), GatewayError> {
        let refusal = from_status(status);
        let welcomed = self.link.as_ref().is_some_and(|link| link.welcomed);
        // A member from before a restore may return at any time. It says nothing about this worker's session.
        let endpoint = self.link.as_ref().map(|link| link.endpoint.clone()).unwrap_or_default();
        let is_foreign = refusal.reason == Reason::WrongCluster;
        let is_change = self.endpoints.set_foreign(&endpoint, is_foreign);
        if is_foreign && !self.endpoints.are_all_foreign() {
            if is_change {
                let refusal = with_readmit_hint(refusal);
                tracing::warn!(endpoint, %refusal, hint = %refusal.hint, "skipping a member of another cluster");
            }
            self.link = None;
            self.connect_at_ms = now_ms + self.endpoints.failed();
            return Ok(());
        }
        // A learned address may belong to another cluster by now, so only a configured member's refusal is final.
        let named = self.link.as_ref().is_some_and(|link| self.settings.coordinators.contains(&link.endpoint));
        if !welcomed && named && is_definite(&refusal) {
            if self.session.is_none() {
                return Err(with_readmit_hint(refusal).into());
            }
            // The member may only have lost the session; a hello without a session finds out.
            tracing::warn!(%refusal, "cannot resume the session; stopping all work");
            self.end_session();
        }
        if refusal.reason == Reason::WorkerCloned {
            self.drop_link(&format!("{}; {}", refusal.message, refusal.hint), now_ms);
        } else {
            self.drop_link(refusal.message.as_str(), now_ms);
        }
        Ok(())
    }

    /// Stores the membership durably and uses it as this worker's identity.
    async fn remember(&mut self, welcome: &Welcome) -> Result<(), GatewayError> {
        let last_session: u64 = welcome.session_id.parse().unwrap_or_default();
        let membership = Membership { cluster_id: welcome.cluster_id.clone(), epoch: welcome.epoch, last_session };
        let data_dir = Arc::clone(&self.settings.data_dir);
        if let Some(of) = data_dir.membership().filter(|of| of.cluster_id != membership.cluster_id) {
            let message = format!("this worker belongs to cluster {}, not to {}", of.cluster_id, membership.cluster_id);
            return Err(Refusal::new(Class::Denied, Reason::WrongCluster, message)
                .hint(
                    "check --coordinators; to join a cluster that was restored from a backup, restart the worker \
                     with --readmit CLUSTER_ID",
                )
                .into());
        }
        let name = format!("worker/{}", data_dir.identity().worker);
        let joined = membership.clone();
        let has_joined = data_dir.membership().is_some_and(|of| of.epoch == membership.epoch);
        let written = self.settings.pool.run(move || data_dir.join(&joined)).await;
        let written = written
            .unwrap_or_else(|source| Err(DataDirError::Io { action: "write", path: "worker.json".into(), source }));
        if let Err(error) = written {
            if !has_joined {
                return Err(error.into());
            }
            // A full system disk must not keep a worker from serving its guests.
            tracing::warn!(%error, "cannot record the session, so a rollback of the cluster may go unnoticed");
        }
        let Membership { cluster_id, epoch, .. } = membership;
        self.settings.identity.set(PeerIdentity { cluster_id, epoch, name });
        Ok(())
    }

    fn on_welcome(&mut self, welcome: &Welcome, now_ms: u64) {
        let (Ok(cluster), Ok(pool)) = (welcome.cluster_id.parse(), welcome.pool_id.parse()) else {
            return self.drop_link("the member's welcome has no valid cluster and pool id", now_ms);
        };
        let Some(link) = &mut self.link else { return };
        self.endpoints.set_foreign(&link.endpoint, false);
        link.welcomed = true;
        link.encoded_orders = welcome.encoded_orders;
        link.heard_ms = now_ms;
        link.ping_at_ms = now_ms;
        let ttl_ms = welcome.ttl_ms.clamp(*TTL_MS.start(), *TTL_MS.end());
        let known = self.session.as_ref().map(|session| (session.id.as_str(), session.epoch));
        let hello_ms = link.hello_ms;
        tracing::info!(
            member = welcome.member,
            endpoint = link.endpoint,
            session = welcome.session_id,
            "connected to a member"
        );
        if known == Some((&welcome.session_id, welcome.session_epoch)) {
            self.lease.reconnected(ttl_ms);
        } else {
            if known.is_some_and(|(id, _)| id != welcome.session_id) {
                self.end_session();
            }
            self.lease.begin(ttl_ms, hello_ms);
        }
        let identity = PoolIdentity { cluster, pool, epoch: welcome.storage_epoch.max(welcome.epoch) };
        self.session = Some(Session { id: welcome.session_id.clone(), epoch: welcome.session_epoch, identity });
        self.endpoints.succeeded();
        self.outbox.rewind();
        self.publish(now_ms);
    }

    fn on_pong(&mut self, sequence: u64, now_ms: u64) {
        if self.lease.pong(sequence) {
            if let Some(link) = &mut self.link {
                link.heard_ms = now_ms;
            }
            self.publish(now_ms);
        }
    }

    fn on_set(&mut self, mut set: Assignments) {
        let known: BTreeMap<_, _> = self.received.items.iter().map(|item| (&item.token, &item.encoded)).collect();
        for item in set.items.iter_mut().filter(|item| item.same_order) {
            item.encoded = known.get(&item.token).copied().cloned().unwrap_or_default();
        }
        let set = Arc::new(set);
        self.received = Arc::clone(&set);
        let Some(session) = &self.session else { return };
        let order = (set.epoch, set.applied_index);
        if order < self.newest_set || order < (session.identity.epoch, session.epoch) {
            tracing::debug!(epoch = set.epoch, index = set.applied_index, "ignoring an outdated assignment set");
            return;
        }
        self.newest_set = order;
        self.set = Some(set);
        self.publish(self.settings.clock.now_ms());
    }

    /// Publishes the desired state to the supervisor.
    fn publish(&mut self, now_ms: u64) {
        let Some(session) = &self.session else { return };
        if !self.lease.holds(now_ms) {
            return;
        }
        self.is_active = true;
        let identity = session.identity;
        let set = self.set.clone();
        self.desired.send_if_modified(|desired| {
            let same_set = match (&desired.assignments, &set) {
                (Some(shown), Some(set)) => Arc::ptr_eq(shown, set),
                (None, None) => true,
                _ => false,
            };
            if same_set && desired.session == Some(identity) {
                return false;
            }
            desired.session = Some(identity);
            desired.assignments = set;
            true
        });
    }

    /// Nothing may run until the lease holds again.
    fn stop_everything(&mut self) {
        self.is_active = false;
        self.desired.send_modify(|desired| {
            desired.tenure += 1;
            desired.assignments = None;
        });
    }

    fn end_session(&mut self) {
        self.session = None;
        self.set = None;
        self.stop_everything();
        self.desired.send_modify(|desired| desired.session = None);
    }
}
