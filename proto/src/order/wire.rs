//! Puts assignments and reports into the messages of a worker's stream, and converts the parts of orders that direct
//! calls to a worker carry as protobuf.

use super::Assignment;
use super::CatalogVolume;
use super::Checksums;
use super::Lease;
use super::Lockspace;
use super::Resource;
use super::SpeedLimit;
use super::VolumeFormat;
use super::VolumeRole;
use super::VolumeSpec;
use crate::location::DomainRoot;
use crate::location::Location;
use crate::location::PoolIdentity;
use crate::report::Finding;
use crate::report::FindingReason;
use crate::report::Report;
use crate::wire::internal::v1;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

/// A message that cannot be read: a bug, or a peer of another version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub String);

pub fn missing(what: &str) -> Malformed {
    Malformed(format!("{what} is missing"))
}

pub fn read_id(text: &str, what: &str) -> Result<Uuid, Malformed> {
    Uuid::try_parse(text).map_err(|_| Malformed(format!("{what} {text:?} is not a UUID")))
}

/// An empty text means none.
pub(crate) fn read_optional_id(text: &str, what: &str) -> Result<Option<Uuid>, Malformed> {
    if text.is_empty() { Ok(None) } else { read_id(text, what).map(Some) }
}

pub(crate) fn optional_id(id: Option<Uuid>) -> String {
    id.map(|id| id.to_string()).unwrap_or_default()
}

/// Orders and reports are plain values, so encoding cannot fail.
pub fn encoded(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(value).unwrap_or_default().into()
}

pub fn decoded<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, Malformed> {
    crate::msgpack::decode(encoded).map_err(|error| Malformed(format!("this version cannot decode it: {error}")))
}

/// The fields of an assignment that every set repeats.
pub(crate) fn envelope(assignment: &Assignment) -> v1::Assignment {
    let SpeedLimit { paused, bytes_per_second } = assignment.speed_limit;
    v1::Assignment {
        token: assignment.token.to_string(),
        stop: assignment.stop,
        paused,
        bytes_per_second,
        ..Default::default()
    }
}

pub fn read_speed_limit(message: &v1::Assignment) -> SpeedLimit {
    SpeedLimit { paused: message.paused, bytes_per_second: message.bytes_per_second }
}

/// `previous` is what the last set on the same stream had for the token.
pub fn assignment(assignment: &Assignment, previous: Option<&Assignment>) -> v1::Assignment {
    if previous.is_some_and(|previous| previous.has_same_work(assignment)) {
        return v1::Assignment { same_order: true, ..envelope(assignment) };
    }
    v1::Assignment { encoded: encoded(assignment), ..envelope(assignment) }
}

pub fn read_assignment(message: &v1::Assignment) -> Result<Assignment, Malformed> {
    let token = message.token.parse().map_err(|error| Malformed(format!("{error}")))?;
    let decoded: Assignment = crate::msgpack::decode(&message.encoded)
        .map_err(|error| Malformed(format!("this version cannot decode its order: {error}")))?;
    Ok(Assignment { token, stop: message.stop, speed_limit: read_speed_limit(message), ..decoded })
}

pub fn report(report: &Report) -> Bytes {
    encoded(report)
}

pub fn read_report(encoded: &[u8]) -> Result<Report, Malformed> {
    decoded(encoded)
}

pub fn domain(root: &DomainRoot) -> v1::DomainTarget {
    v1::DomainTarget {
        domain_id: root.domain.to_string(),
        path: root.location.path().to_owned(),
        local: matches!(root.location, Location::File { local: true, .. }),
        block: root.location.is_block(),
        extents: root.extents.as_ref().map(encoded).unwrap_or_default(),
        header_offsets: root.header_offsets.clone(),
        luns: root.luns.as_ref().map(encoded).unwrap_or_default(),
        expected_keys: Bytes::new(),
    }
}

pub fn read_domain(target: &v1::DomainTarget, identity: PoolIdentity) -> Result<DomainRoot, Malformed> {
    let path = target.path.clone();
    let location =
        if target.block { Location::Block { device: path } } else { Location::File { path, local: target.local } };
    let extents = if target.extents.is_empty() { None } else { Some(decoded(&target.extents)?) };
    let header_offsets = target.header_offsets.clone();
    let luns = if target.luns.is_empty() { None } else { Some(decoded(&target.luns)?) };
    Ok(DomainRoot { extents, header_offsets, luns, ..identity.root(read_id(&target.domain_id, "domain")?, location) })
}

pub fn lease(lease: &Lease) -> v1::Lease {
    let (placement_id, volume_id) = match lease.resource {
        Resource::Domain => Default::default(),
        Resource::Volume { placement, volume } => (placement.to_string(), volume.to_string()),
    };
    v1::Lease {
        domain_id: lease.lockspace.domain.to_string(),
        path: lease.lockspace.path.display().to_string(),
        host_id: lease.lockspace.host_id,
        generation: lease.generation,
        placement_id,
        volume_id,
        lockspace_offset: lease.lockspace.offset,
        offset: lease.offset,
    }
}

