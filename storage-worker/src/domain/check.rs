//! Compares placements with the catalog, as far as that is the same for every kind of domain. Read-only.

use tonic::async_trait;
use uuid::Uuid;

use super::Domain;
use super::DomainError;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::CheckPlacements;
use sdm_host_io::order::CheckReport;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::Finding;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Progress;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;

/// The limit for findings in one answer.
const FINDINGS_MAX: usize = 1000;

/// The part of a check that depends on the kind of domain.
#[async_trait]
pub(super) trait PlacementCheck: Domain {
    /// Checks what describes the placement on the storage, and calls [`Check::volume`] for each volume.
    async fn check_placement(&self, check: &mut Check<'_>) -> Result<(), DomainError>;
}

/// Returns the differences, which are incomplete if the check was cancelled. An error that affects only one placement
/// becomes a finding.
pub(super) async fn check_placements(
    domain: &dyn PlacementCheck,
    order: &CheckPlacements,
    context: &OrderContext,
) -> Result<CheckReport, DomainError> {
    let mut report = CheckReport::default();
    let mut hashed = 0;
    for expected in &order.placements {
        if context.cancel.is_set() || report.findings.len() >= FINDINGS_MAX {
            break;
        }
        if order.writers {
            // The check below reports a placement that cannot be read.
            let stamps = domain.stamps(expected.placement).await.unwrap_or_default();
            report.stamps.extend(stamps.into_iter().map(|stamp| (expected.placement, stamp)));
        }
        let mut check = Check { domain, expected, order, context, hashed: &mut hashed, report: &mut report };
        match domain.check_placement(&mut check).await {
            Ok(()) => {}
            Err(DomainError::Storage(error)) if error.is(StorageErrorKind::Stale) => return Err(error.into()),
            Err(error) => check.find(None, FindingReason::Unreadable, error.to_string()),
        }
    }
    Ok(report)
}

/// The check of one placement.
pub(super) struct Check<'c> {
    domain: &'c dyn Domain,
    pub expected: &'c ExpectedPlacement,
    order: &'c CheckPlacements,
    context: &'c OrderContext,
    /// Bytes hashed so far, for progress reports.
    hashed: &'c mut u64,
    report: &'c mut CheckReport,
}

impl Check<'_> {
    pub fn find(&mut self, volume: Option<Uuid>, reason: FindingReason, words: impl Into<String>) {
        self.report.findings.push(Finding { placement: self.expected.placement, volume, reason, words: words.into() });
    }

    /// Checks a volume's size, format and hash.
    pub async fn volume(&mut self, spec: &VolumeSpec, parent: Option<Uuid>) -> Result<(), DomainError> {
        let file = match self.domain.open_volume(self.expected.placement, spec.volume).await {
            Ok(file) => file,
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                self.find(Some(spec.volume), FindingReason::VolumeMissing, "its file is missing");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if self.order.writers {
            match file.require_unused(ImageUsers::Writers) {
                Err(error) if error.is(StorageErrorKind::InUse) => {
                    self.find(Some(spec.volume), FindingReason::InUse, error.source.to_string());
                }
                tested => tested?,
            }
        }
        let bytes = file.stat()?.bytes;
        let wanted = spec.virtual_bytes.unwrap_or(0);
        let seen = match spec.format {
            VolumeFormat::Raw => bytes,
            VolumeFormat::Qcow2 => match self.qcow2(&*file, parent) {
                Ok(header) => {
                    if header.dirty {
                        self.find(Some(spec.volume), FindingReason::NotClosed, qcow2::Qcow2Error::Dirty.to_string());
                    }
                    header.virtual_bytes
                }
                Err(qcow2::Qcow2Error::Storage(error)) => return Err(error.into()),
                Err(error) => {
                    self.find(Some(spec.volume), FindingReason::FormatWrong, error.to_string());
                    return Ok(());
                }
            },
        };
        let granularity = if spec.format == VolumeFormat::Raw { RAW_ALIGNMENT } else { 512 };
        // oVirt does not pad raw files.
        if seen < wanted.next_multiple_of(granularity) && Some(seen) != spec.unrounded_bytes {
            let words = format!("its virtual size is {seen} bytes instead of {wanted} bytes");
            self.find(Some(spec.volume), FindingReason::SizeWrong, words);
        }
        let recorded = spec.verification.recorded;
        if !self.order.hashes || !recorded.is_known() {
            return Ok(());
        }
        let context = self.context;
        let before = *self.hashed;
        let progress =
            |done: u64, _| (context.progress)(Progress { done_bytes: before.saturating_add(done), total_bytes: 0 });
        let verification = Verification { recorded, digest_only: true };
        *self.hashed = before.saturating_add(bytes);
        match verify_file(&file, verification, &context.cancel, progress).await {
            Ok(found) => self.report.digests.extend(found.digest.map(|digest| (spec.volume, digest))),
            Err(CopyError::Cancelled) => {}
            Err(CopyError::HashMismatch { expected, found }) => {
                self.find(Some(spec.volume), FindingReason::HashWrong, format!("its hash is {found}, not {expected}"));
            }
            Err(CopyError::Source(error)) => return Err(error.into()),
            Err(error) => self.find(Some(spec.volume), FindingReason::Unreadable, error.to_string()),
        }
        Ok(())
    }

    /// Checks all tables if the files are being hashed, and otherwise only the header. The tables of an image that a
    /// guest is writing change while they are read.
    fn qcow2(&self, file: &dyn DomainFile, parent: Option<Uuid>) -> Result<qcow2::Header, qcow2::Qcow2Error> {
        let name = parent.map(|parent| parent.to_string());
        let backing = Backing::of(name.as_deref());
        let image = FileImage::new(file)?;
        let is_written =
            || file.require_unused(ImageUsers::Writers).is_err_and(|error| error.is(StorageErrorKind::InUse));
        if self.order.hashes && !is_written() {
            return qcow2::check_layer_for_reading(&image, backing, &self.context.cancel).map(|(header, _)| header);
        }
        qcow2::Header::read_layer(&image, backing)
    }
}
