//! Tests uploads and downloads against a mock worker: the content arrives intact, and failures are classified.

use super::Hashing;
use super::ImageSink;
use super::SourceFile;
use super::SourceStream;
use super::download::download;
use super::exchange::Counters;
use super::exchange::StreamError;
use super::upload::upload;
use crate::Cluster;
use crate::Error;
use crate::Link;
use futures_util::stream::BoxStream;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::download_response::Message as Down;
use sdm_proto::wire::v1::transfer_service_server::TransferService;
use sdm_proto::wire::v1::transfer_service_server::TransferServiceServer;
use sdm_proto::wire::v1::upload_request::Message as Up;
use sdm_server::grpc::server;
use sdm_test_support::network::SimulatedNetwork;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;

/// What the worker does with the next stream.
#[derive(Clone)]
enum Behaviour {
    Take,
    Refuse(Refusal),
    BreakOff,
    Send(Vec<Down>),
}

#[derive(Clone)]
struct Worker {
    behaviour: Behaviour,
    received: Arc<Mutex<Vec<u8>>>,
}

#[tonic::async_trait]
impl TransferService for Worker {
    type ReadStream = Self::DownloadStream;

    async fn read(
        &self,
        _: tonic::Request<tonic::Streaming<v1::ReadRequest>>,
    ) -> Result<tonic::Response<Self::ReadStream>, tonic::Status> {
        Err(tonic::Status::unimplemented("the process tests cover ranges"))
    }

    async fn upload(
        &self,
        request: Request<Streaming<v1::UploadRequest>>,
    ) -> Result<Response<v1::UploadResponse>, Status> {
        let mut stream = request.into_inner();
        match &self.behaviour {
            Behaviour::Refuse(refusal) => return Err(to_status(refusal)),
            Behaviour::BreakOff => {
                stream.message().await?;
                return Err(Status::unavailable("the worker is gone"));
            }
            Behaviour::Take | Behaviour::Send(_) => {}
        }
        while let Some(message) = stream.message().await? {
            match message.message {
                Some(Up::Open(open)) => assert_eq!(open.ticket.as_ref(), b"ticket"),
                Some(Up::Piece(chunk)) => {
                    let mut received = self.received.lock().unwrap();
                    assert_eq!(received.len() as u64, chunk.offset);
                    received.extend_from_slice(&chunk.data);
                    let length = received.len() + usize::try_from(chunk.hole_bytes).unwrap();
                    received.resize(length, 0);
                }
                Some(Up::End(end)) => {
                    let received = self.received.lock().unwrap();
                    assert_eq!(end.file_size, received.len() as u64);
                    let hash = blake3::hash(&received);
                    assert_eq!(end.blake3.as_ref(), hash.as_bytes());
                    return Ok(Response::new(v1::UploadResponse {
                        blake3: hash.as_bytes().to_vec().into(),
                        ..Default::default()
                    }));
                }
                None => {}
            }
        }
        Err(Status::cancelled("the stream ended before the file did"))
    }

    /// Answers as the first release does.
    async fn get_transfer_features(
        &self,
        _: Request<v1::GetTransferFeaturesRequest>,
    ) -> Result<Response<v1::GetTransferFeaturesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_upload_offset(
        &self,
        _: Request<v1::GetUploadOffsetRequest>,
    ) -> Result<Response<v1::GetUploadOffsetResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    type DownloadStream = BoxStream<'static, Result<v1::DownloadResponse, Status>>;

    async fn download(&self, _: Request<v1::DownloadRequest>) -> Result<Response<Self::DownloadStream>, Status> {
        let messages = match &self.behaviour {
            Behaviour::Send(messages) => messages.clone(),
            Behaviour::Refuse(refusal) => return Err(to_status(refusal)),
            Behaviour::Take | Behaviour::BreakOff => Vec::new(),
        };
        let messages = messages.into_iter().map(|message| Ok(v1::DownloadResponse { message: Some(message) }));
        Ok(Response::new(Box::pin(futures_util::stream::iter(messages.collect::<Vec<_>>()))))
    }
}

async fn worker(behaviour: Behaviour) -> (Link, Arc<Mutex<Vec<u8>>>) {
    let network = SimulatedNetwork::default();
    let received = Arc::new(Mutex::new(Vec::new()));
    let (address, incoming) = network.host("w").listen("w:1".into()).await.unwrap();
    let worker = TransferServiceServer::new(Worker { behaviour, received: Arc::clone(&received) });
    tokio::spawn(server().add_service(worker).serve_with_incoming(incoming));
    let cluster = Cluster::new(&[], ClusterSecret::default(), Arc::new(network.host("client"))).unwrap();
    (cluster.worker(&address).unwrap(), received)
}

fn transfer() -> v1::Transfer {
    v1::Transfer { ticket: b"ticket".as_slice().into(), token: "1-2-0".into(), ..Default::default() }
}

/// A file with a hole at its beginning, one in its middle and one at its end.
fn sparse_file(path: &Path) -> Vec<u8> {
    let file = File::create(path).unwrap();
    file.set_len(6 << 20).unwrap();
    for offset in [1_u64 << 20, 4 << 20] {
        file.write_all_at(&vec![7; 600_000], offset).unwrap();
    }
    std::fs::read(path).unwrap()
}

#[tokio::test]
async fn upload_preserves_data_and_holes() {
    let dir = tempfile::tempdir().unwrap();
    let content = sparse_file(&dir.path().join("disk"));
    let source = Arc::new(SourceFile::open(&dir.path().join("disk")).unwrap());
    let (link, received) = worker(Behaviour::Take).await;
    let counters: Arc<Counters> = Arc::default();
    let hash = upload(link, transfer(), source, Hashing::DigestOnly, Arc::clone(&counters)).await.unwrap();
    assert_eq!(hash.file.blake3, Some(blake3::hash(&content)), "this worker has no digests");
    assert_eq!(*received.lock().unwrap(), content);
    assert_eq!(counters.done.load(std::sync::atomic::Ordering::Relaxed), 6 << 20);
}

