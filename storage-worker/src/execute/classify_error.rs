//! Maps errors to outcomes. A permanent error becomes a refusal with a reason code and a hint; a transient one becomes
//! a failure.

use sdm_proto::refusal::ROLLBACK_HINT;
use sdm_proto::text::shell_word;
use std::error::Error;

use crate::domain::DomainError;
use crate::flatten::FlattenError;
use sdm_host_io::copy::CopyError;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::driver::chain;
use sdm_host_io::order::Failure;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::Refusal;
use sdm_host_io::volume::VOLUME_BYTES_MAX;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::reason::Reason;

const UNEXPECTED_ENTRY_HINT: &str =
    "sdm does not touch the entry, which may hold a guest's data; find out what created it, and move it elsewhere";

/// Why an order did not complete.
#[derive(Debug)]
pub(crate) enum OrderError {
    Refused(Refusal),
    Failed(Failure),
    Stopped,
}

impl From<OrderError> for Outcome {
    fn from(unfinished: OrderError) -> Self {
        match unfinished {
            OrderError::Refused(refusal) => Self::Refused(refusal),
            OrderError::Failed(failure) => Self::Failed(failure),
            OrderError::Stopped => Self::Stopped,
        }
    }
}

pub(crate) fn refused(code: Reason, message: impl Into<String>, hint: impl Into<String>) -> OrderError {
    OrderError::Refused(Refusal {
        code,
        message: message.into(),
        hint: hint.into(),
        missing_bytes: None,
        owners: Vec::new(),
    })
}

/// The cluster drops the checkpoint and retries.
pub(crate) fn not_resumed(why: &str) -> OrderError {
    refused(
        Reason::ResumeFailed,
        format!("cannot resume the copy: {why}"),
        "the next attempt starts from the beginning",
    )
}

pub(super) fn failed(error: &dyn Error, hint: &str) -> OrderError {
    OrderError::Failed(Failure { message: chain(error), hint: hint.to_owned() })
}

impl From<StorageError> for OrderError {
    fn from(error: StorageError) -> Self {
        let error = match DomainError::unwrapped(error) {
            DomainError::Storage(error) => error,
            wrapped => return wrapped.into(),
        };
        match storage_refusal(&error) {
            Some((code, hint)) => refused(code, chain(&error), hint),
            None => failed(&error, storage_hint(error.kind)),
        }
    }
}

/// Storage errors that a retry would meet again.
fn storage_refusal(error: &StorageError) -> Option<(Reason, &str)> {
    if let Some(hint) = error.access_hint() {
        return Some((Reason::StorageAccessDenied, hint));
    }
    Some(match error.kind {
        StorageErrorKind::NoSpace => (Reason::NoSpace, "free some space on the file system, or choose another domain"),
        StorageErrorKind::ArrayFull => (
            Reason::NoSpace,
            "add space to the array's pool, or delete disks and run `sdm gc run`; to return all free space to the array: \
             sdm domain discard DOMAIN",
        ),
        StorageErrorKind::Quota => (Reason::NoSpace, "raise the quota, or choose another domain"),
        StorageErrorKind::TooLarge => (Reason::SizeInvalid, "choose a smaller size or another file system"),
        StorageErrorKind::ReadOnly => (Reason::NotWritable, "mount the file system read-write on the worker's host"),
        StorageErrorKind::UnexpectedEntry(_) => (Reason::UnexpectedEntry, UNEXPECTED_ENTRY_HINT),
        StorageErrorKind::InUse => {
            (Reason::VolumeInUse, "stop the virtual machine or program that has the image open, then try again")
        }
        _ => return None,
    })
}

fn storage_hint(kind: StorageErrorKind) -> &'static str {
    match kind {
        StorageErrorKind::Stale => "the NFS file handle is stale; the next attempt reopens the file",
        StorageErrorKind::Io => "check the storage and the kernel log on the worker's host",
        StorageErrorKind::AccessDenied => "give the storage worker's user read and write access to the domain",
        _ => "",
    }
}

pub(crate) const FILE_GONE: &str = "run `sdm domain check` to see what is on the storage; restore the file, then retry";

