//! Recognizes a template's volume in a clone's directory.
//!
//! oVirt finds a clone's template through IMAGE in that volume's `.meta`, so the clone has the template's own file.
//! Clones of the first release have a separate one that names the clone's directory, until a detach replaces it.

use uuid::Uuid;

use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;

use super::write_meta::known_metadata;
use crate::domain::DomainError;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::formats::volume_metadata::VolumeMetadata;
use crate::domain::file::open::FileDomain;

/// The current `.meta` of the template that `known` names, if `spec` is the shared base of the clone `chain`.
pub(crate) async fn template_of<D: DomainDriver>(
    domain: &FileDomain<D>,
    chain: &[VolumeSpec],
    spec: &VolumeSpec,
    known: Option<&VolumeMetadata>,
) -> Result<Option<VolumeMetadata>, DomainError> {
    let is_shared_base = chain.len() > 1 && spec.role == VolumeRole::Shared && spec.parent.is_none();
    match known {
        Some(known) if is_shared_base => read_template(domain, known.image, spec.volume).await,
        _ => Ok(None),
    }
}

/// The `.meta` of `volume` in `image`, if that image is a template by oVirt's rule: one volume, which is SHARED.
pub(crate) async fn read_template<D: DomainDriver>(
    domain: &FileDomain<D>,
    image: Uuid,
    volume: Uuid,
) -> Result<Option<VolumeMetadata>, DomainError> {
    let directory = domain.placement(image)?;
    let Some(entries) = domain.driver().list(&directory).await.optional()? else { return Ok(None) };
    if entries.iter().filter_map(|entry| volume_of(&entry.name)).any(|other| other != volume) {
        return Ok(None);
    }
    let found = known_metadata(domain.driver(), &directory, volume).await?;
    Ok(found.filter(|found| found.role == VolumeRole::Shared && found.image == image))
}
