//! Copies, clones, converts and flattens disks. Templates are created as copies too.

use super::validate::description;
use super::validate::format_if_any;
use super::validate::format_of;
use crate::consensus::core::Core;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::txn::Spec;
use std::collections::HashMap;

/// A request to copy a disk, before its names are resolved.
pub(in crate::services) struct CopyRequest {
    /// The operation name in the request hash.
    pub kind: &'static str,
    /// The source.
    pub disk: String,
    /// A snapshot of the source. Empty means the current content.
    pub snapshot: String,
    /// The new disk's name.
    pub name: Name,
    pub description: String,
    /// Empty means the source's domain.
    pub to_domain: String,
    /// `None` means the source's format.
    pub format: Option<Format>,
    pub preallocated: bool,
    /// Allows collapsing a chain into one volume.
    pub collapse: bool,
    pub template: bool,
    pub labels: HashMap<String, String>,
}

impl CopyRequest {
    fn hash(&self) -> RequestHash {
        RequestHash::of(self.kind)
            .text("disk", &self.disk)
            .text("snapshot", &self.snapshot)
            .text("name", self.name.as_str())
            .text("description", &self.description)
            .text("to", &self.to_domain)
            .text("format", self.format.map_or("", Format::as_str))
            .flag("preallocate", self.preallocated)
            .flag("collapse", self.collapse)
    }

    fn spec(self, state: &State) -> Result<Spec, Refusal> {
        let disk = resolve::disk(state, &self.disk)?;
        let to = match self.to_domain.as_str() {
            "" => resolve::domain_of(state, disk)?.id,
            text => resolve::domain(state, text)?.id,
        };
        Ok(Spec::CopyDisk {
            disk: disk.id,
            snapshot: resolve::snapshot_if_any(state, disk, &self.snapshot)?,
            name: self.name,
            description: self.description,
            to,
            format: self.format,
            preallocated: self.preallocated,
            collapse: self.collapse,
            template: self.template,
        })
    }
}

pub(in crate::services) async fn begin_copy(
    core: &Core,
    header: Option<v1::MutationHeader>,
    copy: CopyRequest,
) -> Result<MutationResult, Refusal> {
    let mutation = Mutation::parse(header, copy.hash())?.with_labels(copy.labels.clone())?;
    mutation.begin(core, |state| copy.spec(state)).await
}

pub(crate) async fn copy_disk(core: &Core, request: v1::CopyDiskRequest) -> Result<MutationResult, Refusal> {
    let copy = CopyRequest {
        kind: "disk-copy",
        name: resolve::new_name(&request.name)?,
        description: description(request.description)?,
        format: format_if_any(request.format)?,
        disk: request.disk,
        snapshot: request.snapshot,
        to_domain: request.to_domain,
        preallocated: request.preallocate,
        collapse: request.collapse,
        template: false,
        labels: request.labels,
    };
    begin_copy(core, request.header, copy).await
}

pub(crate) async fn clone_disk(core: &Core, request: v1::CloneDiskRequest) -> Result<v1::CloneDiskResponse, Refusal> {
    let name = resolve::new_name(&request.name)?;
    let description = description(request.description)?;
    let requested = clone_kind(request.kind)?;
    let hash = RequestHash::of("disk-clone")
        .text("disk", &request.disk)
        .text("snapshot", &request.snapshot)
        .text("name", name.as_str())
        .text("description", &description)
        .text("clone-kind", requested.as_str_name());
    let mutation = Mutation::parse(request.header, hash)?.with_labels(request.labels)?;
    let mut chosen = None;
    let resolve = |state: &State| {
        let disk = resolve::disk(state, &request.disk)?;
        let snapshot = resolve::snapshot_if_any(state, disk, &request.snapshot)?;
        let (kind, why) = choose_kind(requested, disk, snapshot.is_some());
        chosen = Some((kind, format!("{why}{}", new_format(state, kind, disk, snapshot))));
        if kind == v1::CloneKind::Linked {
            return Ok(Spec::CloneLinked { disk: disk.id, snapshot, name, description });
        }
        let to = resolve::domain_of(state, disk)?.id;
        let format = None;
        let preallocated = false;
        let collapse = true;
        let template = false;
        let disk = disk.id;
        Ok(Spec::CopyDisk { disk, snapshot, name, description, to, format, preallocated, collapse, template })
    };
    let MutationResult { transaction, plan, .. } = mutation.begin(core, resolve).await?;
    let (kind, kind_reason) = chosen.unwrap_or_else(|| recorded_kind(transaction.as_ref()));
    Ok(v1::CloneDiskResponse { transaction, plan, kind: kind.into(), kind_reason })
}

