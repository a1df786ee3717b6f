//! Fuzzes what a client sends to the NBD server. Whatever it asks, the data in a structured reply must be the disk's.

use std::ops::Range;
use std::sync::Arc;
use std::sync::LazyLock;

use sdm_cli::transfer::NbdDisk;
use sdm_client::transfer::DiskMaps;
use sdm_test_support::fuzz::block_on;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

/// The last block is incomplete.
const SIZE: u64 = 4 * 4096 + 512;
const ZEROS: [Range<u64>; 2] = [4096..8192, 12_288..16_384];
const STRUCTURED_REPLY: [u8; 4] = 0x668e_33ef_u32.to_be_bytes();
const OPTION_REPLY: [u8; 4] = [0, 3, 0xe8, 0x89];
const REQUEST_MAGIC: u32 = 0x2560_9513;
const GREETING_BYTES: usize = 18;

// The options of the handshake.
const LIST: u32 = 3;
const GO: u32 = 7;
const USE_STRUCTURED_REPLIES: u32 = 8;
const SET_META_CONTEXT: u32 = 10;

// The commands.
const READ: u32 = 0;
const WRITE: u32 = 1;
const DISCONNECT: u32 = 2;
const BLOCK_STATUS: u32 = 7;

static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..SIZE).map(|at| if ZEROS.iter().any(|zeros| zeros.contains(&at)) { 0 } else { (at % 251) as u8 }).collect()
});

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let option = |option, data: &[u8]| [&b"IHAVEOPT"[..], &words(&[option, data.len() as u32]), data].concat();
    let request = |command, offset, length| words(&[REQUEST_MAGIC, command, 0, 1, 0, offset, length]);
    let contexts = [&words(&[0, 2, 15])[..], b"base:allocation", &words(&[19]), b"qemu:dirty-bitmap:a"].concat();
    let client_flags = words(&[3]);
    let handshake = [
        client_flags,
        option(LIST, &[]),
        option(USE_STRUCTURED_REPLIES, &[]),
        option(SET_META_CONTEXT, &contexts),
        option(GO, &[0; 6]),
    ];
    let requests = [
        request(READ, 4000, 12_896),
        request(READ, 4100, 7),
        request(BLOCK_STATUS, 0, 16_896),
        request(WRITE, 0, 0),
        request(DISCONNECT, 0, 0),
    ];
    vec![[handshake.concat(), requests.concat()].concat()]
}

pub fn run(input: &[u8]) -> bool {
    let disk = NbdDisk {
        reader: async |offset: u64, length: u32| Some(CONTENT[offset as usize..][..length as usize].into()),
        maps: Arc::new(DiskMaps { size: SIZE, zeros: ZEROS.into(), unchanged: ZEROS[..1].into() }),
        bitmap: Some("a".to_owned()),
        shares_connections: false,
    };
    let mut output = Vec::new();
    block_on(async {
        let (mut client, server) = UnixStream::pair().expect("two sockets");
        let (mut reader, mut writer) = client.split();
        let sending = async { writer.write_all(input).await.and(writer.shutdown().await) };
        _ = tokio::join!(disk.connection(server), sending, reader.read_to_end(&mut output));
    });
    count_reads(&output[GREETING_BYTES..]) > 0
}

/// Checks the replies that follow the server's greeting.
fn count_reads(mut output: &[u8]) -> usize {
    let mut reads = 0;
    // A reply to an option has its length at the same offset as a structured reply.
    while output.starts_with(&OPTION_REPLY) || output.starts_with(&STRUCTURED_REPLY) {
        let header = output.split_off(..20).expect("a whole header");
        let length = u32::from_be_bytes(*header.last_chunk().expect("a length"));
        let body = output.split_off(..length as usize).expect("a whole reply");
        let has_data = header.starts_with(&STRUCTURED_REPLY) && header[6..8] == [0, 1];
        if has_data {
            let (offset, data) = body.split_first_chunk().expect("an offset");
            assert!(CONTENT[u64::from_be_bytes(*offset) as usize..].starts_with(data));
            reads += 1;
        }
    }
    reads
}
