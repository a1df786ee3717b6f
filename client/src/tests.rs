//! Tests failover and watches against mock members on a simulated network, in simulated time.

use super::Cluster;
use super::Link;
use super::TransactionEvent;
use super::TransactionWatch;
use crate::Error;
use crate::ErrorKind;
use futures_util::stream::BoxStream;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::transaction_service_client::TransactionServiceClient;
use sdm_proto::wire::v1::transaction_service_server::TransactionService;
use sdm_proto::wire::v1::transaction_service_server::TransactionServiceServer;
use sdm_server::grpc::server;
use sdm_test_support::network::SimulatedNetwork;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Request;
use tonic::Response;
use tonic::Status;

/// A mock member that responds with its name or with a fixed refusal.
#[derive(Clone)]
struct Member {
    name: &'static str,
    refuses: Option<Refusal>,
    delay: Duration,
    requested: Arc<AtomicUsize>,
    phase: watch::Receiver<&'static str>,
}

#[tonic::async_trait]
impl TransactionService for Member {
    async fn get_transaction(
        &self,
        _: Request<v1::GetTransactionRequest>,
    ) -> Result<Response<v1::GetTransactionResponse>, Status> {
        self.requested.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(self.delay).await;
        if let Some(refusal) = &self.refuses {
            return Err(to_status(refusal));
        }
        let txn = v1::Transaction { summary: self.name.to_owned(), ..Default::default() };
        Ok(Response::new(v1::GetTransactionResponse { transaction: Some(txn), ..Default::default() }))
    }

    async fn list_transactions(
        &self,
        _: Request<v1::ListTransactionsRequest>,
    ) -> Result<Response<v1::ListTransactionsResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn abort_transaction(
        &self,
        _: Request<v1::AbortTransactionRequest>,
    ) -> Result<Response<v1::AbortTransactionResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn retry_transaction(
        &self,
        _: Request<v1::RetryTransactionRequest>,
    ) -> Result<Response<v1::RetryTransactionResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn renew_task(&self, _: Request<v1::RenewTaskRequest>) -> Result<Response<v1::RenewTaskResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn begin_noop(&self, _: Request<v1::BeginNoopRequest>) -> Result<Response<v1::BeginNoopResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    type WatchTransactionStream = BoxStream<'static, Result<v1::WatchTransactionResponse, Status>>;

    async fn watch_transaction(
        &self,
        _: Request<v1::WatchTransactionRequest>,
    ) -> Result<Response<Self::WatchTransactionStream>, Status> {
        self.requested.fetch_add(1, Ordering::Relaxed);
        if let Some(refusal) = &self.refuses {
            return Err(to_status(refusal));
        }
        let name = self.name;
        let phases = tokio_stream::wrappers::WatchStream::new(self.phase.clone());
        let updates = tokio_stream::StreamExt::map(phases, move |phase| {
            let txn = v1::Transaction { phase: phase.to_owned(), summary: name.to_owned(), ..Default::default() };
            Ok(v1::WatchTransactionResponse { transaction: Some(txn), progress: None })
        });
        Ok(Response::new(Box::pin(updates)))
    }
}

struct Fixture {
    network: SimulatedNetwork,
    phase: watch::Sender<&'static str>,
}

impl Fixture {
    fn new() -> Self {
        Self { network: SimulatedNetwork::default(), phase: watch::Sender::new("running") }
    }

    /// Starts a member on the host `name` and returns its request counter.
    async fn member(&self, name: &'static str, refuses: Option<Refusal>) -> Arc<AtomicUsize> {
        self.slow_member(name, refuses, Duration::ZERO).await
    }

    async fn slow_member(&self, name: &'static str, refuses: Option<Refusal>, delay: Duration) -> Arc<AtomicUsize> {
        let requests = Arc::new(AtomicUsize::new(0));
        let member = Member { name, refuses, delay, requested: Arc::clone(&requests), phase: self.phase.subscribe() };
        let (_, incoming) = self.network.host(name).listen(format!("{name}:1")).await.unwrap();
        tokio::spawn(server().add_service(TransactionServiceServer::new(member)).serve_with_incoming(incoming));
        requests
    }