pub(crate) async fn convert_disk(core: &Core, request: v1::ConvertDiskRequest) -> Result<MutationResult, Refusal> {
    let format = format_of(request.format)?;
    let preallocated = request.preallocate;
    let hash = RequestHash::of("disk-convert")
        .text("disk", &request.disk)
        .text("format", format.as_str())
        .flag("preallocate", preallocated);
    let resolve =
        |state: &_| Ok(Spec::ConvertDisk { disk: resolve::disk(state, &request.disk)?.id, format, preallocated });
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn flatten_disk(core: &Core, request: v1::FlattenDiskRequest) -> Result<MutationResult, Refusal> {
    let hash = RequestHash::of("disk-flatten").text("disk", &request.disk);
    let resolve = |state: &_| Ok(Spec::FlattenDisk { disk: resolve::disk(state, &request.disk)?.id });
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(in crate::services) fn clone_kind(kind: i32) -> Result<v1::CloneKind, Refusal> {
    v1::CloneKind::try_from(kind).map_err(|_| {
        Refusal::new(Class::Invalid, Reason::BadCloneKind, format!("unknown clone kind {kind}"))
            .hint("specify linked or full, or omit the kind")
    })
}

/// Returns the kind of clone and the reason for choosing it.
pub(in crate::services) fn choose_kind(
    requested: v1::CloneKind,
    disk: &Disk,
    of_snapshot: bool,
) -> (v1::CloneKind, &'static str) {
    match requested {
        v1::CloneKind::Unspecified if disk.template => {
            (v1::CloneKind::Linked, "the source is a template, which is meant to be shared")
        }
        v1::CloneKind::Unspecified if of_snapshot => {
            (v1::CloneKind::Linked, "the source is a snapshot, which can be shared at no cost")
        }
        v1::CloneKind::Unspecified => {
            (v1::CloneKind::Full, "the source is writable, so sharing it would add a layer to its chain")
        }
        requested => (requested, "as requested"),
    }
}

/// The kind of clone that an earlier request with the same id started.
fn recorded_kind(txn: Option<&v1::Transaction>) -> (v1::CloneKind, String) {
    let (kind, why) = match txn.map(|txn| txn.kind.as_str()) {
        Some("disk-clone") => (v1::CloneKind::Linked, "as chosen when the clone started"),
        Some(_) => (v1::CloneKind::Full, "as chosen when the clone started"),
        None => (v1::CloneKind::Unspecified, "the clone was started earlier"),
    };
    (kind, why.to_owned())
}

/// Notes that a linked clone of a raw volume is qcow2, and that a writable source also gets a qcow2 layer.
fn new_format(state: &State, kind: v1::CloneKind, disk: &Disk, snapshot: Option<VolumeId>) -> &'static str {
    let mut chain = disk.volumes.iter().rev().filter_map(|id| state.volumes.get(id));
    let seen = chain.find(|row| snapshot.is_none() || row.snapshot_id() == snapshot);
    match seen.filter(|row| kind == v1::CloneKind::Linked && row.format == Format::Raw) {
        Some(_) if snapshot.is_none() && !disk.template => {
            "; the clone is a qcow2 layer on the source's raw volume, and the source also gets a new qcow2 layer"
        }
        Some(_) => "; the clone is a qcow2 layer on the source's raw volume",
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn clone_is_linked_when_source_is_unaffected() {
        let sample = Sample::with_disk();
        let disk = sample.disk("web-01").clone();
        let template = Disk { template: true, ..disk.clone() };
        let kind = |requested, disk: &Disk, snapshot| choose_kind(requested, disk, snapshot).0;
        let unspecified = v1::CloneKind::Unspecified;
        assert_eq!(kind(unspecified, &disk, false), v1::CloneKind::Full);
        assert_eq!(kind(unspecified, &disk, true), v1::CloneKind::Linked);
        assert_eq!(kind(unspecified, &template, false), v1::CloneKind::Linked);
        assert_eq!(kind(v1::CloneKind::Full, &template, false), v1::CloneKind::Full);
        assert_eq!(kind(v1::CloneKind::Linked, &disk, false), v1::CloneKind::Linked);
        assert_eq!(clone_kind(9).unwrap_err().reason, "BAD_CLONE_KIND");
    }
}
