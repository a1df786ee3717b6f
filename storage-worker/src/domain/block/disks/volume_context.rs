//! Holds the parts of an order's context that a volume uses: the cancel flag, the supply of extents, the run directory
//! and the heartbeat.

use super::VolumeError;
use sdm_host_io::runs::RunDir;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::ExtentSupply;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Progress;

#[derive(Clone)]
pub(super) struct VolumeContext {
    pub cancel: CancelFlag,
    pub extents: ExtentSupply,
    pub run_dir: Option<Arc<dyn RunDir>>,
    /// Shows that the order is alive. It repeats the order's last progress, or sends the argument if there is none yet.
    pub heartbeat: Arc<dyn Fn(Progress) + Send + Sync>,
}

impl VolumeContext {
    /// Shows that the order is alive, and fails if it is cancelled.
    pub fn check_in(&self) -> Result<(), VolumeError> {
        (self.heartbeat)(Progress { done_bytes: 0, total_bytes: 0 });
        if self.cancel.is_set() { Err(VolumeError::Cancelled) } else { Ok(()) }
    }

    /// Also wraps the context's progress callback, so that the heartbeat can repeat the last progress.
    pub fn new(context: &mut OrderContext) -> Self {
        let sink = context.progress.clone();
        let last = Arc::new(Mutex::new(None));
        context.progress = Arc::new({
            let sink = sink.clone();
            let last = last.clone();
            move |progress| {
                *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress);
                sink(progress);
            }
        });
        let heartbeat = move |fallback| {
            let last = *last.lock().unwrap_or_else(PoisonError::into_inner);
            sink(last.unwrap_or(fallback));
        };
        Self {
            cancel: context.cancel.clone(),
            extents: context.extents.clone(),
            run_dir: context.run_dir.clone(),
            heartbeat: Arc::new(heartbeat),
        }
    }
}
