//! Fetches live job progress from the workers, because it changes too often for the log. Progress is for display only,
//! and is omitted if a worker does not answer in time.

use crate::consensus::core::Core;
use futures_util::stream::FuturesUnordered;
use futures_util::stream::StreamExt;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::net;
use sdm_proto::wire::internal::v1::GetProgressRequest;
use sdm_proto::wire::internal::v1::worker_data_service_client::WorkerDataServiceClient;
use sdm_proto::wire::v1::JobProgress;
use sdm_state::State;
use sdm_state::tables::work::Attempt;
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use tonic::transport::Channel;

/// The timeout for a worker. Later progress would be stale, and a list must not hang on a dead host.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The most cached channels. More workers are rare, and a dropped channel is recreated.
const CHANNELS_MAX: usize = 256;

/// Asks workers. Clones share their channels.
#[derive(Clone)]
pub(crate) struct ProgressReader {
    core: Core,
    channels: Arc<Mutex<HashMap<String, Channel>>>,
}

/// The attempts to ask one worker about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProgressQuery {
    worker: WorkerId,
    address: String,
    tokens: Vec<String>,
}

impl ProgressQuery {
    /// Groups the attempts into one query per worker.
    pub(crate) fn about<'a>(state: &State, attempts: impl Iterator<Item = &'a Attempt>) -> Vec<Self> {
        let mut questions: BTreeMap<WorkerId, Self> = BTreeMap::new();
        for attempt in attempts {
            let Some(worker) = state.workers.get(&attempt.worker).filter(|worker| worker.is_live()) else { continue };
            let question = questions.entry(attempt.worker).or_insert_with(|| Self {
                worker: attempt.worker,
                address: worker.identity.address.clone(),
                tokens: Vec::new(),
            });
            question.tokens.push(attempt.token.to_string());
        }
        questions.into_values().collect()
    }
}

impl ProgressReader {
    pub(crate) fn new(core: Core) -> Self {
        Self { core, channels: Arc::default() }
    }

    /// Progress by token, of those whose worker answered in time.
    pub(crate) async fn ask(&self, questions: Vec<ProgressQuery>) -> HashMap<String, JobProgress> {
        let mut pending: FuturesUnordered<_> = questions.into_iter().map(|question| self.ask_one(question)).collect();
        let mut progress = HashMap::new();
        while let Some(answer) = pending.next().await {
            progress.extend(answer);
        }
        progress
    }

    async fn ask_one(&self, question: ProgressQuery) -> HashMap<String, JobProgress> {
        let Some(channel) = self.channel(&question.address) else { return HashMap::new() };
        let credentials = self.core.credentials_internal(format!("worker/{}", question.worker));
        let mut client = WorkerDataServiceClient::with_interceptor(channel, credentials)
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
        let request = GetProgressRequest { tokens: question.tokens };
        match tokio::time::timeout(ANSWER_WITHIN, client.get_progress(request)).await {
            Ok(Ok(response)) => response.into_inner().progress,
            Ok(Err(status)) => {
                tracing::debug!(worker = %question.worker, address = question.address, %status, "failed to fetch progress");
                HashMap::new()
            }
            Err(_) => {
                tracing::debug!(worker = %question.worker, address = question.address, "timed out fetching progress");
                HashMap::new()
            }
        }
    }

    fn channel(&self, address: &str) -> Option<Channel> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(address) {
            return Some(channel.clone());
        }
        let channel = net::worker_channel(self.core.transport(), address)
            .inspect_err(|error| tracing::warn!(address, %error, "a worker advertises an invalid address"))
            .ok()?;
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), channel.clone());
        Some(channel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn live_worker_is_queried_once_and_lost_worker_never() {
        let mut sample = Sample::with_disk();
        sample.begin_move("web-01", "nfs2");
        sample.begin_import("db-01", "nfs1");
        let attempts = |sample: &Sample| -> Vec<Attempt> {
            sample.state.jobs.values().filter_map(|job| job.work.attempt.clone()).collect()
        };
        let running = attempts(&sample);
        let questions = ProgressQuery::about(&sample.state, running.iter());
        let [question] = questions.as_slice() else { panic!("one question, not {questions:?}") };
        assert_eq!((question.address.as_str(), question.tokens.len()), ("a.example:7401", 2));
        sample.lose("a");
        assert_eq!(ProgressQuery::about(&sample.state, running.iter()), []);
    }
}
