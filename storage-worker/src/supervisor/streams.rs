//! Runs attempts that exchange a byte stream with a client or another worker: pulls, imports, exports and the source
//! side of pulls. A ticket is valid while the attempt is assigned, but an I/O process runs only while a peer is
//! connected.

use super::attempt::Attempt;
use super::attempt::DedicatedProcess;
use super::attempt::DriveEnd;
use crate::assignment::report;
use crate::process::ChunkSender;
use crate::process::IoProcess;
use crate::process::NotTaken;
use crate::process::OrderEnd;
use crate::process::RunningOrder;
use crate::transfer::Peer;
use crate::transfer::ProgressRow;
use crate::transfer::Reader;
use crate::transfer::Sender;
use sdm_host_io::order;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::FileHash;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::PullSource;
use sdm_host_io::order::ResumePoint;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::report::Report;
use tokio::sync::mpsc;

/// Builds a placement from another worker's stream.
pub(super) async fn pull(
    attempt: &Attempt,
    order: Order,
    resume: Option<ResumePoint>,
    source: &PullSource,
    row: &ProgressRow,
) {
    let client = &attempt.context.pull;
    row.phase("connecting to the source");
    let opening = client.open(&source.address, &attempt.token, &source.ticket, resume);
    let stream = tokio::select! {
        opened = opening => opened,
        () = attempt.stop.cancelled() => return,
    };
    let (mut stream, resume) = match stream {
        Ok(opened) => opened,
        Err(refusal) => return attempt.report(report::refused(refusal)).await,
    };
    let complete = resume.as_ref().map_or(0, |point| point.finished.len());
    let order = order.resumed(resume);
    row.phase("pull");
    let mut own = match attempt.start(order.clone()).await {
        Ok(own) => own,
        Err(answer) => return attempt.report(answer).await,
    };
    stream.receive_into(own.process.buffers());
    let chunks = own.order.incoming();
    let volumes = ids(&source.volumes);
    let feeding = async {
        let carried = client.carry(&source.address, stream, &volumes, complete, &chunks, &attempt.speed_limit).await;
        // While the last chunks are written and published, only the order's end counts.
        if let Err(refusal) = carried { refusal } else { std::future::pending().await }
    };
    let stalled = attempt.stalled(own.order.state());
    // Always close the stream to the source before waiting for a process.
    let left = tokio::select! {
        driven = attempt.drive(&mut own.order, Some(&own.process), row) => Ok(driven),
        refusal = feeding => Err(refusal),
        () = stalled => return attempt.give_up(&own.process).await,
    };
    let answer = match left {
        Ok(DriveEnd::Ended(end)) => attempt.conclude(&own.process, &order, end).await,
        Ok(DriveEnd::Killed) => attempt.reap_killed(own, &order).await,
        Err(refusal) => {
            attempt.end(&own.process).await;
            report::refused(refusal)
        }
    };
    attempt.report(answer).await;
}

fn ids(volumes: &[CatalogVolume]) -> Vec<String> {
    volumes.iter().map(|known| known.volume.to_string()).collect()
}

/// How one connection ended.
enum ConnectionEnd {
    /// The attempt has its answer.
    Over(Report),
    /// The peer disconnected. The next one is served when this process has exited.
    Left(IoProcess),
    /// The attempt is to stop; its process was killed.
    Stopping(DedicatedProcess),
}

/// Whether a killed process has ended before the attempt was asked to stop.
async fn ended_in_time(attempt: &Attempt, process: &IoProcess) -> bool {
    process.kill();
    let _counted = attempt.context.unreaped.count(attempt.assignment.paths());
    tokio::select! {
        _ = process.reaped() => true,
        () = attempt.stop.cancelled() => false,
    }
}

