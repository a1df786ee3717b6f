//! A read-only server of the NBD protocol, with the fixed newstyle handshake, structured replies and metadata contexts.
//! It has one export, which answers to any name. The maintained crates lack structured replies.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use futures_util::stream;
use prost::bytes::Bytes;
use sdm_client::transfer::DiskMaps;
use sdm_client::transfer::RANGE_BYTES_MAX;
use tokio::io::AsyncRead;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::io::BufReader;
use tokio::net::UnixListener;
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

use crate::output::Printer;

const NBD_MAGIC: u64 = 0x4e42_444d_4147_4943;
const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;

const FLAG_FIXED_NEWSTYLE: u16 = 1;
const FLAG_NO_ZEROES: u16 = 2;
/// HAS_FLAGS and READ_ONLY.
const EXPORT_FLAGS: u16 = 1 | 2;
const FLAG_MULTI_CONN: u16 = 1 << 8;

const OPT_EXPORT_NAME: u32 = 1;
const OPT_ABORT: u32 = 2;
const OPT_LIST: u32 = 3;
const OPT_INFO: u32 = 6;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_LIST_META_CONTEXT: u32 = 9;
const OPT_SET_META_CONTEXT: u32 = 10;

const REP_ACK: u32 = 1;
const REP_SERVER: u32 = 2;
const REP_INFO: u32 = 3;
const REP_META_CONTEXT: u32 = 4;
const REP_ERR_UNSUP: u32 = 1 << 31 | 1;
const REP_ERR_INVALID: u32 = 1 << 31 | 3;

const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const CMD_DISC: u16 = 2;
const CMD_TRIM: u16 = 4;
const CMD_WRITE_ZEROES: u16 = 6;
const CMD_BLOCK_STATUS: u16 = 7;
const CMD_FLAG_REQ_ONE: u16 = 1 << 3;

const REPLY_FLAG_DONE: u16 = 1;
const REPLY_OFFSET_DATA: u16 = 1;
const REPLY_BLOCK_STATUS: u16 = 5;
const REPLY_ERROR: u16 = 1 << 15 | 1;

const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;

/// Every client may assume this limit of a read.
const READ_BYTES_MAX: u32 = 32 << 20;
/// Far more than the options of any client.
const OPTION_BYTES_MAX: u32 = 64 << 10;
/// The requests of a connection that are served at once, and their bytes. With `CONNECTIONS_MAX`, they bound the memory.
const REQUESTS_MAX: usize = 64;
const REQUESTED_BYTES_MAX: usize = 2 * READ_BYTES_MAX as usize;
const CONNECTIONS_MAX: usize = 16;
/// A client asks again for the rest of a longer map.
const EXTENTS_MAX: usize = 1 << 16;
/// Workers read whole blocks without their page cache.
const BLOCK_BYTES: u64 = 4096;

pub struct NbdDisk<R> {
    /// Reads at an offset, as `RangeReader::read` does.
    pub reader: R,
    pub maps: Arc<DiskMaps>,
    /// The name of the dirty bitmap, if there is one.
    pub bitmap: Option<String>,
    /// Whether a client may open several connections. With socket activation it would start a process for each.
    pub shares_connections: bool,
}

/// What a client has negotiated.
#[derive(Default)]
struct Session {
    is_structured: bool,
    /// Positions in [`NbdDisk::contexts`], which are also the contexts' ids.
    contexts: Vec<u32>,
}

struct Request {
    flags: u16,
    command: u16,
    cookie: u64,
    offset: u64,
    length: u32,
}

impl Request {
    /// A simple reply without data. An `error` of 0 means success.
    fn simple_reply(&self, error: u32) -> Vec<u8> {
        [&SIMPLE_REPLY_MAGIC.to_be_bytes()[..], &error.to_be_bytes(), &self.cookie.to_be_bytes()].concat()
    }

    /// The header of one chunk of a structured reply. `length` bytes must follow it.
    fn chunk_header(&self, is_last: bool, kind: u16, length: usize) -> Vec<u8> {
        let flags = if is_last { REPLY_FLAG_DONE } else { 0 };
        [
            &STRUCTURED_REPLY_MAGIC.to_be_bytes()[..],
            &flags.to_be_bytes(),
            &kind.to_be_bytes(),
            &self.cookie.to_be_bytes(),
            &(length as u32).to_be_bytes(),
        ]
        .concat()
    }
}

