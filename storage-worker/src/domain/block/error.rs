//! What can be wrong with the LUNs of a block domain, with the reason code and the hint of each case.

use sdm_proto::human::or_dash;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use uuid::Uuid;

use sdm_host_io::programs::LvmError;

#[derive(Debug, thiserror::Error)]
pub enum LunError {
    #[error("the device `{path}` does not exist")]
    PathMissing { path: String },
    #[error("`{path}` is neither a block device nor a regular file")]
    NotALun { path: String },
    #[error("the LUN `{path}` is read-only")]
    ReadOnly { path: String },
    #[error("`{path}` cannot be used as a LUN: {why}")]
    Unsuitable { path: String, why: String },
    #[error("the device `{path}` has no WWID or serial number, so it could not be told from its clones")]
    NoWwid { path: String },
    #[error("the LUN `{path}` is too small: it has {bytes} bytes, and needs at least {needed} bytes")]
    TooSmall { path: String, bytes: u64, needed: u64, is_first: bool },
    #[error("`{path}` and `{other}` are the same LUN, with the WWID {wwid}")]
    Twice { path: String, other: String, wwid: String },
    #[error("the LUN `{path}` cannot be used: {why}")]
    InUse { path: String, why: String },
    #[error("the LUN `{path}` is not empty: it holds {content}")]
    NotEmpty { path: String, content: String, is_device: bool, is_domain: bool, bytes: u64 },
    #[error("{0}")]
    BadLayout(String),
    #[error("domain {domain} is not on `{path}`: its label was not found there")]
    DomainMissing { path: String, domain: Uuid },
    /// A LUN after the first one.
    #[error("the domain's LUN `{path}` does not exist")]
    Missing { path: String },
    #[error("`{path}` does not have the label of the domain's LUN with the WWID {wwid}")]
    Replaced { path: String, wwid: String },
    #[error("`{path}` is a clone of the domain's LUN: its WWID is {}, and not {expected}", or_dash(found))]
    Cloned { path: String, found: String, expected: String },
    #[error("the LUN `{path}` has only {bytes} bytes, but the domain uses at least {needed} bytes of it")]
    Shrunk { path: String, bytes: u64, needed: u64 },
    #[error("the domain's {part} on `{path}` is damaged")]
    Damaged { path: String, part: &'static str },
    #[error("`{path}` is not a LUN of an attached block domain: it has no label, and no header names it")]
    NoLabel { path: String },
    #[error("the domain has another LUN, which was at `{path}` and had the WWID {wwid}")]
    NotGiven { path: String, wwid: String },
    #[error(
        "the LUN `{path}` holds disks that the catalog does not know (owner records: {records}, marks: {marks}); nothing \
         was changed"
    )]
    HoldsDisks { path: String, records: u64, marks: u64 },
    #[error("the domain is still in use: {who}")]
    LiveHosts { who: String },
    /// A volume group cannot be attached or detached as it is.
    #[error("{message}")]
    Refused { reason: Reason, message: String, hint: String },
    #[error(transparent)]
    Lvm(LvmError),
}

const LOG_IN: &str = "check the path, that the host is logged in to the target, and that the worker may use the device: \
                      sdm host prepare --lun DEVICE";

impl LunError {
    pub(super) fn unsuitable(path: &str, why: impl Into<String>) -> Self {
        Self::Unsuitable { path: path.to_owned(), why: why.into() }
    }

    pub(super) fn refused(reason: Reason, message: String, hint: impl Into<String>) -> Self {
        Self::Refused { reason, message, hint: hint.into() }
    }

    pub(super) fn damaged(path: &str, part: &'static str) -> Self {
        Self::Damaged { path: path.to_owned(), part }
    }