/// Builds a placement from a client's upload.
pub(super) async fn receive(
    attempt: &Attempt,
    order: Order,
    resume: Option<ResumePoint>,
    ticket: &[u8],
    row: &ProgressRow,
) {
    let mut registration =
        attempt.context.tickets.register_upload(&attempt.token, ticket, &attempt.assignment.owner, resume.as_ref());
    let mut over: Option<Result<Checksums, Refusal>> = None;
    loop {
        let peer = tokio::select! {
            peer = registration.peers.recv() => peer,
            () = attempt.stop.cancelled() => return,
        };
        let Some(Peer::Sender(Sender { chunks, answer, offset, stamp, offer })) = peer else { return };
        if let Some(over) = &over {
            // The sender lost the answer and asks again.
            let _ = answer.send(over.clone());
            continue;
        }
        if answer.is_closed() {
            continue;
        }
        // The earlier attempt may have written past its checkpoint, and zeros are not written. So the content must be
        // the same throughout.
        let point = match resume.as_ref().filter(|point| (point.stamp, point.offset()) == (stamp, offset)) {
            Some(point) => Some(point.clone()),
            None if offset == 0 => (stamp != 0).then(|| ResumePoint { stamp, ..ResumePoint::default() }),
            None => {
                let message = format!("the upload of this file cannot continue at offset {offset}");
                let _ = answer.send(Err(Refusal::new(Class::Invalid, Reason::StreamInvalid, message)));
                continue;
            }
        };
        let order = order.clone().resumed(point);
        attempt.sender(true).await;
        row.reset("receive");
        let mut sent = None;
        match receive_from_sender(attempt, &order, chunks, offer, &mut sent, row).await {
            ConnectionEnd::Over(last) => {
                let result = sender_result(&last, sent);
                attempt.report(last).await;
                let _ = answer.send(result.clone());
                over = Some(result);
                row.phase("done");
            }
            ConnectionEnd::Left(process) => {
                attempt.sender(false).await;
                // The partial data is in the attempt's own directory, and the next sender starts from the beginning.
                if !ended_in_time(attempt, &process).await {
                    drop(registration);
                    return attempt.end(&process).await;
                }
                row.reset("waiting for sender");
            }
            ConnectionEnd::Stopping(own) => {
                // Disconnect the senders now, because the process may take long to exit.
                drop((answer, registration));
                let last = attempt.reap_killed(own, &order).await;
                return attempt.report(last).await;
            }
        }
    }
}

/// The sender's result: the hash that it sent, now verified, or the volume's hash if an earlier sender completed it.
fn sender_result(answer: &Report, sent: Option<Checksums>) -> Result<Checksums, Refusal> {
    match answer {
        Report::Done { volumes, .. } => {
            let volume = || {
                volumes
                    .last()
                    .map(|last| Checksums { blake3: last.blake3.map(FileHash), digest: last.digest.map(FileHash) })
            };
            Ok(sent.or_else(volume).unwrap_or_default())
        }
        answer => Err(report::as_refusal(answer)),
    }
}

async fn receive_from_sender(
    attempt: &Attempt,
    order: &Order,
    mut chunks: mpsc::Receiver<Chunk>,
    offer: Option<FileOffer>,
    sent: &mut Option<Checksums>,
    row: &ProgressRow,
) -> ConnectionEnd {
    let mut own = match attempt.start_with_offer(order.clone(), offer).await {
        Ok(own) => own,
        Err(answer) => return ConnectionEnd::Over(answer),
    };
    let to = own.order.incoming();
    let feeding = async {
        match feed(&mut chunks, &to, sent).await {
            UploadEnd::Broken => {}
            // While the order works on the last chunks, only its end counts.
            UploadEnd::Complete | UploadEnd::NotTaken => std::future::pending().await,
        }
    };
    let driven = tokio::select! {
        driven = attempt.drive(&mut own.order, Some(&own.process), row) => driven,
        () = feeding => return sender_left(attempt, order, own).await,
    };
    match driven {
        DriveEnd::Ended(end) => ConnectionEnd::Over(attempt.conclude(&own.process, order, end).await),
        DriveEnd::Killed => ConnectionEnd::Stopping(own),
    }
}

