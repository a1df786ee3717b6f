//! A `/run/sdm` in memory. Its clones are one host's directory.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_storage_worker::runs::Claim;
use sdm_storage_worker::runs::HookHandle;
use sdm_storage_worker::runs::HookRequest;
use sdm_storage_worker::runs::LinkName;
use sdm_storage_worker::runs::LinkTarget;
use sdm_storage_worker::runs::Links;
use sdm_storage_worker::runs::NoteKind;
use sdm_storage_worker::runs::QUEUED_CALLS_MAX;
use sdm_storage_worker::runs::RunDir;
use sdm_storage_worker::runs::VmLock;
use sdm_storage_worker::runs::apparmor::VolumeAccess;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::Weak;
use tokio::sync::mpsc;
use uuid::Uuid;

#[derive(Debug, Default)]
struct Content {
    links: BTreeMap<LinkName, LinkTarget>,
    notes: BTreeMap<(NoteKind, Uuid), Vec<u8>>,
    locks: BTreeMap<Uuid, Weak<()>>,
    worker: Option<mpsc::Sender<HookRequest>>,
}

#[derive(Debug, Clone, Default)]
pub struct SimulatedRunDir(Arc<Mutex<Content>>);

impl SimulatedRunDir {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reaches the worker that owns the directory now. Get a new handle for each call.
    pub fn hook(&self) -> HookHandle {
        HookHandle(self.content().worker.clone())
    }

    pub fn links(&self) -> Vec<LinkName> {
        self.content().links.keys().copied().collect()
    }

    /// Empties the directory.
    pub fn reboot(&self) {
        *self.content() = Content::default();
    }
}

impl RunDir for SimulatedRunDir {
    fn link(&self, name: LinkName) -> io::Result<Option<LinkTarget>> {
        Ok(self.content().links.get(&name).cloned())
    }

    fn noted_vms(&self, kind: NoteKind) -> io::Result<Vec<Uuid>> {
        Ok(self.content().notes.keys().filter(|(of, _)| *of == kind).map(|(_, vm)| *vm).collect())
    }

    fn note(&self, kind: NoteKind, vm: Uuid) -> io::Result<Option<Vec<u8>>> {
        Ok(self.content().notes.get(&(kind, vm)).cloned())
    }

    fn write_note(&self, kind: NoteKind, vm: Uuid, content: &[u8]) -> io::Result<()> {
        self.content().notes.insert((kind, vm), content.to_vec());
        Ok(())
    }

    fn remove_note(&self, kind: NoteKind, vm: Uuid) -> io::Result<()> {
        self.content().notes.remove(&(kind, vm));
        Ok(())
    }

    fn try_lock(&self, vm: Uuid) -> io::Result<Option<VmLock>> {
        let mut content = self.content();
        content.locks.retain(|_, holder| holder.strong_count() > 0);
        if content.locks.contains_key(&vm) {
            return Ok(None);
        }
        let holder = Arc::new(());
        content.locks.insert(vm, Arc::downgrade(&holder));
        Ok(Some(Box::new(holder)))
    }

    /// A simulated QEMU is not confined.
    fn allow_volumes(&self, _: Uuid, _: Uuid, _: &[VolumeAccess]) -> io::Result<()> {
        Ok(())
    }

    fn claim(&self) -> Result<Claim, Refusal> {
        let mut content = self.content();
        if content.worker.as_ref().is_some_and(|worker| !worker.is_closed()) {
            let message = "another worker on this host already uses /run/sdm for VMs";
            return Err(Refusal::new(Class::Precondition, Reason::FolderUnusable, message));
        }
        let (requests, hook_requests) = mpsc::channel(QUEUED_CALLS_MAX);
        content.worker = Some(requests);
        Ok(Claim { links: Box::new(SimulatedLinks(self.clone())), hook_requests })
    }
}

struct SimulatedLinks(SimulatedRunDir);

impl Links for SimulatedLinks {
    fn list(&self) -> io::Result<BTreeMap<LinkName, Option<LinkTarget>>> {
        Ok(self.0.content().links.iter().map(|(name, target)| (*name, Some(target.clone()))).collect())
    }

    fn set(&self, name: LinkName, target: &LinkTarget) -> io::Result<()> {
        self.0.content().links.insert(name, target.clone());
        Ok(())
    }

    fn remove(&self, name: LinkName) -> io::Result<()> {
        self.0.content().links.remove(&name);
        Ok(())
    }
}
