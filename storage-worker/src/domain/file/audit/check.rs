//! Compares placements on storage with the catalog. Read-only.

use std::sync::Arc;

use uuid::Uuid;

use crate::copy::CopyError;
use crate::copy::verify_file;
use crate::domain::Domain;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::EntryKind;
use crate::driver::ImageUsers;
use crate::driver::StorageErrorKind;
use crate::order::CheckPlacements;
use crate::order::CheckReport;
use crate::order::ExpectedPlacement;
use crate::order::Finding;
use crate::order::FindingReason;
use crate::order::OrderContext;
use crate::order::Progress;
use crate::order::Verification;
use crate::order::VolumeFormat;
use crate::order::VolumeSpec;
use crate::volume::RAW_ALIGNMENT;
use crate::volume::qcow2;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;

use super::ownership::check_ownership;
use crate::domain::DomainError;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::formats::volume_metadata::Legality;
use crate::domain::file::open::FileDomain;
use crate::domain::file::placement::template::template_of;
use crate::domain::file::placement::write_meta::has_other_chain;
use crate::domain::file::placement::write_meta::read_metadata;
use crate::domain::placement_mark::adopted_token;

/// The limit for findings in one answer.
const FINDINGS_MAX: usize = 1000;

/// Returns the differences, or `None` if the check was cancelled. An error that affects only one placement becomes a
/// finding.
pub async fn check_placements<D: DomainDriver>(
    domain: &FileDomain<D>,
    order: &CheckPlacements,
    context: &OrderContext,
) -> Result<Option<CheckReport>, DomainError> {
    let cancel = &context.cancel;
    let mut report = CheckReport::default();
    let mut hashed = 0;
    for expected in &order.placements {
        if cancel.is_set() {
            return Ok(None);
        }
        if report.findings.len() >= FINDINGS_MAX {
            break;
        }
        let mut check = Check { domain, expected, order, context, hashed: &mut hashed, report: &mut report };
        match check.run().await {
            Ok(()) => {}
            Err(DomainError::Storage(error)) if error.is(StorageErrorKind::Stale) => return Err(error.into()),
            Err(error) => check.find(None, FindingReason::Unreadable, error.to_string()),
        }
    }
    if order.ownership {
        report.ownership = check_ownership(domain, &order.placements).await?;
    }
    Ok((!cancel.is_set()).then_some(report))
}

struct Check<'c, D> {
    domain: &'c FileDomain<D>,
    expected: &'c ExpectedPlacement,
    order: &'c CheckPlacements,
    context: &'c OrderContext,
    /// Bytes hashed so far, for progress reports.
    hashed: &'c mut u64,
    report: &'c mut CheckReport,
}

