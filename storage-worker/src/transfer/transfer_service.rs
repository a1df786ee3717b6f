//! The public transfer service: a client uploads an image to an attempt, or downloads a volume from one.

use super::chunks;
use super::chunks::OnWire;
use super::reader_stream::ReaderStream;
use super::tickets::Peer;
use super::tickets::Purpose;
use super::tickets::Reader;
use super::tickets::Sender;
use super::tickets::Tickets;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::Chunk;
use sdm_proto::limits;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1::DownloadRequest;
use sdm_proto::wire::v1::DownloadResponse;
use sdm_proto::wire::v1::GetTransferFeaturesRequest;
use sdm_proto::wire::v1::GetTransferFeaturesResponse;
use sdm_proto::wire::v1::GetUploadOffsetRequest;
use sdm_proto::wire::v1::GetUploadOffsetResponse;
use sdm_proto::wire::v1::ReadRequest;
use sdm_proto::wire::v1::TransferOpen;
use sdm_proto::wire::v1::UploadRequest;
use sdm_proto::wire::v1::UploadResponse;
use sdm_proto::wire::v1::download_response;
use sdm_proto::wire::v1::transfer_service_server::TransferService;
use sdm_proto::wire::v1::upload_request;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;

/// Serves clients.
pub(super) struct Transfers {
    pub(super) tickets: Tickets,
}

async fn first_message<M>(stream: &mut Streaming<M>) -> Result<Option<M>, Status> {
    let first = tokio::time::timeout(limits::CALL_TIMEOUT, stream.message()).await;
    first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first message"))?
}

async fn opening(stream: &mut Streaming<UploadRequest>) -> Result<TransferOpen, Status> {
    match first_message(stream).await?.and_then(|first| first.message) {
        Some(upload_request::Message::Open(open)) => Ok(open),
        _ => Err(to_status(&chunks::invalid("the first message is not `open`"))),
    }
}

/// Forwards chunks from the wire to the attempt until the file ends or the sender disconnects.
async fn carry(mut stream: Streaming<UploadRequest>, to: mpsc::Sender<Chunk>) -> Result<(), Status> {
    while let Some(message) = stream.message().await? {
        let chunk = match message.message {
            Some(upload_request::Message::Piece(chunk)) => chunks::chunk(chunk),
            Some(upload_request::Message::End(end)) => chunks::end(&end),
            Some(upload_request::Message::Open(_)) => Err(chunks::invalid("a second `open`")),
            None => Err(chunks::invalid("a message without content")),
        }
        .map_err(|refusal| to_status(&refusal))?;
        let last = matches!(chunk, Chunk::End { .. });
        // The send fails if the attempt has ended, and its answer then follows.
        if to.send(chunk).await.is_err() || last {
            return Ok(());
        }
    }
    Err(Status::cancelled("the stream ended before the file did"))
}

fn moved() -> Refusal {
    Refusal::new(Class::Unavailable, Reason::TransferInterrupted, "the attempt that was receiving the data was stopped")
        .hint("query the transaction for the new destination, and restart the upload")
}

#[tonic::async_trait]
impl TransferService for Transfers {
    async fn upload(&self, request: Request<Streaming<UploadRequest>>) -> Result<Response<UploadResponse>, Status> {
        let mut stream = request.into_inner();
        let open = opening(&mut stream).await?;
        let (to, chunks) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let (answer, mut answered) = oneshot::channel();
        let offer = if open.offset == 0 { FileOffer::from_wire(&open.file_offer) } else { None };
        // An empty channel has room for one.
        let _ = to.try_send(Chunk::Open { ordinal: 0, bytes: open.file_size, digest_only: open.digest_only });
        self.tickets
            .connect(
                Purpose::Upload,
                &open.ticket,
                &open.token,
                Peer::Sender(Sender { chunks, answer, offset: open.offset, stamp: open.stamp, offer }),
            )
            .map_err(|refusal| to_status(&refusal))?;
        let answer = tokio::select! {
            answer = &mut answered => answer,
            carried = carry(stream, to) => {
                carried?;
                answered.await
            }
        };
        let hash = answer.unwrap_or_else(|_| Err(moved())).map_err(|refusal| to_status(&refusal))?;
        let [blake3, digest] = hash.to_wire();
        Ok(Response::new(UploadResponse { blake3, digest }))
    }

    async fn get_transfer_features(
        &self,
        request: Request<GetTransferFeaturesRequest>,
    ) -> Result<Response<GetTransferFeaturesResponse>, Status> {
        let offer = FileOffer::from_wire(&request.get_ref().file_offer);
        let reaches_file_offer = offer.is_some_and(|offer| offer.connect().is_ok());
        Ok(Response::new(GetTransferFeaturesResponse { digest_only: true, size_unknown: true, reaches_file_offer }))
    }

    async fn get_upload_offset(
        &self,
        request: Request<GetUploadOffsetRequest>,
    ) -> Result<Response<GetUploadOffsetResponse>, Status> {
        let GetUploadOffsetRequest { ticket, token, stamp } = request.into_inner();
        let offset = self.tickets.upload_offset(&ticket, &token, stamp).map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(GetUploadOffsetResponse { offset }))
    }

    type DownloadStream = ReaderStream<DownloadResponse>;

    async fn download(&self, request: Request<DownloadRequest>) -> Result<Response<Self::DownloadStream>, Status> {
        let DownloadRequest { ticket, token, digest_only, file_offer } = request.into_inner();
        self.connect_reader(&ticket, &token, digest_only, None, FileOffer::from_wire(&file_offer))
    }

    type ReadStream = ReaderStream<DownloadResponse>;

    async fn read(&self, request: Request<Streaming<ReadRequest>>) -> Result<Response<Self::ReadStream>, Status> {
        let mut stream = request.into_inner();
        let ReadRequest { ticket, token, file_offer, .. } = first_message(&mut stream).await?.unwrap_or_default();
        let (to, requests) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let response = self.connect_reader(&ticket, &token, true, Some(requests), FileOffer::from_wire(&file_offer))?;
        tokio::spawn(async move {
            while let Some(Ok(Some(ReadRequest { offset, length, .. }))) =
                tokio::select! { next = stream.message() => Some(next), () = to.closed() => None }
            {
                let _ = to.send(Chunk::Hole { offset, length: length.into() }).await;
            }
        });
        Ok(response)
    }
}

impl Transfers {
    fn connect_reader(
        &self,
        ticket: &[u8],
        token: &str,
        digest_only: bool,
        requests: Option<mpsc::Receiver<Chunk>>,
        offer: Option<FileOffer>,
    ) -> Result<Response<ReaderStream<DownloadResponse>>, Status> {
        let (to, chunks) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let (finish, finished) = oneshot::channel();
        let reader = Reader { chunks: to, finished, digest_only, resume: None, requests, offer };
        self.tickets
            .connect(Purpose::Download, ticket, token, Peer::Reader(reader))
            .map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(ReaderStream::new(chunks, finish, message)))
    }
}

fn message(chunk: Chunk) -> DownloadResponse {
    let message = match chunks::on_wire(chunk) {
        OnWire::Open { bytes, digest_only, .. } => {
            download_response::Message::Open(TransferOpen { file_size: bytes, digest_only, ..TransferOpen::default() })
        }
        OnWire::Chunk(chunk) => download_response::Message::Piece(chunk),
        OnWire::Mark(_) => return DownloadResponse::default(),
        OnWire::End(end) => download_response::Message::End(end),
    };
    DownloadResponse { message: Some(message) }
}
