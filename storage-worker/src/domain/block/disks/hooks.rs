//! What a volume needs from the order that uses it.

use super::VolumeError;
use crate::runs::RunDir;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

use crate::order::CancelFlag;
use crate::order::ExtentSupply;
use crate::order::OrderContext;
use crate::order::Progress;

#[derive(Clone)]
pub(super) struct Hooks {
    pub cancel: CancelFlag,
    pub extents: ExtentSupply,
    pub run_dir: Option<Arc<dyn RunDir>>,
    /// Shows that the order is alive. It repeats the order's own progress, and uses the argument until there is any.
    pub heartbeat: Arc<dyn Fn(Progress) + Send + Sync>,
}

impl Hooks {
    /// Shows that the order is alive, and fails if it is cancelled.
    pub fn check_in(&self) -> Result<(), VolumeError> {
        (self.heartbeat)(Progress { done_bytes: 0, total_bytes: 0 });
        if self.cancel.is_set() { Err(VolumeError::Cancelled) } else { Ok(()) }
    }

    /// Makes the context remember its last progress.
    pub fn new(context: &mut OrderContext) -> Self {
        let (sink, last) = (context.progress.clone(), Arc::new(Mutex::new(None)));
        context.progress = Arc::new({
            let (sink, last) = (sink.clone(), last.clone());
            move |progress| {
                *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress);
                sink(progress);
            }
        });
        let heartbeat = move |own| {
            let last = *last.lock().unwrap_or_else(PoisonError::into_inner);
            sink(last.unwrap_or(own));
        };
        Self {
            cancel: context.cancel.clone(),
            extents: context.extents.clone(),
            run_dir: context.run_dir.clone(),
            heartbeat: Arc::new(heartbeat),
        }
    }
}