impl<D: DomainDriver> Check<'_, D> {
    fn find(&mut self, volume: Option<Uuid>, reason: FindingReason, words: impl Into<String>) {
        self.report.findings.push(Finding { placement: self.expected.placement, volume, reason, words: words.into() });
    }

    async fn run(&mut self) -> Result<(), DomainError> {
        let expected = self.expected;
        match self.domain.require_placement(expected.placement, &expected.token).await {
            Ok(_) => {}
            Err(DomainError::PlacementMissing(entry)) => {
                self.find(None, FindingReason::PlacementMissing, format!("`{entry}` does not exist"));
                return Ok(());
            }
            Err(error @ (DomainError::EvidenceMismatch { .. } | DomainError::Corrupt { .. })) => {
                self.find(None, FindingReason::MarkWrong, error.to_string());
            }
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                self.find(None, FindingReason::MarkWrong, "its mark is missing");
            }
            Err(error) => return Err(error),
        }
        self.names().await?;
        let directory = self.domain.placement(expected.placement)?;
        let keeps_metadata = has_other_chain(self.domain.driver(), &directory, &expected.volumes).await?;
        let mut beneath = None;
        for spec in &expected.volumes {
            self.volume(spec, beneath).await?;
            if !keeps_metadata {
                self.metadata(spec).await?;
            }
            beneath = Some(spec.volume);
        }
        Ok(())
    }

    async fn names(&mut self) -> Result<(), DomainError> {
        let directory = self.domain.placement(self.expected.placement)?;
        for entry in self.domain.driver().list(&directory).await? {
            let file = PlacementFile::of(&entry.name).filter(|_| entry.kind == EntryKind::File);
            let is_known = |id| self.expected.volumes.iter().any(|spec| spec.volume == id);
            if file.is_some() && volume_of(&entry.name).is_none_or(is_known) {
                continue;
            }
            let name = entry.name.escape_debug();
            if file == Some(PlacementFile::Volume) {
                self.find(
                    None,
                    FindingReason::UnknownVolume,
                    format!("`{name}` is a volume that the catalog does not know"),
                );
            } else {
                let words = format!("`{name}` is {} that the catalog does not know", entry.kind);
                self.find(None, FindingReason::UnknownName, words);
            }
        }
        Ok(())
    }

    async fn volume(&mut self, spec: &VolumeSpec, beneath: Option<Uuid>) -> Result<(), DomainError> {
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
            VolumeFormat::Qcow2 => match self.qcow2(&*file, beneath) {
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
        if seen < wanted.next_multiple_of(granularity) && Some(seen) != spec.true_bytes {
            let words = format!("its virtual size is {seen} bytes instead of {wanted} bytes");
            self.find(Some(spec.volume), FindingReason::SizeWrong, words);
        }
        let recorded = spec.verification.recorded;
        if !self.order.hashes || !recorded.is_known() {
            return Ok(());
        }
        let (context, before) = (self.context, *self.hashed);
        let progress =
            |done: u64, _| (context.progress)(Progress { done_bytes: before.saturating_add(done), total_bytes: 0 });
        let (verification, threads) = (Verification { recorded, digest_only: true }, self.domain.driver().io_threads());
        *self.hashed = before.saturating_add(bytes);
        match verify_file(&Arc::new(file), verification, threads, &context.cancel, progress).await {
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
    fn qcow2(&self, file: &dyn DomainFile, beneath: Option<Uuid>) -> Result<qcow2::Header, qcow2::Qcow2Error> {
        let name = beneath.map(|beneath| beneath.to_string());
        let backing = Backing::of(name.as_deref());
        let image = FileImage::new(file)?;
        let is_written =
            || file.require_unused(ImageUsers::Writers).is_err_and(|error| error.is(StorageErrorKind::InUse));
        if self.order.hashes && !is_written() {
            return qcow2::check_layer_for_reading(&image, backing, &self.context.cancel).map(|(header, _)| header);
        }
        qcow2::Header::read_layer(&image, backing)
    }

    async fn metadata(&mut self, spec: &VolumeSpec) -> Result<(), DomainError> {
        let directory = self.domain.placement(self.expected.placement)?;
        let found = match read_metadata(self.domain.driver(), &directory, spec.volume).await {
            Ok(found) => found,
            Err(error @ DomainError::Corrupt { .. }) => {
                self.find(Some(spec.volume), FindingReason::MetadataWrong, error.to_string());
                return Ok(());
            }
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                self.find(Some(spec.volume), FindingReason::MetadataWrong, "its .meta file is missing");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let illegal = found.legality == Legality::Illegal;
        // The name may have been truncated to fit.
        let is_named = self.expected.disk_name.starts_with(&found.disk_name) && !found.disk_name.is_empty();
        // A clone has the template's own file, which describes the template's disk.
        let is_own = template_of(self.domain, &self.expected.volumes, spec, Some(&found)).await?.is_none();
        // oVirt's volumes can have different descriptions. Their SEQ has gaps or is missing, and version 4 has none.
        let is_adopted = self.expected.token == adopted_token(self.expected.placement);
        let has_own_sequence = !is_adopted && !self.domain.states_sectors();
        let differing = [
            ("CAP", spec.true_bytes.or(spec.virtual_bytes).is_some_and(|bytes| found.virtual_bytes < bytes)),
            ("FORMAT", found.format != spec.format),
            ("IMAGE", is_own && found.image != self.expected.placement),
            ("DOMAIN", found.domain != self.domain.root().domain),
            ("PUUID", found.parent != spec.parent),
            ("SEQ", is_own && has_own_sequence && found.sequence != spec.sequence),
            ("VOLTYPE", found.role != spec.role),
            ("LEGALITY", illegal != spec.illegal),
            ("TYPE", found.preallocated != spec.preallocated),
            ("DESCRIPTION", is_own && !is_adopted && !is_named && !self.expected.disk_name.is_empty()),
        ];
        let keys: Vec<&str> = differing.iter().filter(|(_, differs)| *differs).map(|(key, _)| *key).collect();
        if !keys.is_empty() {
            let words = format!("its .meta file differs from the catalog in: {}", keys.join(", "));
            self.find(Some(spec.volume), FindingReason::MetadataWrong, words);
        }
        Ok(())
    }
}
