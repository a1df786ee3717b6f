//! Fuzzes the frames between a supervisor and its I/O process, and the chunk sequence of a transfer. The first byte
//! selects the parser. Orders are decoded and never run.

use std::fmt::Debug;
use std::path::Path;

use bytes::Bytes;
use sdm_host_io::order::CHUNK_BYTES_MAX;
use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_storage_worker::process::OrderState;
use sdm_storage_worker::process::frame;
use sdm_storage_worker::process::frame::ChunkHeader;
use sdm_storage_worker::process::frame::FromChild;
use sdm_storage_worker::process::frame::ToChild;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::block_on;
use super::chunks;
use crate::fixture;

const TO_CHILD: u8 = 0;
const FROM_CHILD: u8 = 1;
const CHUNKS: u8 = 2;
/// Added to a direction: the input is one header, and gets the right lengths, so that mutations can resize it.
const BARE: u8 = 4;

pub fn seeds() -> Vec<Vec<u8>> {
    let (id, root) = (7, fixture::root(Path::new(super::MOUNT), 1));
    let orders = [
        Order::CreateDomain(fixture::create_domain(root.clone())),
        fixture::create_disk(&root, 1, VolumeFormat::Qcow2, 1 << 30),
        Order::BuildPlacement(fixture::copy_order(&root, 1, &root, 2)),
        Order::DeletePlacement(fixture::delete_order(&root, 1)),
    ];
    let end = ChunkHeader::End { bytes: 4, hash: fixture::checksums(b"data") };
    let to_child = [ToChild::Chunk { id, chunk: end }, ToChild::Cancel { id }];
    let to_child = to_child.into_iter().chain(orders.map(|order| ToChild::Order {
        id,
        offer: None,
        speed_limit: Default::default(),
        order: Box::new(order),
        claim: None,
    }));
    let from_child = [
        FromChild::State {
            id,
            state: Box::new(OrderState { durable: [(fixture::VOLUME, 9)].into(), ..Default::default() }),
        },
        FromChild::Chunk { id, chunk: ChunkHeader::Data { offset: 1 << 40 } },
        FromChild::Ended { id, outcome: Box::new(Outcome::Done(Done::Projected)) },
    ];
    let to_child = to_child.map(|header| (TO_CHILD, block_on(encoded(&header, Bytes::new()))));
    let from_child = from_child.map(|header| (FROM_CHILD, block_on(encoded(&header, Bytes::new()))));
    let frames = to_child.chain(from_child).flat_map(|(direction, frame)| {
        [[&[direction], &frame[..], &frame[..]].concat(), [&[direction | BARE], &frame[8..]].concat()]
    });
    frames.chain(chunks::seeds().into_iter().map(|seed| [vec![CHUNKS], seed].concat())).collect()
}

pub fn run(input: &[u8]) -> bool {
    let Some((kind, rest)) = input.split_first() else { return false };
    if kind & CHUNKS != 0 {
        return block_on(chunks::run(rest));
    }
    let lengths = [(rest.len() as u32).to_le_bytes(), [0; 4]];
    let stream = [if kind & BARE == 0 { &[] } else { lengths.as_flattened() }, rest].concat();
    if kind & FROM_CHILD == 0 {
        block_on(read_all::<ToChild>(&stream))
    } else {
        block_on(read_all::<FromChild>(&stream))
    }
}

async fn encoded(header: &impl Serialize, payload: Bytes) -> Vec<u8> {
    let mut stream = Vec::new();
    frame::write(&mut stream, header, payload).await.expect("the frame is written");
    stream
}

/// Each frame that is read must come back the same when it is written and read again.
async fn read_all<H: Serialize + DeserializeOwned + PartialEq + Debug>(mut stream: &[u8]) -> bool {
    loop {
        let (header, payload) = match frame::read::<_, H>(&mut stream).await {
            Ok(Some(frame)) => frame,
            end => return end.is_ok(),
        };
        assert!(payload.len() <= CHUNK_BYTES_MAX);
        let written = encoded(&header, payload.clone()).await;
        let mut rest = written.as_slice();
        assert_eq!(frame::read(&mut rest).await.expect("what was written is read"), Some((header, payload)));
        assert!(rest.is_empty());
    }
}
