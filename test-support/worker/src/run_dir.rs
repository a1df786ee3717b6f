//! A `/run/sdm` in memory. Its clones are one host's directory.

use crate::SimulatedDevices;
use sdm_host_io::mapper::Device;
use sdm_host_io::mapper::Request;
use sdm_host_io::runs::Claim;
use sdm_host_io::runs::HookHandle;
use sdm_host_io::runs::HookRequest;
use sdm_host_io::runs::LinkName;
use sdm_host_io::runs::LinkTarget;
use sdm_host_io::runs::Links;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::QUEUED_CALLS_MAX;
use sdm_host_io::runs::RunDir;
use sdm_host_io::runs::VmLock;
use sdm_host_io::runs::apparmor::VolumeAccess;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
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
    volumes: BTreeMap<LinkName, BTreeMap<String, PathBuf>>,
    devices: SimulatedDevices,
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
        let content = self.content();
        content.links.keys().chain(content.volumes.keys()).copied().collect()
    }

    /// The name of the device to which an entry in the directory of a block domain's disk leads.
    pub fn device_of(&self, name: LinkName, entry: &str) -> Option<String> {
        Some(self.content().volumes.get(&name)?.get(entry)?.file_name()?.to_str()?.to_owned())
    }

    pub fn devices(&self) -> SimulatedDevices {
        self.content().devices.clone()
    }

    /// Empties the directory, and removes all devices.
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

    fn remove_denials(&self, _: Uuid, _: &[VolumeAccess]) -> io::Result<()> {
        Ok(())
    }

    fn mapper(&self, request: &Request) -> io::Result<Vec<Device>> {
        self.devices().answer(request)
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
        let content = self.0.content();
        let links = content.links.iter().map(|(name, target)| (*name, Some(target.clone())));
        Ok(links.chain(content.volumes.keys().map(|name| (*name, None))).collect())
    }

    fn set(&self, name: LinkName, target: &LinkTarget) -> io::Result<()> {
        self.0.content().links.insert(name, target.clone());
        Ok(())
    }

    fn set_volumes(&self, name: LinkName, volumes: &BTreeMap<String, PathBuf>) -> io::Result<()> {
        self.0.content().volumes.insert(name, volumes.clone());
        Ok(())
    }

    fn remove(&self, name: LinkName) -> io::Result<()> {
        self.0.content().volumes.remove(&name);
        self.0.content().links.remove(&name);
        Ok(())
    }
}
