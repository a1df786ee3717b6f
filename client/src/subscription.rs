//! A server stream that moves to the next endpoint when it breaks or falls silent. Both watches are built on it.

use crate::Cluster;
use crate::Error;
use crate::ErrorKind;
use crate::Link;
use crate::retry::Skipped;
use crate::retry::Verdict;
use crate::retry::classify;
use crate::retry::unavailable;
use sdm_proto::limits;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;

/// How long a watch retries while no endpoint serves. Covers several elections and the restart of a member.
const OUTAGE_LIMIT: Duration = Duration::from_secs(60);

/// A stream that is silent for this long moves to the next endpoint, because its member may be partitioned.
const SILENCE_LIMIT: Duration = Duration::from_secs(2 * limits::LEADER_WAIT.as_secs());

const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub(crate) enum Received<T> {
    Message(T),
    /// The stream failed, or the member closed it.
    Lost {
        address: String,
        cause: String,
        closed: bool,
    },
}

pub(crate) struct Subscription<'a, T> {
    cluster: &'a Cluster,
    /// The open stream, with the index and address of its endpoint.
    stream: Option<(usize, &'a str, Streaming<T>)>,
    last_message: Instant,
    skipped: BTreeMap<String, Skipped>,
}

impl<'a, T> Subscription<'a, T> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, stream: None, last_message: Instant::now(), skipped: BTreeMap::new() }
    }

    /// Waits for the next message, and calls `open` whenever there is no stream. Cancel safe.
    pub async fn next<F>(&mut self, open: impl Fn(Link) -> F) -> Result<Received<T>, Error>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        loop {
            let Some((index, address, stream)) = &mut self.stream else {
                self.open(&open).await?;
                continue;
            };
            let index = *index;
            let address = *address;
            let (status, closed) = match tokio::time::timeout(SILENCE_LIMIT, stream.message()).await {
                Ok(Ok(Some(message))) => {
                    self.last_message = Instant::now();
                    self.skipped.clear();
                    return Ok(Received::Message(message));
                }
                Ok(Ok(None)) => (Status::unavailable("the member closed the watch"), true),
                Ok(Err(status)) => (status, false),
                Err(_) => {
                    // Nothing may have happened, so silence is not reported as a loss.
                    self.stream = None;
                    self.skip(index, Verdict::Skip(Skipped::silent(address, SILENCE_LIMIT)))?;
                    continue;
                }
            };
            self.stream = None;
            let cause = self.skip(index, classify(address, &status))?;
            return Ok(Received::Lost { address: address.to_owned(), cause, closed });
        }
    }

    async fn open<F>(&mut self, open: &impl Fn(Link) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let Some((index, endpoint)) = self.cluster.current() else { return Err(unavailable(&[])) };
        let verdict = match endpoint.attempt(limits::CALL_TIMEOUT, open(endpoint.link.clone())).await {
            Ok(stream) => {
                self.stream = Some((index, &endpoint.address, stream));
                return Ok(());
            }
            Err(verdict) => verdict,
        };
        self.skip(index, verdict)?;
        if self.last_message.elapsed() >= OUTAGE_LIMIT {
            return Err(unavailable(&self.skipped.values().cloned().collect::<Vec<_>>()));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Moves to the next endpoint and returns the cause, unless the verdict is final.
    fn skip(&mut self, index: usize, verdict: Verdict) -> Result<String, Error> {
        match verdict {
            Verdict::Final(refusal) => Err(Error::new(ErrorKind::Refused, refusal)),
            Verdict::Skip(skipped) => {
                self.cluster.skip(index);
                let cause = skipped.refusal.message.to_string();
                self.skipped.insert(skipped.address.clone(), skipped);
                Ok(cause)
            }
        }
    }
}
