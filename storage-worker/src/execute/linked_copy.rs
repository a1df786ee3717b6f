//! Links another disk's copy of a shared volume into the new placement of a disk that moves.

use super::build::ProgressTracker;
use super::chain::ChainBuild;
use super::classify_error::OrderError;
use super::classify_error::refused;
use super::volumes::open_of_any_size;
use sdm_host_io::copy::verify_file;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_proto::reason::Reason;

impl ChainBuild<'_> {
    /// Returns `None` if the file system cannot link.
    pub(super) async fn link_copy(
        &self,
        spec: &VolumeSpec,
        at: &LocalPlacement,
        tracker: &ProgressTracker,
    ) -> Result<Option<VolumeReport>, OrderError> {
        let (known, own) = self.sources()?.get(spec.volume)?;
        self.domain.require_placement(at.placement, &at.token).await?;
        let copy = open_of_any_size(self.domain, at.placement, spec.volume).await?;
        let stat = copy.stat()?;
        // oVirt does not pad raw files.
        if stat.bytes.next_multiple_of(RAW_ALIGNMENT) < own.stat.bytes {
            return Err(self.copies_differ(spec, at));
        }
        let mut checksums = known.recorded;
        // The order has a checksum only if it holds for all copies.
        if !checksums.is_known() {
            let verification = Verification { recorded: checksums, ..spec.verification };
            let progress = tracker.progress();
            let heartbeat = |_, _| progress(0, 0);
            checksums = verify_file(&own.file, verification, &self.context.cancel, heartbeat).await?;
            if verify_file(&copy, verification, &self.context.cancel, heartbeat).await? != checksums {
                return Err(self.copies_differ(spec, at));
            }
        }
        if !self.attempt.share_volume(at.placement, spec.volume).await? {
            return Ok(None);
        }
        Ok(Some(VolumeReport {
            volume: spec.volume,
            file_bytes: stat.bytes,
            allocated_bytes: stat.allocated_bytes,
            virtual_bytes: spec.virtual_bytes.unwrap_or(stat.bytes),
            unrounded_bytes: spec.unrounded_bytes,
            hash: checksums.blake3,
            digest: checksums.digest,
            qcow2: None,
        }))
    }

    fn copies_differ(&self, spec: &VolumeSpec, at: &LocalPlacement) -> OrderError {
        let volume = spec.volume;
        let message = format!("the copy of volume {volume} in placement {} differs from this disk's", at.placement);
        let disk = self.order.placement.disk.unwrap_or_default();
        let hint = format!(
            "`sdm volume show {volume}` lists the copies; to keep this disk's data and end its sharing: sdm disk flatten {disk}"
        );
        refused(Reason::SharedVolume, message, hint)
    }
}