/// Ends an attempt that has a checkpoint, so that the next one resumes from it. Any other attempt waits for a new sender.
async fn sender_left(attempt: &Attempt, order: &Order, own: DedicatedProcess) -> ConnectionEnd {
    let has_checkpoint = order.resume_point().is_some() || own.order.state().borrow().resume.is_some();
    if !(has_checkpoint && attempt.assignment.keeps_checkpoints) {
        return ConnectionEnd::Left(own.process);
    }
    attempt.end(&own.process).await;
    ConnectionEnd::Over(report::failed(Reason::TransferInterrupted, "the client disconnected", ""))
}

enum UploadEnd {
    Complete,
    NotTaken,
    Broken,
}

async fn feed(chunks: &mut mpsc::Receiver<Chunk>, to: &ChunkSender, sent: &mut Option<Checksums>) -> UploadEnd {
    while let Some(chunk) = chunks.recv().await {
        if let Chunk::End { hash, .. } = &chunk {
            *sent = Some(*hash);
        }
        let last = sent.is_some();
        if let Err(NotTaken) = to.send(chunk).await {
            return UploadEnd::NotTaken;
        }
        if last {
            return UploadEnd::Complete;
        }
    }
    UploadEnd::Broken
}

/// Sends a volume to a client. The attempt is done when the client has read all of it.
pub(super) async fn send(attempt: &Attempt, order: Order, ticket: &[u8], row: &ProgressRow) {
    let mut registration = attempt.context.tickets.register_download(&attempt.token, ticket, &attempt.assignment.owner);
    loop {
        let peer = tokio::select! {
            peer = registration.peers.recv() => peer,
            () = attempt.stop.cancelled() => return,
        };
        let Some(Peer::Reader(reader)) = peer else { return };
        attempt.sender(true).await;
        row.reset("send");
        match send_to_reader(attempt, &order, reader, row).await {
            // A result lets the cluster reuse the extents, so no further reader may get them.
            ConnectionEnd::Over(answer) if answer.is_result() && order.domain().location.is_block() => {
                drop(registration);
                return attempt.report(answer).await;
            }
            ConnectionEnd::Over(answer) => {
                row.phase("done");
                attempt.report(answer).await;
            }
            ConnectionEnd::Left(process) => {
                attempt.sender(false).await;
                if !ended_in_time(attempt, &process).await {
                    drop(registration);
                    return attempt.end(&process).await;
                }
                row.reset("waiting for reader");
            }
            ConnectionEnd::Stopping(own) => {
                drop(registration);
                return attempt.end(&own.process).await;
            }
        }
    }
}

/// Sends a placement to another worker as often as it asks. The other worker owns the attempt and reports it.
pub(super) async fn serve(attempt: &Attempt, order: Order, ticket: &[u8], row: &ProgressRow) {
    let volumes = if let Order::SendPlacement(order) = &order { ids(&order.volumes) } else { Vec::new() };
    let mut registration = attempt.context.tickets.register_pull(&attempt.token, ticket, volumes);
    loop {
        let peer = tokio::select! {
            peer = registration.peers.recv() => peer,
            () = attempt.stop.cancelled() => return,
        };
        let Some(Peer::Reader(reader)) = peer else { return };
        row.reset("serve");
        match send_to_reader(attempt, &order, reader, row).await {
            ConnectionEnd::Over(Report::Done { .. }) => {
                tracing::info!(token = attempt.token, "finished sending the source")
            }
            ConnectionEnd::Over(answer) => {
                let refusal = report::as_refusal(&answer);
                tracing::warn!(token = attempt.token, %refusal, "cannot read the source");
            }
            ConnectionEnd::Left(process) => {
                tracing::info!(token = attempt.token, "the worker that pulls the source disconnected");
                if !ended_in_time(attempt, &process).await {
                    drop(registration);
                    return attempt.end(&process).await;
                }
            }
            ConnectionEnd::Stopping(own) => {
                drop(registration);
                return attempt.end(&own.process).await;
            }
        }
        row.reset("waiting for reader");
    }
}