    pub fn reason_and_hint(&self) -> (Reason, String) {
        let (reason, hint) = match self {
            Self::PathMissing { .. } => (Reason::PathMissing, LOG_IN),
            Self::Missing { .. } => (Reason::LunMissing, LOG_IN),
            Self::NotALun { .. } => (Reason::LunUnsuitable, "name a LUN by a path in /dev/mapper or /dev/disk/by-id"),
            Self::ReadOnly { .. } => (Reason::NotWritable, "make the LUN writable for that host"),
            Self::Unsuitable { .. } => (Reason::LunUnsuitable, "choose another LUN; nothing was changed"),
            Self::NoWwid { .. } => {
                (Reason::LunUnsuitable, "give a virtual disk a serial number, or choose a SCSI or NVMe LUN")
            }
            Self::TooSmall { is_first: true, .. } => {
                (Reason::LunUnsuitable, "choose a larger LUN, a smaller extent size or fewer volumes")
            }
            Self::TooSmall { .. } => (Reason::LunUnsuitable, "choose a larger LUN"),
            Self::Twice { .. } => (Reason::BadLayout, "name each LUN once, and always by the same path"),
            Self::InUse { .. } => (
                Reason::LunInUse,
                "check that it is the right device, and name a LUN with several paths by its multipath device; nothing \
                 was changed",
            ),
            Self::NotEmpty { path, is_device, is_domain, bytes, .. } => {
                let path = shell_word(path);
                let command = if *is_device {
                    // The first way does not fill a thin array, but not every device has it.
                    let zero = format!("fallocate --punch-hole --length {bytes} {path} || blkdiscard --zeroout {path}");
                    format!("wipefs --all {path} && ({zero})")
                } else {
                    format!("truncate --size 0 {path} && truncate --size {bytes} {path}")
                };
                let first = if *is_domain {
                    "look for that id with `sdm domain show` in every cluster; a deleted domain's LUN is free after `sdm gc run`"
                } else {
                    "check that no host, VM or loop device uses it; a detached domain needs `sdm domain attach` instead"
                };
                let hint =
                    format!("nothing was changed; {first}; if nobody needs any data on it, erase all of it: {command}");
                return (Reason::LunNotEmpty, hint);
            }
            Self::BadLayout(_) => (Reason::BadLayout, ""),
            Self::Refused { reason, hint, .. } => (*reason, hint.as_str()),
            Self::DomainMissing { .. } => (
                Reason::DomainMissing,
                "make that path lead to the domain's first LUN; if the LUN is permanently lost, run `sdm domain forget`",
            ),
            Self::Replaced { .. } => (Reason::LunMissing, "make that path lead to the LUN with that WWID"),
            Self::Cloned { .. } => (
                Reason::LunCloned,
                "make that path lead to the original LUN, or continue with the copy: see `sdm domain accept --help`",
            ),
            Self::Shrunk { .. } => (
                Reason::LunShrunk,
                "if the LUN was enlarged, rescan it on that host and resize its multipath device; otherwise \
                 restore its size",
            ),
            Self::Damaged { .. } => (
                Reason::DomainCorrupt,
                "find out what else writes to the LUN, and restore it from a snapshot or a copy",
            ),
            Self::NoLabel { .. } => (
                Reason::DomainMissing,
                "check the path; a detached domain needs `sdm domain attach` first; if that LUN was overwritten, \
                 omit it and pass --allow-missing",
            ),
            Self::NotGiven { .. } => {
                (Reason::LunMissing, "name every LUN of the domain; if one is lost, omit it and pass --allow-missing")
            }
            Self::HoldsDisks { .. } => (
                Reason::UnexpectedEntry,
                "recover those disks with `sdm offline recover`, then erase each LUN with `wipefs --all` and \
                 `fallocate --punch-hole`, or else `blkdiscard --zeroout`; the deletion will be retried",
            ),
            Self::LiveHosts { .. } => {
                (Reason::DomainHasLiveHosts, "the deletion will be retried, and succeeds when those hosts have left")
            }
            Self::Lvm(LvmError::Missing) => (Reason::LvmUnavailable, "install lvm2 on that host; nothing was changed"),
            Self::Lvm(LvmError::Rejected(_)) => (
                Reason::LvmUnavailable,
                "a multipath device needs a current sdm-mapper on that host: sdm host prepare --lun DEVICE; a logical \
                 volume cannot be a LUN",
            ),
            Self::Lvm(LvmError::TextRejected(_)) => (
                Reason::LvmRefused,
                "the volume group was not changed; if its metadata is too large, move disks to another domain; \
                 otherwise run `sdm domain check DOMAIN`; for a detached domain, `pvs` shows a LUN that has lost its \
                 label, and `pvck --repair` restores that",
            ),
            Self::Lvm(LvmError::Failed { .. }) => (Reason::IoFailed, "check the LUN and the kernel log on that host"),
        };
        (reason, hint.to_owned())
    }
}
