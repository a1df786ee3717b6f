//! The mapper's devices, as tables in memory.

use sdm_host_io::mapper::Backend;
use sdm_host_io::mapper::Device;
use sdm_host_io::mapper::Request;
use sdm_host_io::mapper::Service;
use sdm_host_io::mapper::Table;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::sync::watch;

#[derive(Debug, Clone, Default)]
struct Tables(Arc<Mutex<BTreeMap<String, watch::Sender<Table>>>>);

impl Tables {
    fn tables(&self) -> MutexGuard<'_, BTreeMap<String, watch::Sender<Table>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Clones are one host's mapper.
#[derive(Clone)]
pub struct SimulatedDevices {
    backend: Tables,
    service: Arc<Service>,
}

impl Default for SimulatedDevices {
    fn default() -> Self {
        let backend = Tables::default();
        Self { service: Arc::new(Service::new(Box::new(backend.clone()))), backend }
    }
}

impl std::fmt::Debug for SimulatedDevices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.backend.fmt(f)
    }
}

impl SimulatedDevices {
    pub(crate) fn answer(&self, request: &Request) -> io::Result<Vec<Device>> {
        self.service.answer(request)
    }

    /// The device is open while the receiver exists.
    pub fn open(&self, name: &str) -> Option<watch::Receiver<Table>> {
        self.backend.tables().get(name).map(watch::Sender::subscribe)
    }

    pub fn names(&self) -> Vec<String> {
        self.backend.tables().keys().cloned().collect()
    }
}

impl Backend for Tables {
    fn load(&self, name: &str, table: &Table) -> io::Result<()> {
        let mut tables = self.tables();
        tables.entry(name.to_owned()).or_insert_with(|| watch::Sender::new(table.clone())).send_replace(table.clone());
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut tables = self.tables();
        if tables.get(name).is_some_and(|table| !table.is_closed()) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        tables.remove(name);
        Ok(())
    }

    fn list(&self, prefix: &str) -> io::Result<Vec<Device>> {
        let tables = self.tables();
        let found = tables.iter().filter(|(name, _)| name.starts_with(prefix));
        Ok(found.map(|(name, table)| Device { name: name.clone(), is_open: !table.is_closed() }).collect())
    }
}