impl<R: AsyncFn(u64, u32) -> Option<Bytes>> NbdDisk<R> {
    /// Serves connections until the future is dropped, or the socket fails.
    pub async fn serve(&self, listener: &UnixListener, printer: Printer) {
        let connections = stream::unfold((), async |()| match listener.accept().await {
            Ok((socket, _)) => Some((socket, ())),
            Err(error) => {
                printer.warn(&format!("the NBD socket failed: {error}"), "");
                None
            }
        });
        let slots = Semaphore::new(CONNECTIONS_MAX);
        let serve = async |socket| {
            // Without an answer, a client would wait for the greeting forever.
            let Ok(_slot) = slots.try_acquire() else {
                return printer
                    .warn(&format!("a client was disconnected because {CONNECTIONS_MAX} others are connected"), "");
            };
            match self.connection(socket).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => printer.warn(&error.to_string(), ""),
                // The client has left.
                Ok(()) | Err(_) => {}
            }
        };
        // With socket activation, a client that is killed sends no signal, and the disk would stay locked.
        let count = if self.shares_connections { usize::MAX } else { 1 };
        connections.take(count).for_each_concurrent(None, serve).await;
    }

    pub async fn connection(&self, mut socket: UnixStream) -> io::Result<()> {
        let Some(session) = self.handshake(&mut socket).await? else { return Ok(()) };
        let (input, mut output) = socket.split();
        let requests = stream::try_unfold(BufReader::new(input), async |mut input| {
            Ok::<_, io::Error>(read_request(&mut input).await?.map(|request| (request, input)))
        });
        let session = &session;
        // The requests get their memory in order, so the oldest one never waits for a later one.
        let memory = &Semaphore::new(REQUESTED_BYTES_MAX);
        let reply = |request: Request| async move {
            let reserved = memory.acquire_many(request.length.min(READ_BYTES_MAX)).await;
            Ok((self.reply(session, &request).await, reserved))
        };
        let replies = requests.map_ok(reply).try_buffered(REQUESTS_MAX);
        let mut replies = std::pin::pin!(replies);
        while let Some((reply, _reserved)) = replies.try_next().await? {
            for part in reply {
                output.write_all(&part).await?;
            }
        }
        Ok(())
    }

    fn contexts(&self) -> impl Iterator<Item = (u32, String)> {
        let bitmap = self.bitmap.iter().map(|name| format!("qemu:dirty-bitmap:{name}"));
        (0..).zip(std::iter::once("base:allocation".to_owned()).chain(bitmap))
    }

    /// The contexts that the queries name. A listing also matches `NAMESPACE:` as a prefix.
    /// A listing without queries has all contexts.
    fn matching_contexts(&self, queries: &[&[u8]], is_listing: bool) -> Vec<(u32, String)> {
        let mut found = Vec::new();
        for (id, name) in self.contexts() {
            let is_named = queries.contains(&name.as_bytes());
            let has_prefix = queries.iter().any(|query| query.ends_with(b":") && name.as_bytes().starts_with(query));
            let is_listed = is_listing && (queries.is_empty() || has_prefix);
            if is_named || is_listed {
                found.push((id, name));
            }
        }
        found
    }

    /// Negotiates the options. Returns `None` if the client ends the connection instead.
    async fn handshake(&self, socket: &mut UnixStream) -> io::Result<Option<Session>> {
        let flags = FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES;
        socket
            .write_all(&[&NBD_MAGIC.to_be_bytes()[..], &OPTION_MAGIC.to_be_bytes(), &flags.to_be_bytes()].concat())
            .await?;
        let client_flags = socket.read_u32().await?;
        if client_flags & !u32::from(flags) != 0 {
            return Err(not_nbd());
        }
        let wants_padding = client_flags & u32::from(FLAG_NO_ZEROES) == 0;
        let flags = EXPORT_FLAGS | if self.shares_connections { FLAG_MULTI_CONN } else { 0 };
        let export = [&self.maps.size.to_be_bytes()[..], &flags.to_be_bytes()].concat();
        let mut session = Session::default();
        loop {
            let magic = socket.read_u64().await?;
            let option = socket.read_u32().await?;
            let length = socket.read_u32().await?;
            if magic != OPTION_MAGIC || length > OPTION_BYTES_MAX {
                return Err(not_nbd());
            }
            let mut data = vec![0; length as usize];
            socket.read_exact(&mut data).await?;
            let mut replies: Vec<(u32, Vec<u8>)> = Vec::new();
            let last = match option {
                OPT_EXPORT_NAME => {
                    let padding: &[u8] = if wants_padding { &[0; 124] } else { &[] };
                    socket.write_all(&[&export[..], padding].concat()).await?;
                    return Ok(Some(session));
                }
                OPT_ABORT => REP_ACK,
                OPT_LIST | OPT_STRUCTURED_REPLY if !data.is_empty() => REP_ERR_INVALID,
                OPT_INFO | OPT_GO if !is_info_request(&data) => REP_ERR_INVALID,
                OPT_LIST => {
                    replies.push((REP_SERVER, vec![0; 4]));
                    REP_ACK
                }
                OPT_INFO | OPT_GO => {
                    let sizes = [1, BLOCK_BYTES as u32, READ_BYTES_MAX].map(u32::to_be_bytes);
                    replies.extend([
                        (REP_INFO, [&[0, 0], &export[..]].concat()),
                        (REP_INFO, [&[0, 3], sizes.as_flattened()].concat()),
                    ]);
                    REP_ACK
                }
                OPT_STRUCTURED_REPLY => {
                    session.is_structured = true;
                    REP_ACK
                }
                OPT_LIST_META_CONTEXT | OPT_SET_META_CONTEXT => match queries(&data) {
                    Some(queries) if session.is_structured => {
                        let is_listing = option == OPT_LIST_META_CONTEXT;
                        let found = self.matching_contexts(&queries, is_listing);
                        if !is_listing {
                            session.contexts = found.iter().map(|(id, _)| *id).collect();
                        }
                        for (id, name) in found {
                            let id: u32 = if is_listing { 0 } else { id };
                            replies.push((REP_META_CONTEXT, [&id.to_be_bytes()[..], name.as_bytes()].concat()));
                        }
                        REP_ACK
                    }
                    _ => REP_ERR_INVALID,
                },
                _ => REP_ERR_UNSUP,
            };
            replies.push((last, Vec::new()));
            for (kind, data) in replies {
                let fields = [option, kind, data.len() as u32].map(u32::to_be_bytes);
                socket.write_all(&[&OPTION_REPLY_MAGIC.to_be_bytes(), fields.as_flattened(), &data].concat()).await?;
            }
            if option == OPT_ABORT {
                return Ok(None);
            }
            if option == OPT_GO && last == REP_ACK {
                return Ok(Some(session));
            }
        }
    }

    /// Returns the reply in parts, so that the data is not copied.
    async fn reply(&self, session: &Session, request: &Request) -> Vec<Bytes> {
        let range = request.offset..request.offset.saturating_add(request.length.into());
        let is_inside = !range.is_empty() && range.end <= self.maps.size;
        let known_flags = if request.command == CMD_BLOCK_STATUS { CMD_FLAG_REQ_ONE } else { 0 };
        let error = match request.command {
            CMD_READ | CMD_BLOCK_STATUS if request.flags & !known_flags != 0 => EINVAL,
            CMD_READ if is_inside && request.length <= READ_BYTES_MAX => {
                let header = if session.is_structured {
                    let header = request.chunk_header(true, REPLY_OFFSET_DATA, 8 + request.length as usize);
                    [&header[..], &range.start.to_be_bytes()].concat()
                } else {
                    request.simple_reply(0)
                };
                let mut reply = vec![header.into()];
                match self.read(range, &mut reply).await {
                    Some(()) => return reply,
                    None => EIO,
                }
            }
            CMD_BLOCK_STATUS if is_inside && !session.contexts.is_empty() => {
                return vec![self.block_status(session, request, range).into()];
            }
            CMD_WRITE | CMD_TRIM | CMD_WRITE_ZEROES => EPERM,
            _ => EINVAL,
        };
        // The error has a message of length 0.
        let reply = if session.is_structured {
            [&request.chunk_header(true, REPLY_ERROR, 6)[..], &error.to_be_bytes(), &[0, 0]].concat()
        } else {
            request.simple_reply(error)
        };
        vec![reply.into()]
    }

    /// The reply to a block status request: one chunk for each context that the client has selected.
    fn block_status(&self, session: &Session, request: &Request, range: Range<u64>) -> Vec<u8> {
        let extents_max = if request.flags & CMD_FLAG_REQ_ONE == 0 { EXTENTS_MAX } else { 1 };
        let mut reply = Vec::new();
        for id in &session.contexts {
            let is_allocation = *id == 0;
            let ranges = if is_allocation { &self.maps.zeros } else { &self.maps.unchanged };
            let mut data = id.to_be_bytes().to_vec();
            for (length, is_listed) in extents(ranges, range.clone()).take(extents_max) {
                let flags: u32 = match (is_allocation, is_listed) {
                    // A hole that reads as zeros has both flags.
                    (true, true) => 3,
                    // A range outside `unchanged` is dirty.
                    (false, false) => 1,
                    (true, false) | (false, true) => 0,
                };
                data.extend((length as u32).to_be_bytes());
                data.extend(flags.to_be_bytes());
            }
            let is_last = session.contexts.last() == Some(id);
            reply.extend(request.chunk_header(is_last, REPLY_BLOCK_STATUS, data.len()));
            reply.extend(data);
        }
        reply
    }

    /// Appends the data of a range. `None` if the export has ended.
    async fn read(&self, range: Range<u64>, to: &mut Vec<Bytes>) -> Option<()> {
        let start = range.start - range.start % BLOCK_BYTES;
        let end = range.end.next_multiple_of(BLOCK_BYTES).min(self.maps.size);
        let chunk = async |offset: u64| {
            let length = (end - offset).min(RANGE_BYTES_MAX.into());
            let is_all_zeros = extents(&self.maps.zeros, offset..offset + length).next() == Some((length, true));
            if is_all_zeros {
                Some(vec![0; length as usize].into())
            } else {
                (self.reader)(offset, length as u32).await
            }
        };
        let offsets = (start..end).step_by(RANGE_BYTES_MAX as usize);
        for (offset, bytes) in offsets.clone().zip(join_all(offsets.map(chunk)).await) {
            let bytes = bytes?;
            // Whole blocks were read, so the first and the last one may have bytes outside the range.
            let wanted_start = range.start.saturating_sub(offset) as usize;
            let wanted_end = bytes.len().min((range.end - offset) as usize);
            to.push(bytes.slice_ref(bytes.get(wanted_start..wanted_end)?));
        }
        Some(())
    }
}