#[tokio::test]
async fn old_worker_takes_a_stream_only_if_its_length_is_known() {
    let content = [vec![0; 1 << 20], vec![7; 600_000]].concat();
    let stream = || SourceStream::new("standard input", Box::new(std::io::Cursor::new(content.clone())));
    let (link, received) = worker(Behaviour::Take).await;
    let error = upload(link.clone(), transfer(), stream(), Hashing::DigestOnly, Arc::default()).await.unwrap_err();
    assert!(matches!(error, StreamError::Fatal(error) if error.refusal.reason == Reason::StreamUnsupported));
    let sized = stream().with_size(content.len() as u64, 0);
    upload(link, transfer(), sized, Hashing::DigestOnly, Arc::default()).await.unwrap();
    assert_eq!(*received.lock().unwrap(), content);
}

#[tokio::test]
async fn worker_refusal_is_distinguished_from_broken_stream() {
    let dir = tempfile::tempdir().unwrap();
    sparse_file(&dir.path().join("disk"));
    let source = Arc::new(SourceFile::open(&dir.path().join("disk")).unwrap());
    let refusal = Refusal::new(Class::Invalid, Reason::Qcow2Encrypted, "the image is encrypted");
    let (link, _) = worker(Behaviour::Refuse(refusal)).await;
    let error = upload(link, transfer(), Arc::clone(&source), Hashing::DigestOnly, Arc::default()).await.unwrap_err();
    assert!(matches!(error, StreamError::Refused(refusal) if refusal.reason == Reason::Qcow2Encrypted));
    let (link, _) = worker(Behaviour::BreakOff).await;
    let error = upload(link, transfer(), source, Hashing::DigestOnly, Arc::default()).await.unwrap_err();
    assert!(matches!(error, StreamError::Broken(_)), "{error:?}");
}

#[tokio::test]
async fn changed_file_aborts_upload_without_end_message() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    sparse_file(&path);
    let source = Arc::new(SourceFile::open(&path).unwrap());
    File::options().write(true).open(&path).unwrap().set_len(2 << 20).unwrap();
    let (link, _) = worker(Behaviour::Take).await;
    let error = upload(link, transfer(), source, Hashing::DigestOnly, Arc::default()).await.unwrap_err();
    assert!(matches!(error, StreamError::Fatal(error) if error.refusal.reason == "FILE_CHANGED"));
}

fn stream_of(content: &[u8], hash: blake3::Hash) -> Vec<Down> {
    let half = content.len() / 2;
    let size = content.len() as u64;
    vec![
        Down::Open(v1::TransferOpen { file_size: size, ..Default::default() }),
        Down::Piece(v1::Piece { offset: 0, data: content[..half].to_vec().into(), hole_bytes: 0 }),
        Down::Piece(v1::Piece { offset: half as u64, hole_bytes: size - half as u64, ..Default::default() }),
        Down::End(v1::TransferEnd { file_size: size, blake3: hash.as_bytes().to_vec().into(), ..Default::default() }),
    ]
}

impl ImageSink for tempfile::NamedTempFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.as_file().write_all_at(bytes, offset).unwrap();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

async fn downloaded(messages: Vec<Down>, dir: &Path) -> Result<(), StreamError> {
    let (link, _) = worker(Behaviour::Send(messages)).await;
    let file = tempfile::NamedTempFile::new_in(dir).unwrap();
    let create = move |size| {
        file.as_file().set_len(size).unwrap();
        Ok(file)
    };
    download(link, transfer(), create, Hashing::DigestOnly, Arc::default())
        .await?
        .sink
        .persist(dir.join("out"))
        .unwrap();
    Ok(())
}

#[tokio::test]
async fn complete_download_creates_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut content = vec![9; 2_000_000];
    content[1_000_000..].fill(0);
    downloaded(stream_of(&content, blake3::hash(&content)), dir.path()).await.unwrap();
    assert_eq!(std::fs::read(dir.path().join("out")).unwrap(), content);
}

#[tokio::test]
async fn truncated_or_corrupt_download_leaves_no_file() {
    let content = vec![9; 2_000_000];
    let whole = stream_of(&content, blake3::hash(b"something else"));
    let chunk = |offset| Down::Piece(v1::Piece { offset, data: vec![1, 2].into(), hole_bytes: 0 });
    let wrong_size = Down::End(v1::TransferEnd { file_size: 1, ..Default::default() });
    let then = |last: Down| [&whole[..2], &[last]].concat();
    let cases: [(&[Down], &str); 7] = [
        (&whole[..0], "broken"),
        (&whole[..1], "broken"),
        (&whole[..3], "broken"),
        (&whole, "TRANSFER_DAMAGED"),
        (&then(wrong_size), "TRANSFER_DAMAGED"),
        (&then(chunk(1_999_999)), "TRANSFER_DAMAGED"),
        (&then(chunk(0)), "TRANSFER_DAMAGED"),
    ];
    for (messages, expected) in cases {
        let dir = tempfile::tempdir().unwrap();
        let error = downloaded(messages.to_vec(), dir.path()).await.unwrap_err();
        let found = match &error {
            StreamError::Broken(_) => "broken",
            StreamError::Unreachable(_) => "unreachable",
            StreamError::Fatal(error) => &error.refusal.reason,
            StreamError::Refused(refusal) => &refusal.reason,
            StreamError::NotReady => "not yet",
        };
        assert_eq!(found, expected, "{} messages", messages.len());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "{} messages", messages.len());
    }
}
