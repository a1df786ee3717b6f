//! Compares a placement's directory, mark and `.meta` files with the catalog. Read-only.

use tonic::async_trait;

use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::check::Check;
use crate::domain::check::PlacementCheck;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::formats::volume_metadata::Legality;
use crate::domain::file::open::FileDomain;
use crate::domain::file::placement::stable_names::StableNames;
use crate::domain::file::placement::template::template_of;
use crate::domain::file::placement::write_meta::has_other_chain;
use crate::domain::file::placement::write_meta::read_metadata;
use crate::domain::placement_mark::adopted_token;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::VolumeSpec;

#[async_trait]
impl<D: DomainDriver> PlacementCheck for FileDomain<D> {
    async fn check_placement(&self, check: &mut Check<'_>) -> Result<(), DomainError> {
        let expected = check.expected;
        match self.require_placement(expected.placement, &expected.token).await {
            Ok(_) => {}
            Err(DomainError::PlacementMissing(entry)) => {
                check.find(None, FindingReason::PlacementMissing, format!("`{entry}` does not exist"));
                return Ok(());
            }
            Err(error @ (DomainError::EvidenceMismatch { .. } | DomainError::Corrupt { .. })) => {
                check.find(None, FindingReason::MarkWrong, error.to_string());
            }
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                check.find(None, FindingReason::MarkWrong, "its mark is missing");
            }
            Err(error) => return Err(error),
        }
        self.check_names(check).await?;
        let directory = self.placement(expected.placement)?;
        let keeps_metadata = has_other_chain(self.driver(), &directory, &expected.volumes).await?;
        let mut parent = None;
        for spec in &expected.volumes {
            check.volume(spec, parent).await?;
            if !keeps_metadata {
                self.check_metadata(check, spec).await?;
            }
            parent = Some(spec.volume);
        }
        if let Some(names) = StableNames::of(self, expected.placement).await?
            && let Some(path) = names.first_missing().await?
        {
            check.find(None, FindingReason::StableNameMissing, format!("`{path}` is missing, so mirrors lack it too"));
        }
        Ok(())
    }
}

impl<D: DomainDriver> FileDomain<D> {
    async fn check_names(&self, check: &mut Check<'_>) -> Result<(), DomainError> {
        let directory = self.placement(check.expected.placement)?;
        for entry in self.driver().list(&directory).await? {
            let file = if entry.kind == EntryKind::File { PlacementFile::of(&entry.name) } else { None };
            let is_known = |id| check.expected.volumes.iter().any(|spec| spec.volume == id);
            if file.is_some() && volume_of(&entry.name).is_none_or(is_known) {
                continue;
            }
            let name = entry.name.escape_debug();
            if file == Some(PlacementFile::Volume) {
                check.find(
                    None,
                    FindingReason::UnknownVolume,
                    format!("`{name}` is a volume that the catalog does not know"),
                );
            } else {
                let words = format!("`{name}` is {} that the catalog does not know", entry.kind);
                check.find(None, FindingReason::UnknownName, words);
            }
        }
        Ok(())
    }

    async fn check_metadata(&self, check: &mut Check<'_>, spec: &VolumeSpec) -> Result<(), DomainError> {
        let directory = self.placement(check.expected.placement)?;
        let found = match read_metadata(self.driver(), &directory, spec.volume).await {
            Ok(found) => found,
            Err(error @ DomainError::Corrupt { .. }) => {
                check.find(Some(spec.volume), FindingReason::MetadataWrong, error.to_string());
                return Ok(());
            }
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                check.find(Some(spec.volume), FindingReason::MetadataWrong, "its .meta file is missing");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let illegal = found.legality == Legality::Illegal;
        // The name may have been truncated to fit.
        let is_named = check.expected.disk_name.starts_with(&found.disk_name) && !found.disk_name.is_empty();
        // A clone has the template's own file, which describes the template's disk.
        let is_own = template_of(self, &check.expected.volumes, spec, Some(&found)).await?.is_none();
        // oVirt's volumes can have different descriptions. Their SEQ has gaps or is missing, and version 4 has none.
        let is_adopted = check.expected.token == adopted_token(check.expected.placement);
        let has_own_sequence = !is_adopted && !self.states_sectors();
        let differing = [
            ("CAP", spec.unrounded_bytes.or(spec.virtual_bytes).is_some_and(|bytes| found.virtual_bytes < bytes)),
            ("FORMAT", found.format != spec.format),
            ("IMAGE", is_own && found.image != check.expected.placement),
            ("DOMAIN", found.domain != self.root().domain),
            ("PUUID", found.parent != spec.parent),
            ("SEQ", is_own && has_own_sequence && found.sequence != spec.sequence),
            ("VOLTYPE", found.role != spec.role),
            ("LEGALITY", illegal != spec.illegal),
            ("TYPE", found.preallocated != spec.preallocated),
            ("DESCRIPTION", is_own && !is_adopted && !is_named && !check.expected.disk_name.is_empty()),
        ];
        let keys: Vec<&str> = differing.iter().filter(|(_, differs)| *differs).map(|(key, _)| *key).collect();
        if !keys.is_empty() {
            let words = format!("its .meta file differs from the catalog in: {}", keys.join(", "));
            check.find(Some(spec.volume), FindingReason::MetadataWrong, words);
        }
        Ok(())
    }
}