fn not_nbd() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a client was disconnected because it does not follow the NBD protocol")
}

/// `None` at the client's request to disconnect.
async fn read_request(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Request>> {
    if input.read_u32().await? != REQUEST_MAGIC {
        return Err(not_nbd());
    }
    let flags = input.read_u16().await?;
    let command = input.read_u16().await?;
    let cookie = input.read_u64().await?;
    let offset = input.read_u64().await?;
    let length = input.read_u32().await?;
    if command == CMD_WRITE {
        tokio::io::copy(&mut input.take(length.into()), &mut tokio::io::sink()).await?;
    }
    Ok((command != CMD_DISC).then_some(Request { flags, command, cookie, offset, length }))
}

/// Takes a string that follows its length.
fn string<'d>(rest: &mut &'d [u8]) -> Option<&'d [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let (text, remainder) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = remainder;
    Some(text)
}

/// Whether the data is an export's name, a count, and that many requests of two bytes.
fn is_info_request(mut data: &[u8]) -> bool {
    let requests = string(&mut data).and(data.split_first_chunk());
    requests.is_some_and(|(count, rest)| rest.len() == 2 * usize::from(u16::from_be_bytes(*count)))
}

/// The queries of a metadata option, which follow the export's name and their count.
fn queries(data: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = data;
    string(&mut rest)?;
    let (count, mut rest) = rest.split_first_chunk()?;
    (0..u32::from_be_bytes(*count)).map(|_| string(&mut rest)).collect()
}

/// Divides `within` into runs: their lengths, and whether each is in one of the sorted `ranges`.
fn extents(ranges: &[Range<u64>], mut within: Range<u64>) -> impl Iterator<Item = (u64, bool)> {
    std::iter::from_fn(move || {
        let next = ranges.get(ranges.partition_point(|range| range.end <= within.start));
        let is_listed = next.is_some_and(|range| range.start <= within.start);
        let end = next.map_or(within.end, |range| if is_listed { range.end } else { range.start }).min(within.end);
        let start = std::mem::replace(&mut within.start, end);
        (start < end).then_some((end - start, is_listed))
    })
}
