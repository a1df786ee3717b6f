//! The errors that stop a member, with their reason codes and hints.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::FatalError;
use sdm_raft_store::OpenError;
use sdm_raft_store::disk::OpenDataDirError;
use sdm_raft_store::identity::IdentityError;
use std::io;
use std::path::PathBuf;

/// Why a member failed to start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Directory(#[from] OpenDataDirError),
    /// The identity file cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The setup marker or the start counter cannot be read or written.
    #[error("cannot {operation} {file} in the data directory: {source}")]
    SetupFile { operation: &'static str, file: &'static str, source: io::Error },
    /// Log or snapshots cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data directory is empty, and neither `--bootstrap` nor `--join` was given.
    #[error("the data directory {} does not contain a member", .0.display())]
    NothingThere(PathBuf),
    /// The data directory belongs to a member with another name.
    #[error("the data directory belongs to member {found}, not {requested}")]
    AnotherName {
        /// The name in the data directory.
        found: String,
        /// The name that was given.
        requested: String,
    },
    /// The identity exists, but the record of its votes and acknowledged entries does not.
    #[error("the data directory has a member identity, but its Raft log is missing")]
    LogGone,
    /// The listen address is not loopback, and there is no secret.
    #[error("refusing to listen on {0} without TLS or a cluster secret: it is not a loopback address")]
    Exposed(String),
    /// The advertised address has no usable host or port.
    #[error("other members cannot reach this member at {0}")]
    NotReachable(String),
    /// The port cannot be opened.
    #[error("cannot listen on {address}: {source}")]
    Listen { address: String, source: io::Error },
    /// The HTTP listener cannot start.
    #[error("{0}")]
    Http(Refusal),
    /// The server stopped unexpectedly.
    #[error("the member's gRPC server stopped: {0}")]
    Serve(String),
    /// The cluster refused this member permanently.
    #[error("{0}")]
    Refused(Refusal),
    /// The Raft settings are inconsistent.
    #[error("invalid Raft settings: {0}")]
    Settings(String),
    #[error(transparent)]
    Disk(#[from] FatalError),
    /// Raft stopped for a reason other than the disk.
    #[error("Raft stopped on this member: {0}")]
    Raft(String),
}

const DATA_DIR_HINT: &str =
    "restarting does not fix this: check the data directory and its disk, or replace the member";

const OLDER_HINT: &str = "use the build that wrote this data directory, or start a new cluster on an empty one";

/// Classifies an unreadable file as corrupt, written by a newer version, or blocked by an I/O error.
fn unusable(is_damage: bool, is_newer: bool) -> Class {
    match (is_damage, is_newer) {
        (true, _) => Class::Aborted,
        (_, true) => Class::Unsupported,
        _ => Class::Internal,
    }
}

impl MemberError {
    /// Converts the error to a refusal with a class, a reason code and a hint.
    #[must_use]
    pub fn refusal(&self) -> Refusal {
        let (class, reason, hint) = match self {
            Self::Refused(refusal) | Self::Http(refusal) => return refusal.clone(),
            Self::Directory(OpenDataDirError::InUse { .. }) => (Class::Precondition, Reason::FolderInUse, ""),
            Self::Directory(OpenDataDirError::Foreign { .. }) => (Class::Precondition, Reason::FolderNotEmpty, ""),
            Self::Directory(OpenDataDirError::Log { source, .. }) if source.kind() == io::ErrorKind::InvalidData => {
                (Class::Aborted, Reason::LogUnusable, DATA_DIR_HINT)
            }
            Self::Directory(_) => (Class::Internal, Reason::FolderUnusable, ""),
            Self::Identity(IdentityError::Gone(_)) => (
                Class::Aborted,
                Reason::IdentityGone,
                "leave the data directory unchanged and replace the member: start a new one on an empty \
                     directory with --join, then run `sdm member replace OLD --with NEW`; if an interrupted `sdm \
                     backup restore` or `sdm bench fill` left this directory, delete it and repeat that command",
            ),
            Self::Identity(IdentityError::Older(_)) => (Class::Unsupported, Reason::IdentityUnusable, OLDER_HINT),
            Self::Identity(error) => {
                (unusable(error.is_damage(), error.is_newer()), Reason::IdentityUnusable, DATA_DIR_HINT)
            }
            Self::SetupFile { .. } => {
                (Class::Internal, Reason::FolderUnusable, "check the data directory, its owner and its disk")
            }
            Self::Open(OpenError::Writer(_)) => (Class::Internal, Reason::LogUnusable, ""),
            Self::Open(error) if error.is_older() => (Class::Unsupported, Reason::LogUnusable, OLDER_HINT),
            Self::Open(error) => (unusable(error.is_damage(), error.is_newer()), Reason::LogUnusable, DATA_DIR_HINT),
            Self::NothingThere(_) => (
                Class::Invalid,
                Reason::NoMemberHere,
                "pass --join ADDR with the address of any member of the cluster; use --bootstrap only for \
                     the first member of a new cluster",
            ),
            Self::AnotherName { .. } => (
                Class::Conflict,
                Reason::AnotherName,
                "pass that name as --name, or use another --data-dir for a new member; if you restored a backup \
                     under another host's name, restore it again with this host's name",
            ),
            Self::LogGone => (
                Class::Aborted,
                Reason::LogGone,
                "this member must not vote again: remove it with `sdm member remove`, then start it with \
                     --join on an empty data directory",
            ),
            Self::Exposed(_) => {
                (Class::Denied, Reason::SecretNeeded, "pass --tls-dir or --secret-file, or listen on 127.0.0.1")
            }
            Self::NotReachable(_) => (
                Class::Invalid,
                Reason::AdvertiseNeeded,
                "pass --advertise HOST:PORT with the address at which the other members reach this host",
            ),
            Self::Listen { .. } => (
                Class::Precondition,
                Reason::CannotListen,
                "choose another --listen address, or stop the process that uses this one",
            ),
            Self::Serve(_) | Self::Settings(_) => (Class::Internal, Reason::MemberFailed, ""),
            Self::Disk(_) => (Class::Internal, Reason::DiskFailed, ""),
            Self::Raft(_) => {
                (Class::Internal, Reason::RaftFailed, "restart the member, and report this error with the member's log")
            }
        };
        Refusal::new(class, reason, self.to_string()).hint(hint)
    }
}
