//! Runs openraft's storage test suite on the real and the simulated disk.

use crate::common::identity;
use openraft::StorageError;
use openraft::testing::log::StoreBuilder;
use openraft::testing::log::Suite;
use sdm_raft_store::IdentityFile;
use sdm_raft_store::LogStore;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::StateMachine;
use sdm_raft_store::TypeConfig;
use sdm_raft_store::log::FirstEntry;
use sdm_raft_store::open::open_with;
use sdm_test_member::SimulatedDisk;

async fn stores(disk: &MemberDisk) -> (LogStore, StateMachine) {
    IdentityFile::of(disk).write(&identity(0)).await.expect("the identity can be written");
    let opened = open_with(disk, FirstEntry::Anywhere).await.expect("a new disk opens");
    (opened.log_store, opened.state_machine)
}

struct OnSimulatedDisk;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, SimulatedDisk> for OnSimulatedDisk {
    async fn build(&self) -> Result<(SimulatedDisk, LogStore, StateMachine), StorageError<TypeConfig>> {
        let machine = SimulatedDisk::new();
        let (log, state_machine) = stores(&machine.start()).await;
        Ok((machine, log, state_machine))
    }
}

struct OnRealDisk;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for OnRealDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = MemberDisk::open(dir.path()).await.expect("a new directory opens");
        let (log, state_machine) = stores(&disk).await;
        Ok((dir, log, state_machine))
    }
}

#[tokio::test]
async fn passes_openraft_suite_on_simulated_disk() {
    Suite::test_all(OnSimulatedDisk).await.expect("the suite passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_openraft_suite_on_real_files() {
    Suite::test_all(OnRealDisk).await.expect("the suite passes");
}
