//! A layer that counts and times the requests of a gRPC server. Labels come only from the compiled-in descriptors, so a
//! client cannot create new series.

use super::Histogram;
use super::Scrape;
use super::latency_histogram;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http::Request;
use http::Response;
use http_body::Frame;
use prost::Message;
use prost_types::FileDescriptorSet;
use sdm_proto::wire;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use tokio::time::Instant;
use tonic::Code;
use tonic::Status;
use tonic::body::Body;
use tower::Layer;
use tower::Service;

/// The names of the status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The standard methods, and whether each is unary.
const STANDARD: [(&str, bool); 4] = [
    ("/grpc.health.v1.Health/Check", true),
    ("/grpc.health.v1.Health/Watch", false),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", false),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", false),
];

/// The sorted paths of all methods, and whether each is unary.
static METHODS: LazyLock<Vec<(String, bool)>> = LazyLock::new(|| {
    let mut methods = STANDARD.map(|(path, unary)| (path.to_owned(), unary)).to_vec();
    for file in FileDescriptorSet::decode(wire::SERVICE_DESCRIPTORS).unwrap_or_default().file {
        for service in &file.service {
            methods.extend(service.method.iter().map(|method| {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                (path, !method.client_streaming() && !method.server_streaming())
            }));
        }
    }
    methods.sort_unstable();
    methods
});

/// The request metrics of one server. Clones share them.
#[derive(Clone, Debug)]
pub struct GrpcMetrics(Arc<[OnceLock<Method>]>);

/// The metrics of one method. They are in the order of `METHODS`, followed by those of all unknown paths.
#[derive(Debug)]
struct Method {
    started: AtomicU64,
    ended: [AtomicU64; CODES.len()],
    /// Streams have none, because their clients decide how long they last.
    duration: Option<Histogram>,
}

impl Default for GrpcMetrics {
    fn default() -> Self {
        Self((0..=METHODS.len()).map(|_| OnceLock::new()).collect())
    }
}

impl GrpcMetrics {
    fn method(&self, index: usize) -> &Method {
        self.0[index].get_or_init(|| Method {
            started: AtomicU64::default(),
            ended: Default::default(),
            duration: METHODS.get(index).filter(|(_, unary)| *unary).map(|_| latency_histogram()),
        })
    }

    fn begin(&self, path: &str) -> Call {
        let index = METHODS.binary_search_by(|(known, _)| known.as_str().cmp(path)).unwrap_or(METHODS.len());
        self.method(index).started.fetch_add(1, Relaxed);
        Call { metrics: self.clone(), index, begun: Instant::now(), code: Code::Cancelled }
    }

    /// Adds the methods that have been called.
    pub fn collect(&self, scrape: &mut Scrape) {
        let mut requests = Vec::new();
        let mut open = Vec::new();
        let mut durations = Vec::new();
        for (index, called) in self.0.iter().enumerate() {
            let Some(called) = called.get() else { continue };
            let names = METHODS.get(index).and_then(|(path, _)| path[1..].split_once('/'));
            let (service, method) = names.unwrap_or(("unknown", "unknown"));
            let ended = called.ended.each_ref().map(|count| count.load(Relaxed));
            open.push(([service, method], called.started.load(Relaxed).saturating_sub(ended.iter().sum())));
            let counts = CODES.into_iter().zip(ended).filter(|(_, count)| *count > 0);
            requests.extend(counts.map(|(code, count)| ([service, method, code], count)));
            durations.extend(called.duration.as_ref().map(|duration| ([service, method], duration)));
        }
        let keys = ["service", "method"];
        scrape.counters("sdm_grpc_requests_total", "Finished gRPC requests", ["service", "method", "code"], requests);
        scrape.gauges("sdm_grpc_requests_in_flight", "Open gRPC requests and streams", keys, open);
        scrape.histograms("sdm_grpc_request_duration_seconds", "The duration of unary gRPC requests", keys, durations);
    }
}

/// One request, which is counted when it is dropped. It was cancelled unless its response had a status.
#[derive(Debug)]
struct Call {
    metrics: GrpcMetrics,
    index: usize,
    begun: Instant,
    code: Code,
}

impl Call {
    fn read_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS) {
            self.code = Code::from_bytes(status.as_bytes());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let method = self.metrics.method(self.index);
        method.ended[self.code as usize].fetch_add(1, Relaxed);
        if let Some(duration) = &method.duration {
            duration.observe(self.begun.elapsed().as_secs_f64());
        }
    }
}

impl<S> Layer<S> for GrpcMetrics {
    type Service = CountedService<S>;

    fn layer(&self, inner: S) -> CountedService<S> {
        CountedService { inner, metrics: self.clone() }
    }
}

#[derive(Clone, Debug)]
pub struct CountedService<S> {
    inner: S,
    metrics: GrpcMetrics,
}

impl<S> Service<Request<Body>> for CountedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<CountedBody>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut call = self.metrics.begin(request.uri().path());
        let responding = self.inner.call(request);
        Box::pin(async move {
            let response = responding.await?;
            // An error before the first message is in the headers. Every other status is in the trailers.
            call.read_status(response.headers());
            Ok(response.map(|body| CountedBody { body, call }))
        })
    }
}

#[derive(Debug)]
pub struct CountedBody {
    body: Body,
    call: Call,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(trailers) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.trailers_ref()) {
            self.call.read_status(trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
