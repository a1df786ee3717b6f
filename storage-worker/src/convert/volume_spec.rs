//! Validates and converts the volumes and layers in wire messages.

use super::assignment::InvalidAssignment;
use super::assignment::id;
use super::assignment::missing;
use crate::order;
use crate::order::Checksums;
use crate::order::ExpectedPlacement;
use crate::order::LayerSource;
use crate::order::SentVolume;
use crate::order::SourceVolume;
use crate::order::VolumeFormat;
use crate::order::VolumeRole;
use sdm_proto::wire::internal::v1 as wire;
use uuid::Uuid;

/// A raw file's size is rounded up to a multiple of this. The volume records the size before rounding.
const RAW_ROUNDING_BYTES: u64 = 4096;

/// Converts a chain's volumes. The last one is the leaf, unless the chain is a template.
pub(crate) fn chain(volumes: &[wire::VolumeSpec], template: bool) -> Result<Vec<order::VolumeSpec>, InvalidAssignment> {
    let count = volumes.len();
    let volume = |(n, spec): (usize, &wire::VolumeSpec)| {
        let role = match n + 1 == count {
            _ if template => VolumeRole::Shared,
            true => VolumeRole::Leaf,
            false => VolumeRole::Internal,
        };
        let sequence = u32::try_from(n + 1).map_err(|_| InvalidAssignment("the chain is too long".to_owned()))?;
        volume_spec(spec, role, sequence)
    };
    volumes.iter().enumerate().map(volume).collect()
}

pub(crate) fn layer_spec(layer: &wire::Layer) -> Result<order::VolumeSpec, InvalidAssignment> {
    let known = wire::layer::Role::try_from(layer.role);
    let role = match known.map_err(|_| InvalidAssignment(format!("role {} of a layer is unknown", layer.role)))? {
        wire::layer::Role::Leaf => VolumeRole::Leaf,
        wire::layer::Role::Internal => VolumeRole::Internal,
        wire::layer::Role::Shared => VolumeRole::Shared,
    };
    volume_spec(layer.volume.as_ref().ok_or_else(|| missing("a layer's volume"))?, role, layer.sequence)
}

pub(crate) fn layer_source(layer: &wire::Layer) -> Result<LayerSource, InvalidAssignment> {
    Ok(match layer.from.as_ref().ok_or_else(|| missing("the source of a layer"))? {
        wire::layer::From::Link(_) => LayerSource::Link,
        wire::layer::From::Fresh(_) => LayerSource::Fresh,
        wire::layer::From::Bytes(from) => LayerSource::Bytes { volume: id(&from.volume_id, "source volume")? },
        wire::layer::From::Flatten(from) => LayerSource::Flatten {
            volumes: from.volume_ids.iter().map(|volume| id(volume, "source volume")).collect::<Result<_, _>>()?,
        },
    })
}

/// Reads a placement as the catalog has it.
pub(crate) fn expected_placement(expected: &wire::ExpectedPlacement) -> Result<ExpectedPlacement, InvalidAssignment> {
    Ok(ExpectedPlacement {
        placement: id(&expected.placement_id, "placement")?,
        token: expected.made_by_token.clone(),
        disk_name: expected.description.clone(),
        volumes: expected.layers.iter().map(layer_spec).collect::<Result<_, _>>()?,
    })
}

pub(crate) fn parent(spec: &wire::VolumeSpec) -> Result<Option<Uuid>, InvalidAssignment> {
    (!spec.parent_id.is_empty()).then(|| id(&spec.parent_id, "parent volume")).transpose()
}

fn volume_spec(
    spec: &wire::VolumeSpec,
    role: VolumeRole,
    sequence: u32,
) -> Result<order::VolumeSpec, InvalidAssignment> {
    Ok(order::VolumeSpec {
        volume: id(&spec.volume_id, "volume")?,
        format: format(spec)?,
        parent: parent(spec)?,
        role,
        sequence,
        virtual_bytes: virtual_bytes(spec)?,
        true_bytes: true_bytes(spec)?,
        preallocated: spec.preallocated,
        illegal: spec.illegal,
        verification: checksums(spec)?.into(),
        announced_bytes: None,
    })
}

pub(crate) fn format(spec: &wire::VolumeSpec) -> Result<VolumeFormat, InvalidAssignment> {
    match spec.format.as_str() {
        "raw" => Ok(VolumeFormat::Raw),
        "qcow2" => Ok(VolumeFormat::Qcow2),
        other => Err(InvalidAssignment(format!("format {other:?} is unknown"))),
    }
}

pub(crate) fn checksums(spec: &wire::VolumeSpec) -> Result<Checksums, InvalidAssignment> {
    Checksums::from_wire(&spec.blake3, &spec.digest)
        .ok_or_else(|| InvalidAssignment("a hash is not 32 bytes".to_owned()))
}

/// The virtual size in bytes. The cluster keeps a raw volume's size before rounding.
fn virtual_bytes(spec: &wire::VolumeSpec) -> Result<Option<u64>, InvalidAssignment> {
    Ok(match (spec.virtual_size, format(spec)?) {
        (0, _) => None,
        (bytes, VolumeFormat::Raw) => Some(bytes.checked_next_multiple_of(RAW_ROUNDING_BYTES).unwrap_or(bytes)),
        (bytes, VolumeFormat::Qcow2) => Some(bytes),
    })
}

/// The size before rounding of a raw volume that is rounded up.
pub(crate) fn true_bytes(spec: &wire::VolumeSpec) -> Result<Option<u64>, InvalidAssignment> {
    let rounded = format(spec)? == VolumeFormat::Raw && !spec.virtual_size.is_multiple_of(RAW_ROUNDING_BYTES);
    Ok(rounded.then_some(spec.virtual_size))
}

pub(crate) fn sent_volume(spec: &wire::VolumeSpec) -> Result<SentVolume, InvalidAssignment> {
    Ok(SentVolume { volume: id(&spec.volume_id, "volume")?, true_bytes: None, verification: checksums(spec)?.into() })
}

pub(crate) fn source_volume(spec: &wire::VolumeSpec) -> Result<SourceVolume, InvalidAssignment> {
    Ok(SourceVolume { volume: id(&spec.volume_id, "volume")?, format: format(spec)?, recorded: checksums(spec)? })
}
