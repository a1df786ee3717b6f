//! The configuration that a seed determines before the run: cluster size, latencies, timers, workload and duration. The
//! nemesis draws the faults during the run.
//!
//! A block domain starts with few extents of 1 MiB, so extents are reused all the time and the domain is often full. A
//! LUN starts full of a marker byte, which no export may show. A power cut of the storage loses some or all of a LUN's
//! unflushed writes. In the workload `blocks`, guests write only in the file domain, from which their chains move to a
//! LUN.

use super::clients::domain_client::SPARE;
use super::clients::operator::DOMAINS;
use super::clients::operator::SECOND_BLOCK_DOMAIN;
use super::clients::operator::SHARE;
use super::storage::nfs::NfsVersion;
use anyhow::Result;
use anyhow::bail;
use clap::ValueEnum;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_proto::values::RaftTiming;
use sdm_raft_store::raft::LogCut;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Locks and refused transactions, without workers
    Locks,
    /// Locks, transactions, and disks on domains that several workers share
    Disks,
    /// Running VMs, whose guests write while their disks change
    Vms,
    /// Disks on a file domain and on one or two small block domains
    Blocks,
    /// Running VMs on a file domain and a block domain, whose thin disks grow
    BlockVms,
}

/// A bug that the simulation must find. The first four are in the simulated environment. The others are in the product
/// and need the `planted` feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Planted {
    /// A power cut loses the newest synced log batches
    LyingDisk,
    /// The storage acknowledges one rename in forty without performing it
    LostRename,
    /// The shared storage acknowledges syncs without making data durable
    StorageNotSynced,
    /// Leases use the wall clock instead of a monotonic clock
    JumpingClock,
    /// The log is not synced, but its witness file is
    LogNotSynced,
    /// Neither the log nor its witness file is synced
    NothingSynced,
    /// A vote is granted before it is written to disk
    VoteNotSynced,
    /// An entry is acknowledged after 200 ms even without a majority
    AcknowledgeEarly,
    /// A report from a closed attempt is credited to the next attempt
    ClosedReport,
    /// An attempt's directories become garbage as soon as it is assigned
    CollectRunning,
    /// The directories of a failed attempt never become garbage
    ForgetGarbage,
    /// The trash is collected before its retention period ends
    TrashEarly,
    /// In-place work of a lost worker is reassigned without fencing
    ReassignUnfenced,
    /// A host that sanlock declares dead is fenced although it has no watchdog
    FenceWithoutWatchdog,
    /// A lost host is fenced although it still renews its lease
    FenceLiveHost,
    /// In-place work releases its lease before it writes
    LeaseReleasedEarly,
    /// A disk becomes visible before its placement is published
    VisibleEarly,
    /// A copy resumes from a checkpoint that was never synced
    CheckpointNotSynced,
    /// An attempt reuses the directory names of the previous attempt
    NamesAgain,
    /// Raft snapshots omit locks and their tokens
    SnapshotForgetsTokens,
    /// Raft snapshots omit finished transactions and their request ids
    SnapshotForgetsRequests,
    /// Members serve reads without confirming that the leader still leads
    ReadWithoutIndex,
    /// A session is renewed while its expiry is being committed
    KeepaliveExpiring,
    /// The leader renews sessions without confirming that it still leads
    KeepaliveUnconfirmed,
    /// A new leader does not restart every lease
    LeaseNotRenewed,
    /// The leader expires leases without a margin for clock drift
    LeaseWithoutMargin,
    /// A removed member is accepted and never told of its removal
    RemovedStays,
    /// A removed member is accepted and still counts as a voter
    RemovedVotes,
    /// A ready mirror is believed to be complete, as in oVirt
    TrustReadyMirror,
    /// Mirrors and active commits start under a running guest, whatever the QEMU
    UnguardedScan,
    /// Extents are freed before a lost host has let go of them
    EarlyReuse,
    /// Free extents get a new owner while a lost host may still discard them
    LateDiscard,
    /// Discarded blocks are believed to read as zeros
    DiscardAsZeros,
    /// A range that a copy skips keeps the old bytes of its extent
    NotZeroed,
    /// The seal of a thin volume ignores extensions that were not reported
    ForgetExtensions,
    /// The target of a migration maps a thin volume without an error segment
    NoErrorSegment,
    /// A new layer omits the clusters that became zeros
    ZerosDropped,
    /// A sync finds its anchor by name instead of by id
    BaseByName,
    /// The status counts every voter that answers a ping
    CountPings,
}

