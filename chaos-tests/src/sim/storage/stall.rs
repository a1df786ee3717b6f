//! In-place work that stalls between two of its writes.
//!
//! File calls are synchronous, so an order cannot wait in one. It runs ahead instead: from the stalled write on, it
//! changes a private copy of the volume, and it waits at its next asynchronous call. When the stall ends, the recorded
//! calls are executed on the storage. The stalled write was already in flight, so it takes effect even if its process
//! has been killed. Only a power cut of the host stops it.
//!
//! Any write to a LUN can stall. Its order needs no copy, because it has a thread on which it can wait.

use crate::sim::invariants::fencing::Change;
use crate::sim::invariants::fencing::Journal;
use crate::sim::invariants::fencing::OrderLabel;
use futures_util::FutureExt;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::CancelFlag;
use sdm_test_worker::SimulatedFile;
use sdm_test_worker::SimulatedStorage;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::Weak;

/// A call that changes a file or makes it durable.
#[derive(Clone, Debug)]
pub enum FileCall {
    Write(u64, Vec<u8>),
    Extend(u64),
    Grow(Range<u64>),
    Sync,
}

impl FileCall {
    /// Executes the call, and returns whether it changed the file.
    pub fn execute(&self, file: &SimulatedFile) -> Result<bool, StorageError> {
        match self {
            FileCall::Write(offset, bytes) => file.write_at(bytes, *offset).map(|()| true),
            FileCall::Extend(bytes) => file.extend_to(*bytes).map(|()| true),
            FileCall::Grow(range) => file.grow(range.clone()),
            FileCall::Sync => file.sync().map(|()| false),
        }
    }
}

#[derive(Debug)]
struct RunAhead {
    file: SimulatedFile,
    copy: SimulatedFile,
    calls: Vec<FileCall>,
    /// Tells the order that a recorded call failed.
    failed: CancelFlag,
}

#[derive(Debug)]
struct Stall {
    /// Of the volume or the LUN.
    path: String,
    /// `None` on a LUN.
    ahead: Option<RunAhead>,
    label: OrderLabel,
    /// Dangles once the order's process has died.
    order: Weak<OrderLabel>,
    may_end: bool,
}

#[derive(Debug, Default)]
struct StallState {
    is_armed: bool,
    current: Option<Stall>,
    is_new: bool,
}

impl StallState {
    fn allows_stall(&self) -> bool {
        self.is_armed && self.current.is_none()
    }

    fn begin(&mut self, path: &str, ahead: Option<RunAhead>, order: &Arc<OrderLabel>) {
        let (path, label, order) = (path.to_owned(), OrderLabel::clone(order), Arc::downgrade(order));
        let stall = Stall { path, ahead, label, order, may_end: false };
        *self = Self { is_armed: false, current: Some(stall), is_new: true };
    }
}

/// At most one order is stalled at a time. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Stalls(Arc<Mutex<StallState>>);

impl Stalls {
    fn state(&self) -> MutexGuard<'_, StallState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allows or forbids a new stall.
    pub fn arm(&self, is_armed: bool) {
        self.state().is_armed = is_armed;
    }

    /// Stalls the order at the write that it is about to make, if a stall is allowed.
    pub fn begin(&self, file: &SimulatedFile, order: &Arc<OrderLabel>, failed: &CancelFlag) {
        let mut state = self.state();
        if state.allows_stall()
            && let Some(copy) = private_copy(file)
        {
            let ahead = RunAhead { file: file.clone(), copy, calls: Vec::new(), failed: failed.clone() };
            state.begin(file.entry(), Some(ahead), order);
        }
    }

    /// Like `begin`, for a write to a LUN, which must wait while `holds` is true.
    pub fn begin_on_lun(&self, path: &str, order: &Arc<OrderLabel>) {
        let mut state = self.state();
        if state.allows_stall() {
            state.begin(path, None, order);
        }
    }

    /// The order that stalled since the last call, and the path of its volume or LUN.
    pub fn take_new(&self) -> Option<(OrderLabel, String)> {
        let mut state = self.state();
        let is_new = std::mem::take(&mut state.is_new);
        state.current.as_ref().filter(|_| is_new).map(|stall| (stall.label.clone(), stall.path.clone()))
    }

    pub fn is_stalled(&self) -> bool {
        self.state().current.is_some()
    }

    pub fn holds(&self, order: &Arc<OrderLabel>) -> bool {
        self.state().current.as_ref().is_some_and(|stall| stall.is_of(order))
    }

