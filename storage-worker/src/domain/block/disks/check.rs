//! Compares a placement's mark, slots, leases and owner records with the catalog. Read-only.

use tonic::async_trait;

use super::VolumeError;
use super::domain::BlockDomain;
use super::domain::require_token;
use super::formats::mark::DiskProperties;
use super::formats::mark::MarkSlot;
use super::lease::has_lease;
use super::records::Claim;
use super::records::Records;
use crate::domain::DomainError;
use crate::domain::block::checksummed::Decoded;
use crate::domain::check::Check;
use crate::domain::check::PlacementCheck;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::VolumeSpec;

#[async_trait]
impl PlacementCheck for BlockDomain {
    async fn check_placement(&self, check: &mut Check<'_>) -> Result<(), DomainError> {
        let expected = check.expected;
        let finding = match self.mark_finding(expected) {
            Err(error @ DomainError::PlacementMissing(_)) => {
                check.find(None, FindingReason::PlacementMissing, error.to_string());
                return Ok(());
            }
            Err(error) => Some(classify(error)?),
            Ok(finding) => finding,
        };
        if let Some((reason, words)) = finding {
            check.find(None, reason, words);
        }
        let mut parent = None;
        for spec in &expected.volumes {
            let checked = check.volume(spec, parent).await;
            let finding = match checked.and_then(|()| self.metadata_finding(expected, spec)) {
                Ok(finding) => finding,
                Err(error) => Some(classify(error)?),
            };
            if let Some((reason, words)) = finding {
                check.find(Some(spec.volume), reason, words);
            }
            parent = Some(spec.volume);
        }
        Ok(())
    }
}

type Finding = (FindingReason, String);

/// Returns the error if it says nothing about the records.
fn classify(error: DomainError) -> Result<Finding, DomainError> {
    let reason = match &error {
        DomainError::Volume(VolumeError::Damaged(_)) => FindingReason::MetadataWrong,
        DomainError::Volume(VolumeError::Lost(_)) => FindingReason::VolumeMissing,
        DomainError::Volume(VolumeError::Foreign { .. }) | DomainError::EvidenceMismatch { .. } => {
            FindingReason::MarkWrong
        }
        _ => return Err(error),
    };
    Ok((reason, error.to_string()))
}

fn metadata_wrong(words: &str) -> Option<Finding> {
    Some((FindingReason::MetadataWrong, words.to_owned()))
}

impl BlockDomain {
    fn mark_finding(&self, expected: &ExpectedPlacement) -> Result<Option<Finding>, DomainError> {
        let map = self.map(expected.placement)?;
        let MarkSlot { mark, properties } = MarkSlot::read_own(&self.luns, map)?;
        match mark {
            Decoded::Valid(mark) => require_token(&mark.origin, &expected.token)?,
            Decoded::Damaged => return Ok(metadata_wrong("its mark is damaged")),
            Decoded::Empty => {
                let mut is_repairable = map.slot.is_some();
                for mapped in &map.volumes {
                    is_repairable &= !Records::read(&self.luns, &mapped.allocation)?.is_empty();
                }
                let missing = DomainError::PlacementMissing(expected.placement.to_string());
                let words = "its mark is missing; if the array has restored the LUN, run `sdm offline recover` first";
                return if is_repairable { Ok(metadata_wrong(words)) } else { Err(missing) };
            }
        }
        let Some(found) = properties else { return Ok(metadata_wrong("the disk's name in its mark is damaged")) };
        let name = if expected.disk_name.is_empty() { &found.name } else { &expected.disk_name };
        if found != DiskProperties::new(expected.placement, name, &expected.volumes) {
            return Ok(metadata_wrong("its mark differs from the catalog in the name, a legality or a volume's role"));
        }
        Ok(None)
    }

    /// Compares only what is the same in every placement that shares the volume. The mark has the rest.
    fn metadata_finding(
        &self,
        expected: &ExpectedPlacement,
        spec: &VolumeSpec,
    ) -> Result<Option<Finding>, DomainError> {
        // A missing volume has been reported.
        let Ok(mapped) = self.mapped(expected.placement, spec.volume) else { return Ok(None) };
        let Records { slot, claims, .. } = Records::read(&self.luns, &mapped.allocation)?;
        let bytes = spec.unrounded_bytes.or(spec.virtual_bytes).unwrap_or(0);
        Ok(match slot.metadata {
            None if slot.record == Decoded::Empty => None,
            None => metadata_wrong("its .meta text is damaged"),
            Some(found) if found.virtual_bytes < bytes || found.format != spec.format => {
                metadata_wrong("its .meta text differs from the catalog in CAP or FORMAT")
            }
            Some(_) if claims.iter().any(Claim::is_stray) => {
                metadata_wrong("one of its owner records is damaged or names another volume")
            }
            Some(_) if !has_lease(&self.luns, &mapped.allocation)? => metadata_wrong("its lease is damaged"),
            Some(_) => None,
        })
    }
}