impl From<DomainError> for OrderError {
    fn from(error: DomainError) -> Self {
        let (code, hint) = match error {
            DomainError::Storage(error) => return error.into(),
            DomainError::Lun(ref lun) => {
                let (code, hint) = lun.reason_and_hint();
                return if code == Reason::IoFailed {
                    failed(&error, &hint)
                } else {
                    refused(code, chain(&error), hint)
                };
            }
            DomainError::Volume(ref volume) => {
                let Some((code, hint)) = volume.reason_and_hint() else { return Self::Stopped };
                let (message, owners) = (chain(&error), volume.owners().to_vec());
                return Self::Refused(Refusal { code, message, hint: hint.to_owned(), missing_bytes: None, owners });
            }
            DomainError::StillOpen { .. } => return failed(&error, "the file disappears when that host closes it"),
            DomainError::DetachUnfinished(ref source) => {
                return failed(&error, storage_refusal(source).map_or(storage_hint(source.kind), |(_, hint)| hint));
            }
            DomainError::TemporaryName(_) | DomainError::Path(_) => (Reason::InvalidOrder, ""),
            DomainError::PathMissing(_) => {
                (Reason::PathMissing, "create or mount the path on every host that needs the domain")
            }
            DomainError::NotADirectory(_) => (Reason::NotADirectory, "specify a directory on a mounted file system"),
            DomainError::NotWritable { ref source, .. } => {
                let hint = storage_refusal(source).map_or(storage_hint(source.kind), |(_, hint)| hint);
                return refused(Reason::NotWritable, chain(&error), hint);
            }
            DomainError::UnknownAccount { .. } => {
                (Reason::BadOwnership, "check the name, or specify numbers, such as --owner 36:36")
            }
            DomainError::PathUnprintable(_) => (Reason::InvalidOrder, "choose a path of printable characters"),
            DomainError::NotAMountPoint(_) => {
                (Reason::NotAMountPoint, "mount the storage there, or pass `--local` to use a plain directory")
            }
            DomainError::NoSingleDomain { .. } => {
                (Reason::BadPath, "pass the domain's own directory, PATH/ID, as printed by `sdm domain detach`")
            }
            DomainError::HoldsDetached { ref path, ref domain, is_own_pool, is_local } => {
                let directory = shell_word(&path.join(domain).to_string_lossy());
                let local = if is_local { " --local" } else { "" };
                let hint = format!("choose another path, or attach that domain: sdm domain attach {directory}{local}");
                let code = if is_own_pool { Reason::DomainPathInUse } else { Reason::OtherPoolsDomain };
                return refused(code, chain(&error), hint);
            }
            DomainError::PathInUse { .. } => (Reason::DomainPathInUse, "give each domain a path of its own"),
            DomainError::OtherPool { .. } => {
                (Reason::OtherPoolsDomain, "a path can belong to only one pool; choose another path")
            }
            DomainError::Foreign { .. } => {
                (Reason::ForeignDomain, "choose another path, or adopt that domain with `sdm domain attach`")
            }
            DomainError::OtherCluster { .. } => (
                Reason::OtherClustersDomain,
                "nothing was changed; after a restore from a backup, run `sdm backup reconcile` to take the \
                     domain over",
            ),
            DomainError::BeingAdopted { .. } => (
                Reason::OtherClustersDomain,
                "make sure that no other cluster was restored from the same backup, then remove that file \
                     manually and retry",
            ),
            DomainError::DomainMissing { .. } => (
                Reason::DomainMissing,
                "mount the domain's storage on that worker's host; if the storage is permanently lost, run \
                     `sdm domain forget`",
            ),
            DomainError::Corrupt { .. } => (Reason::DomainCorrupt, "restore the file from a good copy"),
            DomainError::UnexpectedEntry { .. } => (Reason::UnexpectedEntry, UNEXPECTED_ENTRY_HINT),
            DomainError::UnknownVolumes { .. } => (
                Reason::UnexpectedEntry,
                "another program, such as oVirt, may have extended the chain; save its data with `qemu-img convert` if it \
                 is needed, then remove those volumes and their .meta files by hand",
            ),
            DomainError::EvidenceMismatch { .. } => {
                (Reason::EvidenceMismatch, "another program or cluster wrote to the domain; nothing was changed")
            }
            DomainError::OldCopy { .. } => (Reason::OldCopy, ROLLBACK_HINT),
            DomainError::Released { .. } => (
                Reason::DomainReleased,
                "if `sdm domain list` shows it, finish its detach with `sdm domain detach`; otherwise attach it again: `sdm domain attach`",
            ),
            DomainError::Taken { is_marked: true, .. } => (
                Reason::DomainTaken,
                "detach the domain from that pool first; if its cluster is lost, `sdm domain accept` takes a block domain over; nothing was changed",
            ),
            DomainError::Taken { ref pool, .. } => {
                let hint = format!(
                    "detach the domain from its data center in oVirt; if the engine is lost, stop all hosts and VMs that \
                     use the domain, then attach it with --from-pool {pool}"
                );
                return refused(Reason::DomainTaken, chain(&error), hint);
            }
            DomainError::NotSupported { .. } => (
                Reason::DomainNotSupported,
                "sdm attaches data domains of version 4 or 5 without a hosted engine; move the disks to such a domain in \
                 oVirt, or copy their files with `sdm disk import`",
            ),
            DomainError::LiveHosts { .. } => (
                Reason::DomainHasLiveHosts,
                "if sdm has just detached the domain, its hosts are still leaving, so retry in a few seconds; otherwise \
                 detach it in oVirt, or shut down the hosts that still use it; nothing was changed",
            ),
            DomainError::CatalogChanged { .. } => (
                Reason::CatalogChanged,
                "nothing was changed; repeat the attach with a new request id to read the catalog again",
            ),
            DomainError::UnknownNames { .. } => (
                Reason::UnexpectedEntry,
                "identify their owner from the .sdm marks and .meta files, and move them away manually; the \
                     deletion will be retried",
            ),
            DomainError::StorageReplaced(_) => {
                (Reason::PlacementMissing, "mount the domain's storage, and repeat the command")
            }
            DomainError::PlacementMissing(_) => (
                Reason::PlacementMissing,
                "the placement was deleted outside sdm, or another file system is mounted there",
            ),
        };
        refused(code, chain(&error), hint)
    }
}

