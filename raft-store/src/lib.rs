//! A member's durable storage, and its adapters to openraft. Decisions are made in `sdm-state`.
//!
//! A module imports only the modules that are listed before it.
//!
//! - `fatal`: the first disk failure. The member stops when [`Fatal`] fires.
//! - `archive`: the history of finished transactions and events, in sled.
//! - `disk`: the files and the log database behind [`MemberDisk`].
//! - `entry`, `types`, `encoding`: the bytes of an entry; openraft's types; the bytes of log ids and memberships.
//! - `identity`: the file that binds a data directory to a member.
//! - `view`: the applied state that readers see.
//! - `snapshot`: snapshot files, and when to take one.
//! - `log`: the Raft log and the vote.
//! - `raft`: the state machine adapter, and openraft's settings.
//! - `open`, `seed`: opening a data directory, and creating one from a given state.
//! - `backup`, `offline`: backup files, and inspection of a stopped member.

#![forbid(unsafe_code)]

pub mod archive;
pub mod backup;
pub mod disk;
mod encoding;
pub mod entry;
pub mod fatal;
pub mod identity;
pub mod log;
pub mod offline;
pub mod open;
pub mod raft;
pub mod seed;
pub mod snapshot;
pub mod types;
mod view;

pub use disk::MemberDisk;
pub use entry::EncodedEntry;
pub use fatal::Fatal;
pub use fatal::FatalError;
pub use identity::Identity;
pub use identity::IdentityFile;
pub use log::LogStore;
pub use open::OpenError;
pub use open::Opened;
pub use open::open;
pub use raft::Raft;
pub use raft::StateMachine;
pub use raft::raft_config;
pub use seed::SeedError;
pub use seed::SeededDataDir;
pub use seed::seed_data_dir;
pub use snapshot::Snapshot;
pub use snapshot::SnapshotDirectory;
pub use snapshot::SnapshotFile;
pub use snapshot::SnapshotReceiver;
pub use snapshot::SnapshotTrigger;
pub use types::*;
pub use view::RowWatch;
pub use view::StateView;
pub use view::ViewHandle;
