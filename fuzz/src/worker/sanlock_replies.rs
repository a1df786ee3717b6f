//! Fuzzes the sanlock daemon's replies about a lockspace, its hosts and its leases. A host may count as dead only after
//! its I/O timeouts and the watchdog's time.

use sdm_host_io::lease::FAIL_IO_TIMEOUTS;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::Membership;
use sdm_host_io::lease::Sanlock;
use sdm_host_io::lease::WATCHDOG_S;
use sdm_proto::wire::internal::v1::host_report::State;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use uuid::Uuid;

use super::scripted_socket;
use super::scripted_socket::SEPARATOR;

const HEADER_BYTES: usize = 32;

/// A state record whose name is the nil UUID, and the empty structure that follows it.
fn record(kind: u32, host_id: u32, values: &str, structure_bytes: usize) -> Vec<u8> {
    let head = [kind, 0, host_id, 0].map(u32::to_ne_bytes);
    let name = format!("{:\0<48}", Uuid::nil().to_string());
    let length = [values.len() as u32, 0].map(u32::to_ne_bytes);
    let id = u64::from(host_id).to_ne_bytes();
    let structure = vec![0; structure_bytes];
    [head.as_flattened(), &id, name.as_bytes(), length.as_flattened(), values.as_bytes(), &structure].concat()
}

/// The replies about two hosts that have this timeout and timestamp. The leading zeros let mutations reach any number.
pub fn script(io_timeout_s: u64, timestamp: u64) -> Vec<u8> {
    let times = format!("io_timeout={io_timeout_s:020} timestamp={timestamp:020}");
    let space = format!("list=spaces space_dead=0 host_generation=1 renewal_last_success=995 {times}");
    let status = [record(1, 0, "monotime=1000 use_watchdog=1", 0), record(3, 1, &space, 1104)];
    let host = |id, last_live| record(5, id, &format!("owner_generation=1 last_live={last_live} {times}"), 0);
    [status.concat(), vec![0; 64], [host(1, 995), host(2, 100)].concat(), record(4, 0, "list=held", 128)]
        .join(&SEPARATOR)
}

pub fn seeds() -> Vec<Vec<u8>> {
    vec![script(10, 990)]
}

pub fn run(input: &[u8]) -> bool {
    let mut bodies = input.split(|byte| *byte == SEPARATOR);
    let client = async |socket| {
        let sanlock = Sanlock::new(socket);
        let Ok(Membership::Joined(view)) = sanlock.membership(Uuid::nil()).await else { return false };
        for id in view.hosts.iter().map(|host| host.host_id).filter(|id| view.report_on(*id).state() == State::Dead) {
            let mut records = view.hosts.iter().filter(|host| host.host_id == id);
            assert!(records.any(|host| host.silent_s > FAIL_IO_TIMEOUTS * host.io_timeout_s + WATCHDOG_S), "{view:?}");
        }
        sanlock.held_volumes().await.is_ok_and(|volumes| !volumes.is_empty())
    };
    scripted_socket::run(async |stream| serve(stream, bodies.next()?).await, client)
}

/// Answers the request for the version and one more. A request's own header is that of a successful reply.
async fn serve(mut stream: UnixStream, body: &[u8]) -> Option<()> {
    for body in [&[], body] {
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header).await.ok()?;
        let length = u32::from_ne_bytes(*header[16..].first_chunk()?);
        stream.read_exact(&mut vec![0; length as usize - HEADER_BYTES]).await.ok()?;
        stream.write_all(&[&header, body].concat()).await.ok()?;
    }
    Some(())
}