async fn send_to_reader(attempt: &Attempt, order: &Order, reader: Reader, row: &ProgressRow) -> ConnectionEnd {
    let Reader { chunks: to, finished, digest_only, resume, requests, offer } = reader;
    let mut for_reader = order.clone().resumed(resume.map(|point| *point));
    if !digest_only {
        for_reader.set_digest_only(false);
    }
    let DedicatedProcess { process, order: mut running } = match attempt.start_with_offer(for_reader, offer).await {
        Ok(own) => own,
        Err(answer) => {
            let _ = to.send(Err(report::as_refusal(&answer))).await;
            return ConnectionEnd::Over(answer);
        }
    };
    let input = running.incoming();
    let requesting = async {
        if let Some(mut requests) = requests {
            feed(&mut requests, &input, &mut None).await;
        }
        input.close().await;
        std::future::pending().await
    };
    let given = tokio::select! { given = forward_chunks(attempt, &mut running, &to, row) => given, never = requesting => never };
    let end = match given {
        DownloadEnd::Ended(end) => end,
        DownloadEnd::ReaderLeft => return ConnectionEnd::Left(process),
        DownloadEnd::Stopping => {
            process.kill();
            let gone =
                Refusal::new(Class::Unavailable, Reason::SourceStopped, "the source worker's attempt was stopped")
                    .hint("query the transaction for the worker to continue with");
            let _ = to.try_send(Err(gone));
            return ConnectionEnd::Stopping(DedicatedProcess { process, order: running });
        }
    };
    let complete = matches!(end, OrderEnd::Outcome(Outcome::Done(order::Done::Sent(_))));
    let answer = attempt.conclude(&process, order, end).await;
    if !complete {
        let result = tokio::select! {
            result = to.send(Err(report::as_refusal(&answer))) => result,
            () = attempt.stop.cancelled() => Ok(()),
        };
        return if result.is_err() && matches!(answer, Report::Failed { .. }) {
            ConnectionEnd::Left(process)
        } else {
            ConnectionEnd::Over(answer)
        };
    }
    drop(to);
    // The reader may still disconnect while the last chunks are in flight.
    tokio::select! {
        finished = finished => if finished.is_ok() { ConnectionEnd::Over(answer) } else { ConnectionEnd::Left(process) },
        () = attempt.stop.cancelled() => ConnectionEnd::Over(Report::Stopped),
    }
}

enum DownloadEnd {
    Ended(OrderEnd),
    ReaderLeft,
    Stopping,
}

/// Carries chunks from the order to the reader until the order has ended and all were carried.
async fn forward_chunks(
    attempt: &Attempt,
    running: &mut RunningOrder,
    to: &mpsc::Sender<Result<Chunk, Refusal>>,
    row: &ProgressRow,
) -> DownloadEnd {
    let mut state = running.state();
    let mut chunks = running.take_chunks();
    let carrying = async {
        while let Some(chunk) = chunks.recv().await {
            if to.send(Ok(chunk)).await.is_err() {
                return DownloadEnd::ReaderLeft;
            }
        }
        // The order's end comes after its last chunk.
        DownloadEnd::Ended(running.ended().await)
    };
    tokio::pin!(carrying);
    loop {
        tokio::select! {
            given = &mut carrying => return given,
            Ok(()) = state.changed() => {
                let now = state.borrow_and_update().clone();
                row.advance(&now, attempt.context.clock.now_ms());
            }
            () = to.closed() => return DownloadEnd::ReaderLeft,
            () = attempt.stop.cancelled() => return DownloadEnd::Stopping,
        }
    }
}