    /// Whether this worker has a stalled write to the volume with this file name.
    pub fn is_writing(&self, worker: &str, volume: &str) -> bool {
        let is_it = |stall: &Stall| stall.label.worker == worker && stall.path.ends_with(volume);
        self.state().current.as_ref().is_some_and(is_it)
    }

    /// The copy that a stalled order uses in place of the file at this path.
    pub fn copy_for(&self, order: &Arc<OrderLabel>, path: &str) -> Option<SimulatedFile> {
        let state = self.state();
        let stall = state.current.as_ref().filter(|stall| stall.is_of(order) && stall.path == path)?;
        Some(stall.ahead.as_ref()?.copy.clone())
    }

    /// Records a call that the stalled order made on its copy.
    pub fn record(&self, call: FileCall) {
        if let Some(Stall { ahead: Some(ahead), .. }) = &mut self.state().current {
            ahead.calls.push(call);
        }
    }

    /// Lets the stall end as soon as its worker reaches the storage.
    pub fn release(&self) {
        if let Some(stall) = &mut self.state().current {
            stall.may_end = true;
        }
    }

    /// Drops the stalled calls of a host that lost power.
    pub fn forget_host(&self, worker: &str) {
        self.state().current.take_if(|stall| stall.label.worker == worker);
    }

    /// Executes the recorded calls of a released stall, if `reaches` is true for its worker and path.
    pub fn deliver(&self, journal: &Journal, reaches: impl Fn(&str, &str) -> bool) {
        let ends = |stall: &mut Stall| stall.may_end && reaches(&stall.label.worker, &stall.path);
        let Some(stall) = self.state().current.take_if(ends) else { return };
        let Some(ahead) = stall.ahead else { return };
        let made = if stall.order.strong_count() == 0 { 1 } else { ahead.calls.len() };
        for call in ahead.calls.iter().take(made) {
            match call.execute(&ahead.file) {
                Ok(true) => journal.note(&stall.label, Change::Write(stall.path.clone())),
                Ok(false) => {}
                Err(_) => return ahead.failed.set(),
            }
        }
    }
}

impl Stall {
    fn is_of(&self, order: &Arc<OrderLabel>) -> bool {
        std::ptr::eq(self.order.as_ptr(), Arc::as_ptr(order))
    }
}

/// A copy of the file, with its holes, on a storage of its own.
fn private_copy(file: &SimulatedFile) -> Option<SimulatedFile> {
    // The simulated driver never waits.
    let root = SimulatedStorage::new().open_root(Path::new("/")).now_or_never()?.ok()?;
    let copy = root.open(&EntryPath::parse("copy").ok()?, OpenHow::create(0o600)).now_or_never()?.ok()?;
    copy.extend_to(file.stat().ok()?.bytes).ok()?;
    let mut at = 0;
    while let Some(data) = file.next_data(at).ok()? {
        let mut bytes = vec![0; usize::try_from(data.end - data.start).ok()?];
        file.read_at(&mut bytes, data.start).ok()?;
        copy.write_at(&bytes, data.start).ok()?;
        at = data.end;
    }
    Some(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_writes_arrive_as_far_as_their_process_and_host_survive() {
        for (has_process, has_power, expected) in [(true, true, b"abc"), (false, true, b"ab-"), (false, false, b"a--")]
        {
            let root = SimulatedStorage::new().open_root(Path::new("/")).now_or_never().unwrap().unwrap();
            let file = root.open(&EntryPath::parse("v").unwrap(), OpenHow::create(0o600)).now_or_never().unwrap();
            let file = file.unwrap();
            file.write_at(b"a--", 0).unwrap();
            let content = |file: &SimulatedFile| {
                let mut bytes = [0; 3];
                file.read_at(&mut bytes, 0).unwrap();
                bytes
            };
            let (stalls, journal, order) = (Stalls::default(), Journal::new(Arc::default()), Arc::default());
            stalls.arm(true);
            stalls.begin(&file, &order, &CancelFlag::new());
            assert_eq!(&content(&stalls.copy_for(&order, file.entry()).unwrap()), b"a--");
            stalls.record(FileCall::Write(1, b"b".to_vec()));
            stalls.record(FileCall::Write(2, b"c".to_vec()));
            stalls.deliver(&journal, |_, _| true);
            stalls.release();
            stalls.deliver(&journal, |_, _| false);
            assert_eq!(&content(&file), b"a--");
            let _process = has_process.then_some(order);
            if !has_power {
                stalls.forget_host("");
            }
            stalls.deliver(&journal, |_, _| true);
            assert_eq!(&content(&file), expected);
        }
    }
}
