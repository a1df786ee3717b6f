//! Stops a job before it takes the space that must stay free, because a full domain pauses the guests on it. The cluster's
//! reservation is not enough: an import may have none, and the catalog can miss what a guest wrote.

use super::classify_error::OrderError;
use super::classify_error::no_space;
use super::classify_error::refused;
use crate::domain::Domain;
use crate::flatten::Chain;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::VolumeSpec;
use sdm_proto::reason::Reason;
use std::ops::RangeInclusive;
use tokio::sync::watch;

/// The progress between two checks, which is half of the usable space. On NFS, each check is a round trip.
const CHECK_BYTES: RangeInclusive<u64> = (1 << 20)..=(256 << 20);

pub(super) const HINT: &str =
    "free some space on the target (`sdm gc run`); for a copy, you can also choose another domain";

#[derive(Clone, Copy)]
pub(super) struct FreeSpace {
    pub free_bytes: u64,
    /// The part of it that must stay free.
    pub floor_bytes: u64,
}

impl FreeSpace {
    /// `None` if the domain has no limit that a worker can see, or if its storage fails, which the writes then report.
    pub async fn of(domain: &dyn Domain) -> Option<Self> {
        let space = domain.space().await.ok().filter(|space| space.total_bytes > 0)?;
        Some(Self { free_bytes: space.free_bytes, floor_bytes: domain.floor_bytes(space.total_bytes) })
    }

    pub fn usable_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.floor_bytes)
    }

    pub fn require(self, needed: u64) -> Result<(), OrderError> {
        if needed <= self.usable_bytes() {
            return Ok(());
        }
        let Self { free_bytes, floor_bytes } = self;
        let missing = needed.saturating_add(floor_bytes) - free_bytes;
        let message = format!(
            "the target lacks {missing} bytes: {needed} bytes are needed and {free_bytes} bytes are free, of which \
             {floor_bytes} bytes must stay free"
        );
        Err(no_space(message, HINT, missing))
    }
}

/// Refuses a job that needs more space than is usable now.
pub(super) async fn require_room(domain: &dyn Domain, needed: u64) -> Result<(), OrderError> {
    if needed == 0 {
        return Ok(());
    }
    FreeSpace::of(domain).await.map_or(Ok(()), |space| space.require(needed))
}

/// The cluster has reserved only the size of the sources. The map is read only if the whole disk would not fit.
pub(super) async fn require_room_for_flatten(
    domain: &dyn Domain,
    chain: &mut Chain,
    target: &VolumeSpec,
    virtual_bytes: u64,
    cancel: &CancelFlag,
) -> Result<(), OrderError> {
    let Some(space) = FreeSpace::of(domain).await else { return Ok(()) };
    let whole = space.require(virtual_bytes);
    if whole.is_ok() || target.preallocated {
        return whole;
    }
    chain.target_bytes(target.format, cancel)?.map_or(Ok(()), |bytes| space.require(bytes))
}

/// Watches the free space while a job writes one volume.
pub(super) struct FloorGuard(watch::Sender<u64>);

impl FloorGuard {
    pub fn new() -> Self {
        Self(watch::Sender::new(0))
    }

    /// A progress callback that also advances the guard.
    pub fn watching<'g>(
        &'g self,
        progress: &'g (impl Fn(u64, u64) + Send + Sync),
    ) -> impl Fn(u64, u64) + Send + Sync + 'g {
        move |done, total| {
            progress(done, total);
            self.0.send_replace(done);
        }
    }

    /// Runs the writes, and refuses them when too little space is left.
    pub async fn run<T>(&self, domain: &dyn Domain, writes: impl Future<Output = T>) -> Result<T, OrderError> {
        tokio::select! {
            biased;
            error = self.await_floor(domain) => Err(error),
            written = writes => Ok(written),
        }
    }

    async fn await_floor(&self, domain: &dyn Domain) -> OrderError {
        let mut written = self.0.subscribe();
        let mut next = *CHECK_BYTES.start();
        while let Ok(done) = written.wait_for(|done| *done >= next).await.map(|done| *done) {
            let space = FreeSpace::of(domain).await;
            if let Some(FreeSpace { free_bytes, floor_bytes }) = space
                && free_bytes < floor_bytes
            {
                let message = format!(
                    "the domain has no space left after {done} bytes of the image: {free_bytes} bytes are free, and \
                     {floor_bytes} bytes must stay free"
                );
                return refused(Reason::NoSpace, message, HINT);
            }
            let half = space.map_or(u64::MAX, |space| space.usable_bytes() / 2);
            next = done + half.clamp(*CHECK_BYTES.start(), *CHECK_BYTES.end());
        }
        std::future::pending().await
    }
}
