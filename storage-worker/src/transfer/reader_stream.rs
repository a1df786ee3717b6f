//! The response stream of a download or pull. It tells the attempt whether the reader consumed everything or
//! disconnected early.

use sdm_host_io::order::Chunk;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use std::pin::Pin;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio_stream::Stream;
use tonic::Status;

/// Chunks as messages of type `M`.
pub(crate) struct ReaderStream<M> {
    chunks: mpsc::Receiver<Result<Chunk, Refusal>>,
    finished: Option<oneshot::Sender<()>>,
    message: Box<dyn Fn(Chunk) -> M + Send + Sync>,
}

impl<M> ReaderStream<M> {
    pub(super) fn new(
        chunks: mpsc::Receiver<Result<Chunk, Refusal>>,
        finished: oneshot::Sender<()>,
        message: impl Fn(Chunk) -> M + Send + Sync + 'static,
    ) -> Self {
        Self { chunks, finished: Some(finished), message: Box::new(message) }
    }
}

impl<M> Stream for ReaderStream<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match ready!(self.chunks.poll_recv(cx)) {
            Some(Ok(chunk)) => Poll::Ready(Some(Ok((self.message)(chunk)))),
            Some(Err(refusal)) => {
                self.finished = None;
                Poll::Ready(Some(Err(to_status(&refusal))))
            }
            None => {
                if let Some(finished) = self.finished.take() {
                    let _ = finished.send(());
                }
                Poll::Ready(None)
            }
        }
    }
}