impl Planted {
    pub fn as_str(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// The product's failpoints that plant this bug. Empty for a bug in the simulated environment.
    fn failpoints(self) -> &'static [&'static str] {
        match self {
            Planted::LyingDisk | Planted::LostRename | Planted::StorageNotSynced | Planted::JumpingClock => &[],
            Planted::LogNotSynced => &["log.fdatasync=skip"],
            Planted::NothingSynced => &["log.fdatasync=skip", "witness.fdatasync=skip"],
            Planted::VoteNotSynced => &["plant.vote-in-memory=skip"],
            Planted::AcknowledgeEarly => &["plant.acknowledge-early=skip"],
            Planted::ClosedReport => &["plant.closed-report=skip"],
            Planted::CollectRunning => &["plant.collect-running=skip"],
            Planted::ForgetGarbage => &["plant.forget-garbage=skip"],
            Planted::TrashEarly => &["plant.trash-early=skip"],
            Planted::ReassignUnfenced => &["plant.reassign-unfenced=skip"],
            Planted::FenceWithoutWatchdog => &["plant.fence-without-watchdog=skip"],
            Planted::FenceLiveHost => &["plant.fence-live-host=skip"],
            Planted::LeaseReleasedEarly => &["plant.lease-released-early=skip"],
            Planted::VisibleEarly => &["plant.visible-early=skip"],
            Planted::CheckpointNotSynced => &["plant.checkpoint-sync=skip"],
            Planted::NamesAgain => &["plant.names-again=skip"],
            Planted::SnapshotForgetsTokens => &["plant.snapshot-tokens=skip"],
            Planted::SnapshotForgetsRequests => &["plant.snapshot-requests=skip"],
            Planted::ReadWithoutIndex => &["plant.read-index=skip"],
            Planted::KeepaliveExpiring => &["plant.keepalive-expiring=skip"],
            Planted::KeepaliveUnconfirmed => &["plant.keepalive-unconfirmed=skip"],
            Planted::LeaseNotRenewed => &["plant.lease-not-renewed=skip"],
            Planted::LeaseWithoutMargin => &["plant.lease-without-margin=skip"],
            Planted::RemovedStays => &["plant.removed-stays=skip"],
            Planted::RemovedVotes => &["plant.removed-stays=skip", "plant.removed-votes=skip"],
            Planted::TrustReadyMirror => &["live.trust-ready-mirror=skip"],
            Planted::UnguardedScan => &["live.unguarded-scan=skip"],
            Planted::EarlyReuse => &["plant.early-reuse=skip"],
            Planted::LateDiscard => &["plant.late-discard=skip"],
            Planted::DiscardAsZeros => &["plant.discard-as-zeros=skip"],
            Planted::NotZeroed => &["plant.not-zeroed=skip"],
            Planted::ForgetExtensions => &["plant.forget-extensions=skip"],
            Planted::NoErrorSegment => &["plant.no-error-segment=skip"],
            Planted::ZerosDropped => &["plant.zeros-dropped=skip"],
            Planted::BaseByName => &["plant.base-by-name=skip"],
            Planted::CountPings => &["plant.count-pings=skip"],
        }
    }

    /// Arms the bug's failpoints in this process. Fails in a build without failpoints.
    pub fn plant(self) -> Result<()> {
        for plan in self.failpoints() {
            if !arm(plan) {
                bail!(
                    "this build has no failpoints; use cargo run --release -p chaos-tests --features planted \
                         -- ..."
                );
            }
        }
        Ok(())
    }
}

#[cfg(any(debug_assertions, feature = "planted"))]
fn arm(plan: &str) -> bool {
    sdm_proto::failpoint::arm(plan)
}

#[cfg(not(any(debug_assertions, feature = "planted")))]
fn arm(_plan: &str) -> bool {
    false
}