pub fn read_lockspace(domain: &str, path: &str, host_id: u32, offset: Option<u64>) -> Result<Lockspace, Malformed> {
    Ok(Lockspace { domain: read_id(domain, "domain")?, path: path.into(), host_id, offset })
}

pub fn read_lease(lease: &v1::Lease) -> Result<Lease, Malformed> {
    let resource = match read_optional_id(&lease.volume_id, "volume")? {
        None => Resource::Domain,
        Some(volume) => Resource::Volume { placement: read_id(&lease.placement_id, "placement")?, volume },
    };
    let lockspace = read_lockspace(&lease.domain_id, &lease.path, lease.host_id, lease.lockspace_offset)?;
    Ok(Lease { lockspace, generation: lease.generation, resource, offset: lease.offset })
}

pub(crate) fn volume(volume: &CatalogVolume) -> v1::VolumeSpec {
    let [blake3, digest] = volume.recorded.to_wire();
    v1::VolumeSpec {
        volume_id: volume.volume.to_string(),
        format: volume.format.as_str().to_owned(),
        virtual_size: volume.virtual_size,
        file_size: volume.file_bytes,
        allocated_bytes: volume.allocated_bytes,
        parent_id: optional_id(volume.parent),
        blake3,
        digest,
        preallocated: volume.preallocated,
        illegal: volume.illegal,
    }
}

pub(crate) fn read_checksums(blake3: &[u8], digest: &[u8]) -> Result<Checksums, Malformed> {
    Checksums::from_wire(blake3, digest).ok_or_else(|| Malformed("a checksum is not 32 bytes long".to_owned()))
}

pub(crate) fn read_volume(spec: Option<&v1::VolumeSpec>) -> Result<CatalogVolume, Malformed> {
    let spec = spec.ok_or_else(|| missing("the volume"))?;
    let format = [VolumeFormat::Raw, VolumeFormat::Qcow2].into_iter().find(|format| format.as_str() == spec.format);
    Ok(CatalogVolume {
        volume: read_id(&spec.volume_id, "volume")?,
        format: format.ok_or_else(|| Malformed(format!("format {:?} is unknown", spec.format)))?,
        parent: read_optional_id(&spec.parent_id, "parent volume")?,
        virtual_size: spec.virtual_size,
        file_bytes: spec.file_size,
        allocated_bytes: spec.allocated_bytes,
        preallocated: spec.preallocated,
        illegal: spec.illegal,
        recorded: read_checksums(&spec.blake3, &spec.digest)?,
    })
}

pub fn layer(spec: &VolumeSpec) -> v1::Layer {
    let role = match spec.role {
        VolumeRole::Leaf => v1::layer::Role::Leaf,
        VolumeRole::Internal => v1::layer::Role::Internal,
        VolumeRole::Shared => v1::layer::Role::Shared,
    };
    v1::Layer { volume: Some(volume(&spec.unplaced())), role: role.into(), sequence: spec.sequence, from: None }
}

pub fn read_layers(layers: &[v1::Layer]) -> Result<Vec<VolumeSpec>, Malformed> {
    let read = |layer: &v1::Layer| {
        let role = match v1::layer::Role::try_from(layer.role) {
            Ok(v1::layer::Role::Leaf) => VolumeRole::Leaf,
            Ok(v1::layer::Role::Internal) => VolumeRole::Internal,
            Ok(v1::layer::Role::Shared) => VolumeRole::Shared,
            Err(_) => return Err(Malformed(format!("role {} of a layer is unknown", layer.role))),
        };
        Ok(read_volume(layer.volume.as_ref())?.placed(role, layer.sequence))
    };
    layers.iter().map(read).collect()
}

pub fn finding(finding: &Finding) -> v1::PlacementFinding {
    v1::PlacementFinding {
        placement_id: finding.placement.to_string(),
        volume_id: optional_id(finding.volume),
        reason: finding.reason.as_str().to_owned(),
        words: finding.words.clone(),
        projection_mends: finding.reason == FindingReason::MetadataWrong,
        foreign_volume: finding.reason == FindingReason::UnknownVolume,
        ..Default::default()
    }
}

/// Omits the findings that name no placement.
pub fn read_findings(findings: &[v1::PlacementFinding]) -> Vec<Finding> {
    let read = |finding: &v1::PlacementFinding| {
        let reason = finding.reason.parse().unwrap_or(FindingReason::Unreadable);
        Some(Finding {
            placement: finding.placement_id.parse().ok()?,
            volume: finding.volume_id.parse().ok(),
            reason: if finding.foreign_volume { FindingReason::UnknownVolume } else { reason },
            words: finding.words.clone(),
        })
    };
    findings.iter().filter_map(read).collect()
}
