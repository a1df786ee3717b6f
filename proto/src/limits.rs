//! Sizes and timeouts that several crates must agree on. Limits that affect `apply` are in the replicated state,
//! except for the last three here, which change only with a feature level.

use std::time::Duration;

/// Largest gRPC message. Fits a 1 MiB replication batch or file chunk, and bounds the memory that a peer can claim.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Largest response of a member to a client. A page has at least one item, and an item can list all attachments of a
/// cluster; the status lists each host in each lockspace.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Largest encoded command, in bytes. A whole assignment or report fits many times over.
pub const COMMAND_BYTES_MAX: usize = 256 << 10;

/// Bytes of entries in one replication request: large enough to fill the link, small enough to stay
/// far below `MESSAGE_BYTES_MAX`.
pub const REPLICATION_BYTES_MAX: u64 = 1 << 20;

/// Size of the file chunks that sdm sends. HTTP/2 throughput is best between 256 KiB and 1 MiB.
pub const CHUNK_BYTES: usize = 512 << 10;

/// HTTP/2 frame size to allow: with the default of 16 KiB a stream costs half as much CPU again.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;

/// Page size when the request gives none.
pub const PAGE_SIZE_DEFAULT: usize = 100;

/// Largest page size.
pub const PAGE_SIZE_MAX: usize = 1000;

/// A page takes no further item once it has this many bytes. Clients of 0.3 and earlier take at most 8 MiB.
pub const PAGE_BYTES: usize = 1 << 20;

/// Largest `limit` of a query of the history. A member reads that many records within the first call.
pub const HISTORY_LIMIT_MAX: u32 = 100_000;

/// Assignments that one worker is sent at once; the rest wait in the state.
pub const ASSIGNMENTS_MAX: usize = 256;

/// A worker's default number of job slots. That many copies saturate most storage, and take up to 1 GiB of memory.
pub const JOB_SLOTS_DEFAULT: u32 = 8;

/// The most job slots of a worker. With the extra slots, half of `ASSIGNMENTS_MAX` remains for steps.
pub const JOB_SLOTS_MAX: u32 = 64;

/// Largest set of assignments. Fits `ASSIGNMENTS_MAX` orders that name the longest chain twice. Orders with long extent
/// maps are spread over several sets.
pub const ASSIGNMENTS_BYTES_MAX: usize = 32 << 20;

/// The state of a copy in a checkpoint, which is stored in the log. It is usually under 2 KiB, but a new qcow2 image adds
/// 6 KiB per TiB of data.
pub const RESUME_POINT_BYTES_MAX: usize = 32 << 10;

/// Connect timeout: a peer that does not complete TCP's handshake in this time is treated as down.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// HTTP/2 ping interval, also on idle channels. Without pings, a partition would block a channel forever.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a ping may stay unanswered.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Deadline of a unary call that sets none of its own. A client's first copy of a request waits longer.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member waits for a leader before it answers NO_QUORUM. Covers an election by Raft's fallback timer (up to
/// 4 s) and a second round (2 s).
pub const LEADER_WAIT: Duration = Duration::from_secs(8);

/// The disks of one VM for which QEMU holds a sanlock lease. libvirt cannot resume a guest that has more than seven
/// leases, and a change of a leaf needs one for the new leaf.
pub const VM_LEASES_MAX: usize = 6;

/// Length of a worker's or client's lease.
pub const SESSION_TTL: Duration = Duration::from_secs(10);

/// How long the leader keeps a lease that it promised for `promised_ms`. The holder measures on its own clock, and
/// chrony slews clocks by up to 1/12, so a fast leader and a slow holder can differ by a factor of 13/11.
#[must_use]
pub const fn lease_kept_ms(promised_ms: u64) -> u64 {
    promised_ms.saturating_add(promised_ms / 5)
}

/// How long a snapshot waits for the guest to freeze its file systems, unless the request says otherwise.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(45);

/// With a shorter wait, the thaw could reach the guest before the freeze.
pub const FREEZE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The freeze is part of a step, and must end within the default `step_timeout`.
pub const FREEZE_TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// With the longest chains, a request for this many disks of one VM still fits into one log entry.
pub const RUN_DISKS_MAX: usize = 64;

/// The disks of a replica: the largest VM's, and as many that it no longer has.
pub const REPLICA_DISKS_MAX: usize = 128;

/// The longest I/O timeout of SANLock. A host is dead after nine minutes at this timeout, which is still less than the time
/// that work waits for a lease.
pub const IO_TIMEOUT_MAX_S: u32 = 60;

/// A raw file is padded to a multiple of this. A layer on top of it, or a copy of it, is as large as the padded file.
pub const RAW_BLOCK_BYTES: u64 = 4096;
