//! The options for Raft's timers.

use crate::values::milliseconds;
use crate::values::parse_duration;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::RaftTiming;
use std::ops::RangeInclusive;

/// A heartbeat must be answered within its interval, which takes a few milliseconds even on loopback.
const HEARTBEAT_MS: RangeInclusive<u64> = 10..=1_000;

/// An election must end well within a lease of 10 s, or every failover would end all sessions.
const ELECTION_MS_MAX: u64 = 5_000;

/// Heartbeats in one election timeout. With fewer, one late heartbeat would look like a failure.
const HEARTBEATS_MIN: u64 = 5;

#[derive(clap::Args, Debug)]
pub struct TimerOptions {
    /// Interval between the leader's heartbeats; at least twice the round trip between members [default: 200ms]
    #[arg(long, value_name = "DURATION")]
    heartbeat_interval: Option<String>,
    /// Time for an election; a leader that is silent for three quarters of it is replaced [default: 1s]
    #[arg(long, value_name = "DURATION")]
    election_timeout: Option<String>,
}

impl TimerOptions {
    pub fn resolve(&self) -> Result<RaftTiming, Refusal> {
        let parse = |option, text: &Option<String>, default| match text {
            Some(text) => parse_duration(option, text).map(milliseconds),
            None => Ok(default),
        };
        let default = RaftTiming::default();
        let heartbeat_ms = parse("--heartbeat-interval", &self.heartbeat_interval, default.heartbeat_ms)?;
        let election_ms = parse("--election-timeout", &self.election_timeout, default.election_ms)?;
        let message = if !HEARTBEAT_MS.contains(&heartbeat_ms) {
            format!("--heartbeat-interval: {heartbeat_ms} ms is not between 10 ms and 1 s")
        } else if election_ms > ELECTION_MS_MAX {
            format!("--election-timeout: {election_ms} ms is more than 5 s")
        } else if election_ms < HEARTBEATS_MIN * heartbeat_ms {
            format!(
                "--election-timeout: {election_ms} ms is less than {HEARTBEATS_MIN} heartbeats of {heartbeat_ms} ms"
            )
        } else {
            return Ok(RaftTiming { heartbeat_ms, election_ms });
        };
        Err(Refusal::new(Class::Invalid, Reason::BadDuration, message)
            .hint("change both timers by the same factor, such as --heartbeat-interval 400ms --election-timeout 2s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(heartbeat: &str, election: &str) -> Result<RaftTiming, Refusal> {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        TimerOptions { heartbeat_interval: given(heartbeat), election_timeout: given(election) }.resolve()
    }

    #[test]
    fn timers_within_the_limits_are_accepted() {
        assert_eq!(resolve("", ""), resolve("200ms", "1s"));
        for (heartbeat, election) in [("", ""), ("10ms", "50ms"), ("300ms", "2s"), ("1s", "5s"), ("10ms", "5s")] {
            resolve(heartbeat, election).unwrap();
        }
    }

    #[test]
    fn unsafe_timers_are_refused() {
        for (heartbeat, election) in [("0s", ""), ("2s", "5s"), ("", "6s"), ("300ms", ""), ("", "500ms")] {
            assert_eq!(resolve(heartbeat, election).unwrap_err().reason, "BAD_DURATION", "{heartbeat} {election}");
        }
    }
}
