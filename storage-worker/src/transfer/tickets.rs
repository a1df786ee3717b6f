//! Matches incoming streams to attempts by ticket. Tickets are secrets: they are compared in constant time and never
//! logged.

use super::lanes::Lane;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::ResumePoint;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use subtle::ConstantTimeEq;
use tokio::sync::mpsc;
use tokio::sync::oneshot;

/// The minimum ticket length, so that an empty ticket never grants access.
const TICKET_BYTES_MIN: usize = 16;

/// Peers that may wait per ticket: a sender can reconnect before its broken stream is noticed.
const WAITING_MAX: usize = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A client sends a file.
    Upload,
    /// A client reads a volume.
    Download,
    /// Another worker reads a placement.
    Pull,
}

/// A client that uploads.
#[derive(Debug)]
pub(crate) struct Sender {
    /// Closed before `End` if the sender disconnects.
    pub chunks: mpsc::Receiver<Chunk>,
    pub answer: oneshot::Sender<Result<Checksums, Refusal>>,
    /// The offset at which the client continues; 0 if it sends everything.
    pub offset: u64,
    /// Identifies the content; 0 if the client cannot.
    pub stamp: u64,
    pub offer: Option<FileOffer>,
}

/// A client or worker that reads.
#[derive(Debug)]
pub(crate) struct Reader {
    /// Closed if the reader disconnects.
    pub chunks: mpsc::Sender<Result<Chunk, Refusal>>,
    /// Completes when the reader has consumed everything, and fails if it disconnects earlier.
    pub finished: oneshot::Receiver<()>,
    /// The reader verifies the digest, and needs no BLAKE3.
    pub digest_only: bool,
    /// See [`sdm_host_io::order::SendPlacement::resume`].
    pub resume: Option<Box<ResumePoint>>,
    /// The ranges that the reader wants, as holes, if it does not read a whole file.
    pub requests: Option<mpsc::Receiver<Chunk>>,
    pub offer: Option<FileOffer>,
}

/// A client or worker that has connected to an attempt.
#[derive(Debug)]
pub(crate) enum Peer {
    Sender(Sender),
    Reader(Reader),
}

struct TicketEntry {
    ticket: Vec<u8>,
    purpose: Purpose,
    /// The principal that may use the ticket, besides admins. Empty if there is none.
    owner: String,
    volumes: Arc<[String]>,
    /// The stamp of an upload that may be resumed, and the offset at which it continues.
    resumable: (u64, u64),
    peers: mpsc::Sender<Peer>,
    /// Takes the further lanes of the pull that connected last.
    lanes: Option<mpsc::Sender<Lane>>,
}

/// An attempt's entry in the table, removed when dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    tickets: Tickets,
    token: String,
    pub peers: mpsc::Receiver<Peer>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.tickets.entries().remove(&self.token);
    }
}

/// All tickets of this worker.
#[derive(Clone, Default)]
pub(crate) struct Tickets(Arc<Mutex<BTreeMap<String, TicketEntry>>>);

impl std::fmt::Debug for Tickets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.entries().keys()).finish()
    }
}

fn unknown() -> Refusal {
    Refusal::new(Class::Unavailable, Reason::TicketUnknown, "this worker runs no attempt with that ticket")
        .hint("the attempt has not started yet or has moved to another worker; query the transaction again")
}

fn find<'e>(
    entries: &'e BTreeMap<String, TicketEntry>,
    purpose: Purpose,
    ticket: &[u8],
    token: &str,
) -> Result<&'e TicketEntry, Refusal> {
    // Compare every entry, so that the timing does not reveal which one matched.
    let mut found = None;
    for (of, entry) in entries {
        let opens = bool::from(entry.ticket.ct_eq(ticket)) && ticket.len() >= TICKET_BYTES_MIN;
        let named = bool::from(of.as_bytes().ct_eq(token.as_bytes()));
        // A client may know only its ticket, but a worker also knows the token.
        let unnamed = token.is_empty() && purpose != Purpose::Pull;
        if opens & (named | unnamed) && entry.purpose == purpose {
            found = Some(entry);
        }
    }
    let entry = found.ok_or_else(unknown)?;
    tls::check_owner(tls::caller().as_deref(), &entry.owner, "the ticket")?;
    Ok(entry)
}

impl Tickets {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, TicketEntry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the ticket of a pull. `volumes` are the ids of the volumes that are read, in order.
    pub(crate) fn register_pull(&self, token: &str, ticket: &[u8], volumes: Vec<String>) -> Registration {
        self.insert(token, ticket, Purpose::Pull, "", volumes, (0, 0))
    }

    /// Registers the ticket of a download.
    pub(crate) fn register_download(&self, token: &str, ticket: &[u8], owner: &str) -> Registration {
        self.insert(token, ticket, Purpose::Download, owner, Vec::new(), (0, 0))
    }

    /// Registers the ticket of an upload that may continue at `resume`.
    pub(crate) fn register_upload(
        &self,
        token: &str,
        ticket: &[u8],
        owner: &str,
        resume: Option<&ResumePoint>,
    ) -> Registration {
        let resumable = resume.map_or((0, 0), |point| (point.stamp, point.offset()));
        self.insert(token, ticket, Purpose::Upload, owner, Vec::new(), resumable)
    }