impl Workload {
    pub fn as_str(self) -> &'static str {
        match self {
            Workload::Locks => "locks",
            Workload::Disks => "disks",
            Workload::Vms => "vms",
            Workload::Blocks => "blocks",
            Workload::BlockVms => "block-vms",
        }
    }

    pub fn has_vms(self) -> bool {
        matches!(self, Workload::Vms | Workload::BlockVms)
    }

    /// Whether clients change stopped disks.
    pub fn has_disk_clients(self) -> bool {
        matches!(self, Workload::Disks | Workload::Blocks)
    }
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub workload: Workload,
    pub planted: Option<Planted>,
    /// The initial number of members.
    pub members: usize,
    /// Extra machines on which members can be added later.
    pub spares: usize,
    pub workers: usize,
    pub client_hosts: usize,
    /// How many feature levels older the initial members are. A restarted member is current. The clients of VMs and LUNs
    /// need the features of the previous level.
    pub levels_behind: u32,
    pub timing: RaftTiming,
    /// When members compact their logs.
    pub log_cut: LogCut,
    /// The minimum and maximum message latency.
    pub latency: (Duration, Duration),
    /// The clock drift of each host, in parts per million.
    pub clocks_fast_ppm: BTreeMap<String, i64>,
    pub sync_time: Duration,
    /// The longest storage call. Most are much shorter.
    pub call_time: Duration,
    /// Whether the first two workers reach one domain each, so that copies between domains go through both.
    pub apart: bool,
    /// The NFS version of the shared storage, if it has NFS semantics.
    pub nfs: Option<NfsVersion>,
    /// Whether the domains are created with SANLock.
    pub sanlock: bool,
    /// Whether SANLock is enabled and disabled while the clients work.
    pub switches_sanlock: bool,
    /// sanlock's I/O timeout, in the daemons' shortened seconds.
    pub io_timeout_s: u32,
    pub without_watchdog: BTreeSet<String>,
    /// Whether clients prefer in-place work, and the nemesis strikes in the middle of it.
    pub stalls: bool,
    /// Whether one more domain is detached and attached while the clients work.
    pub reattaches: bool,
    /// Whether the block domains are fenced by SCSI reservations.
    pub fences: bool,
    /// How many of the domains are block domains.
    pub block_domains: usize,
    /// The extents with which each block domain starts.
    pub extents: u32,
    /// Whether the run ends by losing all members and restoring a backup.
    pub restores: bool,
    /// How long clients work under faults.
    pub work_time: Duration,
    /// Mean pause between two faults.
    pub fault_pause: Duration,
}

impl Plan {
    pub fn draw(seed: u64, workload: Workload) -> Self {
        let mut random = StdRng::seed_from_u64(seed ^ 0x9e37_79b9_7f4a_7c15);
        let members = *pick(&mut random, &[3, 3, 3, 3, 3, 3, 4, 4, 5, 7]);
        // More machines would make a run too slow.
        let spares = if members > 5 { 0 } else { *pick(&mut random, &[0, 1, 1]) };
        let workers = match workload {
            Workload::Locks => 0,
            Workload::Disks | Workload::Vms | Workload::Blocks | Workload::BlockVms => random.random_range(2..=3),
        };
        let timing = *pick(
            &mut random,
            &[RaftTiming { heartbeat_ms: 100, election_ms: 500 }, RaftTiming { heartbeat_ms: 200, election_ms: 1_000 }],
        );
        let shortest = random.random_range(1..=3);
        let log_cut = *pick(
            &mut random,
            &[
                LogCut { growth_bytes: 8 << 10, entries_kept: 0, purge_entries: 1 },
                LogCut { growth_bytes: 32 << 10, entries_kept: 20, purge_entries: 10 },
                LogCut { growth_bytes: 64 << 10, entries_kept: 0, purge_entries: 50 },
                LogCut { growth_bytes: 128 << 10, entries_kept: 200, purge_entries: 100 },
                LogCut::default(),
            ],
        );
        let ms = Duration::from_millis;
        let client_hosts = random.random_range(1..=3);
        let hosts = member_names(members + spares).chain(worker_names(workers)).chain(client_names(client_hosts));
        let clocks_fast_ppm = hosts.map(|host| (host, random.random_range(CLOCK_FAST_PPM))).collect();
        let has_disks = workload.has_disk_clients();
        let mut plan = Self {
            seed,
            workload,
            planted: None,
            members,
            spares,
            workers,
            // Two seeds in three start with a rolling upgrade. One begins at the previous level, and one at the level before it.
            levels_behind: random.random_range(0..=2_u32),
            client_hosts,
            timing,
            log_cut,
            latency: (ms(shortest), ms(shortest + random.random_range(1..=25))),
            clocks_fast_ppm,
            sync_time: ms(random.random_range(0..=12)),
            call_time: ms(*pick(&mut random, &[0, 2, 8, 40])),
            nfs: (has_disks && random.random_range(0..3) == 0).then_some(NfsVersion::V4_2),
            restores: random.random_range(0..3) == 0,
            work_time: ms(random.random_range(20_000..=36_000)),
            fault_pause: ms(random.random_range(1_200..=4_000)),
            apart: has_disks && random.random_range(0..3) == 0,
            sanlock: has_disks && random.random_ratio(5, 6),
            switches_sanlock: has_disks && random.random_ratio(1, 2),
            io_timeout_s: *pick(&mut random, &[4, 8]),
            without_watchdog: worker_names(workers).filter(|_| random.random_ratio(1, 3)).collect(),
            stalls: has_disks && random.random_ratio(1, 2),
            reattaches: has_disks && random.random_ratio(1, 2),
            fences: false,
            block_domains: 0,
            extents: 0,
        };
        plan.nfs = plan.nfs.map(|version| *pick(&mut random, &[version, NfsVersion::V3]));
        plan.sanlock &= plan.levels_behind == 0;
        plan.stalls |= plan.uses_sanlock();
        // Every worker must reach the extra domain, and a backup must not catch it while it is detached.
        plan.reattaches &= !plan.apart && !plan.restores;
        match workload {
            Workload::Locks | Workload::Disks => plan,
            Workload::Vms => plan.for_vms(&mut random),
            Workload::BlockVms => {
                Self { nfs: None, block_domains: 1, extents: BLOCK_VMS_EXTENTS, ..plan.for_vms(&mut random) }
            }
            Workload::Blocks => plan.for_blocks(&mut random),
        }
    }

