//! The client's side of imports and exports. `sdm_client::transfer` uses threads, so this speaks the protocol itself.

use super::disk_op::Op;
use super::expected_disks::Disk;
use super::expected_disks::ExpectedState;
use super::guest::Content;
use super::image;
use super::image::Layer;
use crate::history::Guarantee;
use crate::sim::invariants::extents::find_marker;
use crate::sim::shared::Shared;
use crate::workload::Endpoints;
use crate::workload::read_transaction;
use sdm_client::Link;
use sdm_client::services::transfers;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::download_response;
use sdm_proto::wire::v1::upload_request::Message;
use sdm_test_worker::SimulatedStorage;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After this time the client asks again which worker has the transfer.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// An upload leaves out each such block of zeros.
const BLOCK_BYTES: usize = 4096;

/// Runs the streams of an import or an export, and nothing for any other operation. `known` is the state of its disk.
pub async fn serve(shared: &Shared, members: Endpoints, txn: &str, op: &Op, known: &ExpectedState) -> ! {
    if !matches!(op, Op::Import { .. } | Op::Export { .. }) {
        std::future::pending::<!>().await;
    }
    serve_with(members, txn, |worker, transfer| stream(shared, worker, transfer, op, known)).await
}

/// Runs `stream` whenever a worker waits for the transaction's data.
pub async fn serve_with<F: Future<Output = ()>>(
    mut members: Endpoints,
    txn: &str,
    stream: impl Fn(Link, v1::Transfer) -> F,
) -> ! {
    loop {
        if let Ok(v1::Transaction { transfer: Some(transfer), .. }) = read_transaction(&mut members, txn).await
            && let Ok(worker) = members.worker(&transfer.address)
        {
            // The transaction says whether the stream must be repeated.
            _ = tokio::time::timeout(STREAM_TIMEOUT, stream(worker, transfer)).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn stream(shared: &Shared, worker: Link, transfer: v1::Transfer, op: &Op, known: &ExpectedState) {
    if let Op::Import { content, size_unknown, .. } = op {
        upload(worker, transfer, &content.image(content.bytes() as usize), *size_unknown).await;
    } else if let Op::Export { disk, qcow2 } = op
        && let Some(image) = download(worker, transfer).await
    {
        let content = if let ExpectedState::There(Disk { content, .. }) = known { content.as_ref() } else { None };
        shared.coverage().count("exports-compared");
        if let Err(why) = compare_export(&image, *qcow2, content).await {
            shared.violated(Guarantee::Kept, format!("the export of disk {disk} is wrong: {why}"));
        }
    }
}

pub async fn upload(worker: Link, transfer: v1::Transfer, image: &[u8], size_unknown: bool) {
    let file_size = image.len() as u64;
    let v1::Transfer { ticket, token, .. } = transfer;
    let announced = if size_unknown { 0 } else { file_size };
    let open = Message::Open(v1::TransferOpen { ticket, token, file_size: announced, ..Default::default() });
    let blocks = (0..).step_by(BLOCK_BYTES).zip(image.chunks(BLOCK_BYTES));
    let chunks = blocks
        .filter(|(_, block)| block.iter().any(|byte| *byte != 0))
        .map(|(offset, block)| Message::Piece(v1::Piece { offset, data: block.to_vec().into(), hole_bytes: 0 }));
    let blake3 = blake3::hash(image).as_bytes().to_vec().into();
    let end = Message::End(v1::TransferEnd { file_size, blake3, ..Default::default() });
    let messages = [open].into_iter().chain(chunks).chain([end]);
    let requests: Vec<_> = messages.map(|message| v1::UploadRequest { message: Some(message) }).collect();
    _ = transfers(worker).upload(futures_util::stream::iter(requests)).await;
}

/// Receives a whole image.
pub async fn download(worker: Link, transfer: v1::Transfer) -> Option<Vec<u8>> {
    let request = v1::DownloadRequest { ticket: transfer.ticket, token: transfer.token, ..Default::default() };
    let mut stream = transfers(worker).download(request).await.ok()?.into_inner();
    let mut image = Vec::new();
    loop {
        match stream.message().await.ok()??.message? {
            download_response::Message::Open(open) => image.resize(open.file_size as usize, 0),
            download_response::Message::Piece(chunk) => {
                image[chunk.offset as usize..][..chunk.data.len()].copy_from_slice(&chunk.data);
            }
            download_response::Message::End(_) => return Some(image),
        }
    }
}

/// Checks an exported image against what its disk holds, if that is known.
async fn compare_export(bytes: &[u8], qcow2: bool, content: Option<&Content>) -> Result<(), String> {
    find_marker(bytes)?;
    let files = SimulatedStorage::new();
    let file = image::create(&files, "export", bytes).await?;
    let (format, virtual_size) =
        if qcow2 { ("qcow2", Layer::parse(&file)?.bytes) } else { ("raw", bytes.len() as u64) };
    let volume =
        v1::Volume { path: "/export".to_owned(), format: format.to_owned(), virtual_size, ..Default::default() };
    match content {
        Some(content) => content.compare(&files, &[volume]).await,
        None => Ok(()),
    }
}
