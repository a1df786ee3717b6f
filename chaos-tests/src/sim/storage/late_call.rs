//! Calls that are done after whoever made them is dead. A process that is killed while it waits for its storage leaves
//! the kernel a call that was sent already: the storage does it when it answers again, and nobody hears of it.

use crate::sim::invariants::fencing::Change;
use crate::sim::invariants::fencing::Journal;
use crate::sim::invariants::fencing::OrderLabel;
use futures_util::FutureExt;
use sdm_storage_worker::driver::DomainDriver;
use sdm_storage_worker::driver::EntryPath;
use sdm_storage_worker::driver::SimulatedDriver;
use sdm_storage_worker::driver::StorageError;
use std::sync::Arc;

/// A call that changes names.
#[derive(Clone, Debug)]
pub enum NameCall {
    /// A new folder.
    MakeFolder(EntryPath, u32),
    /// Another name for what is there.
    Rename(EntryPath, EntryPath),
    /// One more name for a file.
    Link(EntryPath, EntryPath),
    /// A file's name goes.
    Unlink(EntryPath),
    /// An empty folder goes.
    RemoveFolder(EntryPath),
}

impl NameCall {
    /// As errors name it.
    pub fn word(&self) -> &'static str {
        match self {
            NameCall::MakeFolder(..) => "mkdir",
            NameCall::Rename(..) => "rename",
            NameCall::Link(..) => "link",
            NameCall::Unlink(_) => "unlink",
            NameCall::RemoveFolder(_) => "rmdir",
        }
    }

    /// What it is about first.
    pub fn path(&self) -> &EntryPath {
        match self {
            NameCall::MakeFolder(path, _)
            | NameCall::Rename(path, _)
            | NameCall::Link(path, _)
            | NameCall::Unlink(path)
            | NameCall::RemoveFolder(path) => path,
        }
    }

    /// What it changes when it takes effect, by full paths.
    pub fn change(&self, name: impl Fn(&EntryPath) -> String) -> Change {
        match self {
            NameCall::MakeFolder(path, _) => Change::Create(name(path)),
            NameCall::Rename(from, to) => Change::Rename(name(from), name(to)),
            NameCall::Link(_, to) => Change::Link(name(to)),
            NameCall::Unlink(path) | NameCall::RemoveFolder(path) => Change::Remove(name(path)),
        }
    }

    /// Does it.
    ///
    /// # Errors
    /// The storage's.
    pub async fn carry_out(&self, driver: &SimulatedDriver) -> Result<(), StorageError> {
        match self {
            NameCall::MakeFolder(path, mode) => driver.make_folder(path, *mode).await,
            NameCall::Rename(from, to) => driver.rename(from, to).await,
            NameCall::Link(from, to) => driver.link(from, to).await,
            NameCall::Unlink(path) => driver.unlink(path).await,
            NameCall::RemoveFolder(path) => driver.remove_folder(path).await,
        }
    }
}

/// One that was sent, and whose caller died.
#[derive(Clone, Debug)]
pub struct LateCall {
    /// Where it works.
    pub driver: SimulatedDriver,
    /// The call.
    pub call: NameCall,
    /// The full path that it is about first.
    pub at: String,
    /// What it changes.
    pub change: Change,
    /// For which order.
    pub label: Arc<OrderLabel>,
}

impl LateCall {
    /// Has it take effect, if it can. Whether it did.
    pub fn arrive(self, journal: &Journal) -> bool {
        // The simulated driver never waits.
        let done = self.call.carry_out(&self.driver).now_or_never().is_some_and(|done| done.is_ok());
        if done {
            journal.note(&self.label, self.change);
        }
        done
    }
}