    /// Spends the run on block domains. The other workloads cover large clusters and NFS.
    fn for_blocks(self, random: &mut StdRng) -> Self {
        let (client_hosts, apart) = (self.client_hosts.min(2), self.apart && self.workers > 2);
        Self {
            members: 3,
            spares: 0,
            client_hosts,
            apart,
            levels_behind: self.levels_behind % 2,
            nfs: None,
            sanlock: random.random(),
            switches_sanlock: random.random_ratio(1, 4),
            stalls: random.random_ratio(2, 3),
            // Workers that reach one domain each would not reach a third.
            block_domains: if apart { 1 } else { random.random_range(1..=2) },
            extents: *pick(random, &[16, 28, 44]) * client_hosts as u32,
            fences: random.random(),
            work_time: self.work_time * 3 / 2,
            fault_pause: self.fault_pause * 2,
            ..self
        }
    }

    /// Spends the run on VMs. The other workloads cover large clusters.
    fn for_vms(self, random: &mut StdRng) -> Self {
        Self {
            members: 3,
            spares: 0,
            client_hosts: 1,
            levels_behind: self.levels_behind % 2,
            nfs: *pick(random, &[None, None, Some(NfsVersion::V3), Some(NfsVersion::V4_2)]),
            sanlock: random.random(),
            work_time: self.work_time * 2,
            fault_pause: self.fault_pause * 2,
            ..self
        }
    }

    /// The name of each domain, and the directory that has its files or LUNs. The block domains come last.
    pub fn domains(&self) -> Vec<(&'static str, &'static str)> {
        DOMAINS.into_iter().chain((self.block_domains > 1).then_some(SECOND_BLOCK_DOMAIN)).collect()
    }

    pub fn is_block(&self, domain: &str) -> bool {
        (domain == SPARE && self.has_luns())
            || self.domains().iter().rev().take(self.block_domains).any(|(name, _)| *name == domain)
    }

    /// Whether each block domain has its extents on two further LUNs, which are drained in turn.
    pub fn drains(&self) -> bool {
        self.has_luns() && self.planted.is_none() && self.seed % 3 == 1
    }

    /// Whether the LUNs of a spare domain are replaced and accepted.
    pub fn changes_luns(&self) -> bool {
        let is_spare_unused = !self.reattaches && !self.apart;
        self.workload == Workload::Blocks && is_spare_unused && self.planted.is_none()
    }

    /// When all hosts are copied, in a run that returns to that copy before its restore. An older level has no stamps.
    pub fn copies_hosts_after(&self) -> Option<Duration> {
        let is_eligible = self.restores && self.workload.has_disk_clients() && self.levels_behind == 0;
        let tenths = u32::try_from(self.seed % 10).unwrap_or_default();
        (is_eligible && !self.seed.is_multiple_of(3)).then(|| self.work_time * tenths / 10)
    }

    /// Whether the run ends with a drill. Workers would add nothing to it, and would make it slow.
    pub fn has_drill(&self) -> bool {
        self.workload == Workload::Locks
    }

    pub fn has_luns(&self) -> bool {
        self.block_domains > 0
    }