    fn insert(
        &self,
        token: &str,
        ticket: &[u8],
        purpose: Purpose,
        owner: &str,
        volumes: Vec<String>,
        resumable: (u64, u64),
    ) -> Registration {
        let (peers, waiting) = mpsc::channel(WAITING_MAX);
        let entry = TicketEntry {
            ticket: ticket.to_vec(),
            purpose,
            owner: owner.to_owned(),
            volumes: volumes.into(),
            resumable,
            peers,
            lanes: None,
        };
        self.entries().insert(token.to_owned(), entry);
        Registration { tickets: self.clone(), token: token.to_owned(), peers: waiting }
    }

    /// The offset at which the upload with this ticket may continue.
    pub(crate) fn upload_offset(&self, ticket: &[u8], token: &str, stamp: u64) -> Result<u64, Refusal> {
        let (earlier, offset) = find(&self.entries(), Purpose::Upload, ticket, token)?.resumable;
        Ok(if earlier == stamp { offset } else { 0 })
    }

    /// Passes a peer to the attempt with this ticket, and returns that attempt's volumes. An unknown ticket and
    /// another waiting peer are transient refusals.
    pub(crate) fn connect(
        &self,
        purpose: Purpose,
        ticket: &[u8],
        token: &str,
        peer: Peer,
    ) -> Result<Arc<[String]>, Refusal> {
        let entries = self.entries();
        let entry = find(&entries, purpose, ticket, token)?;
        entry.peers.try_send(peer).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Refusal::new(
                Class::Unavailable,
                Reason::TransferBusy,
                "another stream with this ticket is being served",
            )
            .hint("try again when it has ended"),
            mpsc::error::TrySendError::Closed(_) => unknown(),
        })?;
        Ok(Arc::clone(&entry.volumes))
    }

    /// Lets further lanes join the pull that has just connected with this token.
    pub(super) fn accept_lanes(&self, token: &str, lanes: mpsc::Sender<Lane>) {
        if let Some(entry) = self.entries().get_mut(token) {
            entry.lanes = Some(lanes);
        }
    }

    pub(super) fn join_lane(&self, ticket: &[u8], token: &str, lane: Lane) -> Result<(), Refusal> {
        let entries = self.entries();
        let lanes = find(&entries, Purpose::Pull, ticket, token)?.lanes.as_ref().ok_or_else(unknown)?;
        lanes.try_send(lane).map_err(|_| unknown())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICKET: &[u8; 16] = b"sixteen secrets.";

    fn connect() -> Peer {
        let (answer, _) = oneshot::channel();
        Peer::Sender(Sender { chunks: mpsc::channel(1).1, answer, offset: 0, stamp: 0, offer: None })
    }

    fn outcome(tickets: &Tickets, purpose: Purpose, ticket: &[u8], token: &str) -> Result<(), String> {
        tickets.connect(purpose, ticket, token, connect()).map(|_| ()).map_err(|refusal| refusal.reason)
    }

    #[test]
    fn access_requires_matching_ticket_and_purpose() {
        let tickets = Tickets::default();
        let unknown = || Err("TICKET_UNKNOWN".to_owned());
        let registration = tickets.register_upload("1-2-3", TICKET, "", None);
        assert_eq!(outcome(&tickets, Purpose::Upload, b"sixteen secrets!", ""), unknown());
        assert_eq!(outcome(&tickets, Purpose::Upload, b"", ""), unknown());
        assert_eq!(outcome(&tickets, Purpose::Download, TICKET, "1-2-3"), unknown());
        assert_eq!(outcome(&tickets, Purpose::Upload, TICKET, "1-2-4"), unknown());
        assert_eq!(outcome(&tickets, Purpose::Upload, TICKET, "1-2-3"), Ok(()));
        assert_eq!(outcome(&tickets, Purpose::Upload, TICKET, "1-2-3"), Err("TRANSFER_BUSY".into()));
        drop(registration);
        assert_eq!(outcome(&tickets, Purpose::Upload, TICKET, "1-2-3"), unknown());
    }

    #[test]
    fn a_pull_needs_the_token_and_the_ticket_of_one_assignment() {
        let tickets = Tickets::default();
        let unknown = || Err("TICKET_UNKNOWN".to_owned());
        let _one = tickets.register_pull("1-2-3", TICKET, vec![]);
        let _other = tickets.register_pull("1-2-4", b"another 16 bytes", vec![]);
        assert_eq!(outcome(&tickets, Purpose::Pull, TICKET, ""), unknown());
        assert_eq!(outcome(&tickets, Purpose::Pull, TICKET, "1-2-4"), unknown());
        assert_eq!(outcome(&tickets, Purpose::Pull, TICKET, "1-2-3"), Ok(()));
    }

    #[test]
    fn upload_of_another_file_starts_at_zero() {
        let tickets = Tickets::default();
        let _registration = tickets.insert("1-2-3", TICKET, Purpose::Upload, "", vec![], (7, 4096));
        assert_eq!([7, 8, 0].map(|stamp| tickets.upload_offset(TICKET, "1-2-3", stamp).ok()), [4096, 0, 0].map(Some));
    }

    #[test]
    fn empty_ticket_is_always_refused() {
        let tickets = Tickets::default();
        let _registration = tickets.register_upload("1-2-3", b"", "", None);
        assert_eq!(outcome(&tickets, Purpose::Upload, b"", "1-2-3"), Err("TICKET_UNKNOWN".into()));
    }
}
