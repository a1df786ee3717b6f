//! The volumes that QEMU processes have open. Workers meet them as image locks, and must never write them.

use sdm_test_worker::SimulatedFile;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::Weak;

/// One process's use of a file. It ends when it is dropped.
#[derive(Debug)]
pub struct ImageUser {
    pub host: String,
    pub writes: bool,
    inode: u64,
}

#[derive(Clone, Debug, Default)]
pub struct OpenImages(Arc<Mutex<Vec<Weak<ImageUser>>>>);

impl OpenImages {
    pub fn open(&self, host: &str, file: &SimulatedFile, writes: bool) -> Arc<ImageUser> {
        let user = Arc::new(ImageUser { host: host.to_owned(), writes, inode: file.inode() });
        let mut users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        users.retain(|user| user.strong_count() > 0);
        users.push(Arc::downgrade(&user));
        user
    }

    pub fn users(&self, file: &SimulatedFile) -> Vec<Arc<ImageUser>> {
        let users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        users.iter().filter_map(Weak::upgrade).filter(|user| user.inode == file.inode()).collect()
    }
}
