//! Shows the progress of an import or export.

use crate::output::Format;
use crate::output::Progress;
use crate::output::bytes_text;
use sdm_client::transfer::TransferEvent;
use std::time::Instant;

/// Returns an observer that shows a transfer under `label`, and the text `finishing` once all bytes are transferred.
pub fn show_transfer(label: &str, finishing: &'static str, format: Format) -> impl FnMut(TransferEvent<'_>) + use<> {
    let mut progress = Progress::begin(label, format);
    let mut rate = Rate { since: Instant::now(), from: 0, per_second: 0.0 };
    move |event| match event {
        TransferEvent::Waiting(txn) => progress.state(&format!("{}: {}", txn.phase, txn.phase_reason)),
        TransferEvent::Connecting => progress.state("waiting for the worker"),
        TransferEvent::Progress { done, total: 0 } => {
            progress.count(&format!("transfer {}, {}/s", bytes_text(done), bytes_text(rate.per_second(done))));
        }
        TransferEvent::Progress { done, total } => progress.bytes("transfer", done, total, rate.per_second(done)),
        TransferEvent::Throttle(throttle) => progress.throttle(throttle),
        TransferEvent::Finishing => progress.state(finishing),
        TransferEvent::MemberLost { address, cause } => {
            progress.note(&format!("lost the connection to the member at {address} ({cause}); trying the next one"));
        }
        TransferEvent::Restarting(cause) => {
            progress.note(&format!("the stream to the worker failed ({cause}); trying again"));
        }
    }
}

/// The moving average of a counter's rate.
struct Rate {
    since: Instant,
    from: u64,
    per_second: f64,
}

impl Rate {
    fn per_second(&mut self, now: u64) -> u64 {
        /// Weight of the newest sample. The last five samples make up most of the average.
        const WEIGHT: f64 = 0.3;
        let seconds = self.since.elapsed().as_secs_f64();
        if seconds > 0.0 {
            let newest = now.saturating_sub(self.from) as f64 / seconds;
            self.per_second += WEIGHT * (newest - self.per_second);
            self.since = Instant::now();
            self.from = now;
        }
        self.per_second as u64
    }
}