    fn cluster(&self, hosts: &[&str]) -> Cluster {
        let addresses: Vec<String> = hosts.iter().map(|host| format!("{host}:1")).collect();
        Cluster::new(&addresses, ClusterSecret::default(), Arc::new(self.network.host("client"))).unwrap()
    }
}

async fn ask(cluster: &Cluster) -> Result<String, Error> {
    let ask = async |link: Link| {
        TransactionServiceClient::new(link).get_transaction(v1::GetTransactionRequest::default()).await
    };
    Ok(cluster.call(ask).await?.transaction.unwrap_or_default().summary)
}

fn refusal(class: Class, reason: Reason) -> Option<Refusal> {
    Some(Refusal::new(class, reason, "said the member"))
}

#[tokio::test(start_paused = true)]
async fn dead_and_non_member_endpoints_are_skipped_once() {
    let fixture = Fixture::new();
    let joining = fixture.member("joining", refusal(Class::Unavailable, Reason::NotAMemberYet)).await;
    let good = fixture.member("good", None).await;
    let cluster = fixture.cluster(&["dead", "joining", "good"]);
    assert_eq!(ask(&cluster).await.unwrap(), "good");
    assert_eq!(ask(&cluster).await.unwrap(), "good");
    assert_eq!((joining.load(Ordering::Relaxed), good.load(Ordering::Relaxed)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn refusal_is_returned_without_trying_other_endpoints() {
    let fixture = Fixture::new();
    fixture.member("first", refusal(Class::NotFound, Reason::DiskNotFound)).await;
    let second = fixture.member("second", None).await;
    let error = ask(&fixture.cluster(&["first", "second"])).await.unwrap_err();
    assert_eq!((error.refusal.reason.as_str(), error.refusal.class), ("DISK_NOT_FOUND", Class::NotFound));
    assert_eq!((error.kind, error.outcome_unknown), (ErrorKind::Refused, false));
    assert_eq!(second.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn all_endpoints_dead_fails_at_once_and_names_each() {
    let fixture = Fixture::new();
    let begun = tokio::time::Instant::now();
    let error = ask(&fixture.cluster(&["a", "b"])).await.unwrap_err();
    assert_eq!((error.refusal.reason.as_str(), error.refusal.class), ("UNREACHABLE", Class::Unavailable));
    assert_eq!((error.kind, error.outcome_unknown), (ErrorKind::Unavailable, false));
    let ids: Vec<_> = error.refusal.blockers.iter().map(|blocker| blocker.id.as_str()).collect();
    assert_eq!(ids, ["a:1", "b:1"]);
    assert!(begun.elapsed() < super::cluster::RETRY_WINDOW, "no endpoint is alive, so the call does not wait");
}

#[tokio::test(start_paused = true)]
async fn member_without_quorum_is_retried_before_giving_up() {
    let fixture = Fixture::new();
    let lonely = fixture.member("lonely", refusal(Class::Unavailable, Reason::NoQuorum)).await;
    let error = ask(&fixture.cluster(&["lonely", "dead"])).await.unwrap_err();
    assert_eq!(error.refusal.reason, "NO_QUORUM");
    assert!(lonely.load(Ordering::Relaxed) > 1);
}

#[tokio::test(start_paused = true)]
async fn hung_member_causes_only_short_delay() {
    let fixture = Fixture::new();
    // It accepts connections and never reads from them.
    let (_, _hanging) = fixture.network.host("hung").listen("hung:1".into()).await.unwrap();
    fixture.member("good", None).await;
    let cluster = fixture.cluster(&["hung", "good"]);
    let begun = tokio::time::Instant::now();
    assert_eq!(ask(&cluster).await.unwrap(), "good");
    assert!(begun.elapsed() < super::cluster::RETRY_WINDOW, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn member_that_waits_for_slow_storage_is_not_called_unreachable() {
    let fixture = Fixture::new();
    fixture.slow_member("slow", None, Duration::from_secs(130)).await;
    assert_eq!(ask(&fixture.cluster(&["slow", "dead"])).await.unwrap(), "slow");
}

#[tokio::test(start_paused = true)]
async fn only_the_first_copy_of_a_request_waits_for_slow_storage() {
    let fixture = Fixture::new();
    fixture.slow_member("first", None, Duration::from_secs(60)).await;
    fixture.slow_member("copy", None, Duration::from_secs(11)).await;
    fixture.slow_member("busy", refusal(Class::Unavailable, Reason::WorkerBusy), Duration::from_secs(5)).await;
    assert_eq!(ask(&fixture.cluster(&["first", "copy", "busy"])).await.unwrap(), "first");
}

#[tokio::test(start_paused = true)]
async fn silent_member_and_lost_quorum_do_not_get_the_time_of_slow_storage() {
    let fixture = Fixture::new();
    let (_, _hanging) = fixture.network.host("hung").listen("hung:1".into()).await.unwrap();
    fixture.slow_member("slow", None, Duration::from_secs(130)).await;
    fixture.member("lonely", refusal(Class::Unavailable, Reason::NoQuorum)).await;
    for (hosts, reason) in [(&["hung"][..], "UNREACHABLE"), (&["slow", "lonely"], "NO_QUORUM")] {
        let begun = tokio::time::Instant::now();
        assert_eq!(ask(&fixture.cluster(hosts)).await.unwrap_err().refusal.reason, reason);
        assert!(begun.elapsed() < Duration::from_secs(11), "{hosts:?}: {:?}", begun.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn already_done_refusal_is_success_only_after_silent_member() {
    let fixture = Fixture::new();
    let (_, _hanging) = fixture.network.host("hung").listen("hung:1".into()).await.unwrap();
    fixture.member("late", refusal(Class::Precondition, Reason::TxnRunning)).await;
    let retry = async |cluster: Cluster, done: Reason| {
        let retry = async |link: Link| {
            TransactionServiceClient::new(link).get_transaction(v1::GetTransactionRequest::default()).await
        };
        cluster.call_without_id(done, false, retry).await
    };
    assert!(retry(fixture.cluster(&["hung", "late"]), Reason::TxnRunning).await.unwrap().is_none());
    for (hosts, done) in [
        (&["hung", "late"][..], Reason::LockNotFound),
        (&["dead", "late"], Reason::TxnRunning),
        (&["late"], Reason::TxnRunning),
    ] {
        let error = retry(fixture.cluster(hosts), done).await.expect_err("a refusal");
        assert_eq!(error.refusal.reason, "TXN_RUNNING", "{hosts:?}, {done}");
    }
}

fn summarize(event: TransactionEvent) -> (String, String) {
    match event {
        TransactionEvent::Update(update) => {
            let txn = update.transaction.unwrap_or_default();
            (txn.summary, txn.phase)
        }
        TransactionEvent::MemberLost { address, .. } => ("lost".to_owned(), address),
    }
}

#[tokio::test(start_paused = true)]
async fn watch_fails_over_to_another_member() {
    let fixture = Fixture::new();
    fixture.member("a", None).await;
    fixture.member("b", None).await;
    let cluster = fixture.cluster(&["a", "b"]);
    let mut watch = TransactionWatch::new(&cluster, "6b1e");
    assert_eq!(summarize(watch.next().await.unwrap()), ("a".into(), "running".into()));
    fixture.network.cut("client", "a");
    assert_eq!(summarize(watch.next().await.unwrap()), ("lost".into(), "a:1".into()));
    assert_eq!(summarize(watch.next().await.unwrap()), ("b".into(), "running".into()));
    fixture.phase.send_replace("committed");
    assert_eq!(summarize(watch.next().await.unwrap()), ("b".into(), "committed".into()));
}

#[tokio::test(start_paused = true)]
async fn watch_of_unknown_transaction_is_refused() {
    let fixture = Fixture::new();
    fixture.member("a", refusal(Class::NotFound, Reason::TransactionNotFound)).await;
    let cluster = fixture.cluster(&["a"]);
    let error = TransactionWatch::new(&cluster, "6b1e").next().await.err().unwrap();
    assert_eq!(error.refusal.reason, "TRANSACTION_NOT_FOUND");
    assert_eq!(error.request_id.as_deref(), Some("6b1e"));
}
