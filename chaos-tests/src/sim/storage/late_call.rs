//! Storage calls that take effect after their caller has stopped waiting, because it was killed or timed out. The
//! call was already sent, so the server still executes it when it recovers.

use crate::sim::invariants::fencing::Change;
use crate::sim::invariants::fencing::Journal;
use crate::sim::invariants::fencing::OrderLabel;
use futures_util::FutureExt;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageError;
use sdm_test_worker::SimulatedDriver;
use std::sync::Arc;

/// A call that changes the namespace.
#[derive(Clone, Debug)]
pub enum NameCall {
    MakeDir(EntryPath, u32),
    Rename(EntryPath, EntryPath),
    Link(EntryPath, EntryPath),
    Unlink(EntryPath),
    RemoveDir(EntryPath),
}

impl NameCall {
    /// The system call's name in errors.
    pub fn as_str(&self) -> &'static str {
        match self {
            NameCall::MakeDir(..) => "mkdir",
            NameCall::Rename(..) => "rename",
            NameCall::Link(..) => "link",
            NameCall::Unlink(_) => "unlink",
            NameCall::RemoveDir(_) => "rmdir",
        }
    }

    pub fn path(&self) -> &EntryPath {
        match self {
            NameCall::MakeDir(path, _)
            | NameCall::Rename(path, _)
            | NameCall::Link(path, _)
            | NameCall::Unlink(path)
            | NameCall::RemoveDir(path) => path,
        }
    }

    /// The same call on the paths that `resolve` returns.
    pub fn map(&self, resolve: impl Fn(&EntryPath) -> EntryPath) -> Self {
        match self {
            NameCall::MakeDir(path, mode) => NameCall::MakeDir(resolve(path), *mode),
            NameCall::Rename(from, to) => NameCall::Rename(resolve(from), resolve(to)),
            NameCall::Link(from, to) => NameCall::Link(resolve(from), resolve(to)),
            NameCall::Unlink(path) => NameCall::Unlink(resolve(path)),
            NameCall::RemoveDir(path) => NameCall::RemoveDir(resolve(path)),
        }
    }

    /// What it changes when it takes effect, by full paths.
    pub fn change(&self, name: impl Fn(&EntryPath) -> String) -> Change {
        match self {
            NameCall::MakeDir(path, _) => Change::Create(name(path)),
            NameCall::Rename(from, to) => Change::Rename(name(from), name(to)),
            NameCall::Link(_, to) => Change::Link(name(to)),
            NameCall::Unlink(path) | NameCall::RemoveDir(path) => Change::Remove(name(path)),
        }
    }

    pub async fn execute(&self, driver: &SimulatedDriver) -> Result<(), StorageError> {
        match self {
            NameCall::MakeDir(path, mode) => driver.create_directory(path, *mode).await,
            NameCall::Rename(from, to) => driver.rename(from, to).await,
            NameCall::Link(from, to) => driver.link(from, to).await,
            NameCall::Unlink(path) => driver.unlink(path).await,
            NameCall::RemoveDir(path) => driver.remove_directory(path).await,
        }
    }
}

/// A call that was sent before its caller stopped waiting.
#[derive(Clone, Debug)]
pub struct LateCall {
    pub driver: SimulatedDriver,
    pub call: NameCall,
    /// The full path of the call's first argument.
    pub at: String,
    pub change: Change,
    pub label: Arc<OrderLabel>,
}

impl LateCall {
    /// Executes the call, and returns whether it succeeded.
    pub fn arrive(self, journal: &Journal) -> bool {
        // The simulated driver never waits.
        let done = self.call.execute(&self.driver).now_or_never().is_some_and(|done| done.is_ok());
        if done {
            journal.note(&self.label, self.change);
        }
        done
    }
}