    /// The domain whose deleted disks can be restored for a while.
    pub fn trash_domain(&self) -> &'static str {
        DOMAINS[usize::from(self.has_luns())].0
    }

    /// Whether the snapshots of stopped disks are deleted by commits, although the disks are small.
    pub fn commits_snapshots(&self) -> bool {
        let is_eligible = self.levels_behind == 0 && self.planted.is_none() && !self.workload.has_vms();
        is_eligible && self.seed.is_multiple_of(3)
    }

    pub fn uses_sanlock(&self) -> bool {
        self.sanlock || self.switches_sanlock
    }

    pub fn has_watchdog(&self, worker: &str) -> bool {
        !self.without_watchdog.contains(worker)
    }

    /// The directories under which a worker may access storage.
    pub fn reach(&self, worker: &str) -> Vec<PathBuf> {
        let own = self.worker_names().iter().position(|name| name == worker).and_then(|number| DOMAINS.get(number));
        vec![PathBuf::from(own.filter(|_| self.apart).map_or(SHARE, |(_, path)| path))]
    }

    pub fn member_names(&self) -> Vec<String> {
        member_names(self.members + self.spares).collect()
    }

    pub fn worker_names(&self) -> Vec<String> {
        worker_names(self.workers).collect()
    }

    pub fn client_names(&self) -> Vec<String> {
        client_names(self.client_hosts).collect()
    }

    pub fn clock_fast_ppm(&self, host: &str) -> i64 {
        self.clocks_fast_ppm.get(host).copied().unwrap_or_default()
    }

    /// Few enough that jobs are queued.
    pub fn max_jobs(&self) -> u32 {
        if self.seed.is_multiple_of(2) { 1 } else { 2 }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.member_names().iter().map(|name| format!("{name}:{MEMBER_PORT}")).collect()
    }

    /// A one-line description for the history.
    pub fn describe(&self) -> String {
        let blocks = format!(", {} block domains of {} extents", self.block_domains, self.extents);
        let options = [
            (self.has_luns(), blocks.as_str()),
            (self.nfs == Some(NfsVersion::V3), " over NFS 3"),
            (self.nfs == Some(NfsVersion::V4_2), " over NFS 4.2"),
            (self.apart, ", a domain for each worker"),
            (self.sanlock, ", SANLock from creation"),
            (self.switches_sanlock, ", SANLock switched on and off"),
            (self.stalls, ", in-place work stalls"),
            (self.fences, ", fencing by reservations"),
            (self.reattaches, ", a domain is detached and attached"),
            (self.changes_luns(), ", LUNs are replaced and accepted"),
            (self.copies_hosts_after().is_some(), ", all hosts are rolled back"),
            (self.restores, ", a backup is restored"),
        ];
        format!(
            "{} members, {} levels behind, {} spare, {} workers, {} client hosts, election {} ms, \
                 latency {}..{} ms, sync {} ms, storage {} ms{}, {} s of work, a fault every {} ms, log \
                 compacted from {} KiB, {} entries kept",
            self.members,
            self.levels_behind,
            self.spares,
            self.workers,
            self.client_hosts,
            self.timing.election_ms,
            self.latency.0.as_millis(),
            self.latency.1.as_millis(),
            self.sync_time.as_millis(),
            self.call_time.as_millis(),
            options.iter().filter(|(is_on, _)| *is_on).map(|(_, text)| *text).collect::<String>(),
            self.work_time.as_secs(),
            self.fault_pause.as_millis(),
            self.log_cut.growth_bytes >> 10,
            self.log_cut.entries_kept
        )
    }
}

fn member_names(count: usize) -> impl Iterator<Item = String> {
    (1..=count).map(|n| format!("m{n}"))
}

fn worker_names(count: usize) -> impl Iterator<Item = String> {
    (1..=count).map(|n| format!("w{n}"))
}

fn client_names(count: usize) -> impl Iterator<Item = String> {
    (1..=count).map(|n| format!("c{n}"))
}

/// The drift of a slewing clock: chrony's default `maxslewrate`, plus a little natural drift.
const CLOCK_FAST_PPM: RangeInclusive<i64> = -84_000..=84_000;

/// Enough for full chains of all disks, and for their copies.
const BLOCK_VMS_EXTENTS: u32 = 256;

pub const MEMBER_PORT: u16 = 7400;

pub const WORKER_PORT: u16 = 7500;

/// A random element of a non-empty slice.
pub fn pick<'a, T>(random: &mut StdRng, of: &'a [T]) -> &'a T {
    &of[random.random_range(0..of.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_determined_by_its_seed() {
        let describe = |seed| Plan::draw(seed, Workload::Disks).describe();
        assert_eq!(describe(7), describe(7));
        assert!((0..10).any(|seed| describe(seed) != describe(7)));
    }
}