impl From<CopyError> for OrderError {
    fn from(error: CopyError) -> Self {
        let message = chain(&error);
        match error {
            CopyError::Cancelled => Self::Stopped,
            CopyError::NoSpace { source, .. } | CopyError::Source(source) | CopyError::Target(source)
                if DomainError::wrapped_in(&source).is_some() =>
            {
                source.into()
            }
            CopyError::NoSpace { missing_bytes, .. } => no_space(message, super::free_space::HINT, missing_bytes),
            CopyError::Source(ref source) | CopyError::Target(ref source) => match storage_refusal(source) {
                Some((code, hint)) => refused(code, message, hint),
                None => failed(&error, storage_hint(source.kind)),
            },
            CopyError::HashMismatch { .. } => refused(
                Reason::HashMismatch,
                message,
                "the data changed after it was hashed; check the storage and its network",
            ),
            CopyError::Stream(_) => {
                refused(Reason::StreamInvalid, message, "the sender and the receiver must use the same stream format")
            }
            CopyError::Empty => refused(Reason::ImageEmpty, message, "specify a file that contains an image"),
            CopyError::TooLarge { .. } => refused(Reason::SizeInvalid, message, ""),
            CopyError::OtherSize { .. } => refused(
                Reason::SizeMismatch,
                message,
                "the file changed during the import; stop writing to it and start the import again",
            ),
            CopyError::HeadRefused => refused(Reason::StreamInvalid, message, ""),
            CopyError::OtherCheckpoint => not_resumed(&message),
            CopyError::SourceCut { .. } => failed(&error, "check which other programs write to the domain"),
            CopyError::SenderGone { .. } => failed(&error, "start the command again with the same request id"),
            CopyError::ReceiverGone | CopyError::ServerRefused | CopyError::ThreadLost => failed(&error, ""),
        }
    }
}

/// The hint for a source volume that does not match its recorded checksum.
pub(super) const VOLUME_CHANGED: &str = "the file was changed outside sdm, or the storage is damaged";

impl From<FlattenError> for OrderError {
    fn from(error: FlattenError) -> Self {
        let message = chain(&error);
        match error {
            FlattenError::Copy(error) => error.into(),
            FlattenError::Layer { source, .. } => match source.code() {
                Some(code) => refused(code, message, source.hint()),
                None => failed(&source, source.hint()),
            },
            FlattenError::NoRoom { needed, free } => no_space(
                message,
                "free some space there (`sdm gc run`); nothing was written",
                needed.saturating_sub(free),
            ),
            FlattenError::Changed { .. } => refused(Reason::HashMismatch, message, VOLUME_CHANGED),
            FlattenError::Diverged { .. } => refused(Reason::ReplicaDiverged, message, ""),
            FlattenError::Order(_) => refused(Reason::InvalidOrder, message, ""),
        }
    }
}

impl From<Qcow2Error> for OrderError {
    fn from(error: Qcow2Error) -> Self {
        match (error.code(), error) {
            (_, Qcow2Error::Cancelled) => Self::Stopped,
            (_, Qcow2Error::Storage(error)) => error.into(),
            (Some(code), error) => refused(code, chain(&error), error.hint()),
            (None, error) => failed(&error, error.hint()),
        }
    }
}

/// Validates a volume's size.
pub(crate) fn require_size(bytes: u64) -> Result<(), OrderError> {
    match bytes {
        0 => {
            Err(refused(Reason::SizeInvalid, "a volume cannot have a size of 0 bytes", "specify a size greater than 0"))
        }
        1..=VOLUME_BYTES_MAX => Ok(()),
        _ => {
            let message = format!("a volume of {bytes} bytes is larger than the limit of {VOLUME_BYTES_MAX} bytes");
            Err(refused(Reason::SizeInvalid, message, ""))
        }
    }
}

pub(super) fn invalid(message: impl Into<String>) -> OrderError {
    refused(Reason::InvalidOrder, message, "")
}

pub(super) fn no_space(message: String, hint: &str, missing_bytes: u64) -> OrderError {
    let hint = hint.to_owned();
    let missing_bytes = Some(missing_bytes);
    OrderError::Refused(Refusal { code: Reason::NoSpace, message, hint, missing_bytes, owners: Vec::new() })
}
