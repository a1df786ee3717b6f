//! Creates, imports, exports, moves and deletes disks.

use super::validate::SIZE_STEP;
use super::validate::check_size;
use super::validate::description;
use super::validate::format_if_any;
use super::validate::format_of;
use super::validate::rounded;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::disk_files;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::order::Increment;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::txn::PartialExport;
use sdm_state::tables::txn::Spec;

/// A transaction stores the header extension of its increment.
const INCREMENT_BYTES_MAX: usize = 2048;

pub(crate) async fn create_disk(core: &Core, request: v1::CreateDiskRequest) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(&request.name)?;
    let format = format_of(request.format)?;
    let size = rounded(request.size)?;
    let preallocated = request.preallocate;
    let description = description(request.description)?;
    let mut hash = RequestHash::of("disk-create")
        .text("name", name.as_str())
        .text("domain", &request.domain)
        .number("size", request.size)
        .text("format", format.as_str());
    // Default values are not hashed. Request hashes are stored, so the hash of a request must not change. For
    // that reason `format_is_default` is not hashed either: an older client sends the same command without it.
    if preallocated {
        hash = hash.number("preallocate", 1);
    }
    if !description.is_empty() {
        hash = hash.text("description", &description);
    }
    let mutation = Mutation::parse(request.header, hash)?.with_labels(request.labels)?;
    let resolve = |state: &_| {
        let domain = resolve::domain(state, &request.domain)?;
        let (format, preallocated) = new_volume(domain, format, request.format_is_default, preallocated);
        Ok(Spec::CreateDisk { name, domain: domain.id, size, format, preallocated, description })
    };
    mutation.begin(core, resolve).await
}

/// The format of a new disk, and whether it is preallocated. A LUN has no holes, so there only qcow2 is thin, and
/// all of a raw disk must be zeroed, which takes a job.
fn new_volume(domain: &Domain, format: Format, is_default: bool, preallocated: bool) -> (Format, bool) {
    let is_block = domain.location.is_block();
    let format = if is_block && is_default { Format::Qcow2 } else { format };
    (format, preallocated || (is_block && format == Format::Raw))
}

pub(crate) async fn import_disk(core: &Core, request: v1::ImportDiskRequest) -> Result<MutationResult, Refusal> {
    if !request.onto.is_empty() {
        return import_increment(core, request).await;
    }
    let name = resolve::new_name(&request.name)?;
    let format = format_of(request.format)?;
    let is_stream = request.size_unknown && request.file_size == 0;
    let file_size = if is_stream { 0 } else { check_size(request.file_size)? };
    // Blocks beyond the file's end are not sent, so no space is needed for them.
    let allocated_bytes = request.allocated_bytes.min(file_size.saturating_add(SIZE_STEP - 1));
    // The allocated size is not hashed: it depends on the sender's file system, and a copy of the file is the same
    // request.
    let hash = RequestHash::of("disk-import")
        .text("name", name.as_str())
        .text("domain", &request.domain)
        .text("format", format.as_str())
        .number("file-size", file_size);
    let mutation = Mutation::parse(request.header, hash)?.with_labels(request.labels)?.with_task(&request.task_id)?;
    let resolve = |state: &_| {
        let domain = resolve::domain(state, &request.domain)?.id;
        Ok(Spec::ImportDisk { name, domain, format, file_size, allocated_bytes })
    };
    mutation.begin(core, resolve).await
}

async fn import_increment(core: &Core, request: v1::ImportDiskRequest) -> Result<MutationResult, Refusal> {
    let is_within_limit = request.increment.len() < INCREMENT_BYTES_MAX;
    let parsed = if is_within_limit { serde_json::from_slice(&request.increment).ok() } else { None };
    let increment: Box<Increment> = parsed.ok_or_else(|| {
        Refusal::new(Class::Invalid, Reason::IncrementInvalid, "the file is not an increment")
            .hint("create one: sdm disk export DISK FILE --snapshot NEW --since OLD")
    })?;
    let file_size = if request.file_size == 0 { 0 } else { check_size(request.file_size)? };
    let hash =
        RequestHash::of("disk-import").text("onto", &request.onto).text("snapshot", &increment.snapshot_id.to_string());
    let resolve = |state: &_| {
        let disk = resolve::disk(state, &request.onto)?.id;
        Ok(Spec::ImportIncrement {
            disk,
            increment,
            file_size,
            allocated_bytes: request.allocated_bytes.min(file_size),
        })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn export_disk(core: &Core, request: v1::ExportDiskRequest) -> Result<MutationResult, Refusal> {
    let mut hash = RequestHash::of("disk-export").text("disk", &request.disk);
    let is_partial = request.ranges || !request.since.is_empty();
    let backing_format = format_if_any(request.backing_format)?;
    let format = if is_partial {
        Some(if request.ranges { Format::Raw } else { Format::Qcow2 })
    } else {
        format_if_any(request.format)?
    };
    let collapse = request.collapse || format.is_some();
    if is_partial {
        hash = hash
            .text("since", &request.since)
            .text("backing", &request.backing)
            .text("backing-format", backing_format.map_or("", Format::as_str))
            .flag("ranges", request.ranges);
    }
    let plainly = request.snapshot.is_empty() && !collapse;
    // Default values are not hashed, as in `create_disk`.
    if !plainly {
        hash = hash.text("snapshot", &request.snapshot).flag("collapse", collapse);
    }
    if let Some(format) = format {
        hash = hash.text("format", format.as_str());
    }
    let resolve = |state: &State| {
        let disk = resolve::disk(state, &request.disk)?;
        if plainly {
            return Ok(Spec::ExportDisk { disk: disk.id });
        }
        let snapshot = resolve::snapshot_if_any(state, disk, &request.snapshot)?;
        let form = match resolve::snapshot_if_any(state, disk, &request.since)? {
            since if request.ranges => Some(PartialExport::Ranges { since }),
            since => since.map(|since| PartialExport::Increment {
                since,
                backing: request.backing.clone(),
                backing_format: backing_format.unwrap_or(Format::Qcow2),
            }),
        };
        Ok(Spec::ExportChain { disk: disk.id, snapshot, collapse, format, form })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn move_disk(core: &Core, request: v1::MoveDiskRequest) -> Result<MutationResult, Refusal> {
    let operation = if request.keep_sharing { "disk-relocate" } else { "disk-move" };
    let hash = RequestHash::of(operation).text("disk", &request.disk).text("to", &request.to_domain);
    let resolve = |state: &_| {
        let disk = resolve::disk(state, &request.disk)?.id;
        let to = resolve::domain(state, &request.to_domain)?.id;
        Ok(if request.keep_sharing { Spec::RelocateDisk { disk, to } } else { Spec::MoveDisk { disk, to } })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn delete_disk(core: &Core, request: v1::DeleteDiskRequest) -> Result<MutationResult, Refusal> {
    let hash = RequestHash::of("disk-delete").text("disk", &request.disk);
    let resolve = |state: &State| Ok(resolve::disk(state, &request.disk)?.id);
    begin_deletion(core, request.header, hash, resolve).await
}

/// Starts deleting the disk that `which` resolves.
pub(in crate::services) async fn begin_deletion(
    core: &Core,
    header: Option<v1::MutationHeader>,
    hash: RequestHash,
    which: impl Fn(&State) -> Result<sdm_proto::ids::DiskId, Refusal> + Sync,
) -> Result<MutationResult, Refusal> {
    let mutation = Mutation::parse(header, hash)?;
    let view = Call::begin(core).read().await?;
    if let Ok(disk) = which(&view.state)
        && !mutation.is_known(&view.state)
    {
        disk_files::require_no_writer(core, &view.state, &Spec::DeleteDisk { disk }, disk, None).await?;
    }
    mutation.begin(core, |state| Ok(Spec::DeleteDisk { disk: which(state)? })).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn a_block_domain_defaults_to_qcow2_and_preallocates_raw() {
        let sample = Sample::with_block_domain();
        let (file, block) = (sample.domain("nfs1"), sample.domain("san1"));
        assert_eq!(new_volume(file, Format::Raw, true, false), (Format::Raw, false));
        assert_eq!(new_volume(block, Format::Raw, true, false), (Format::Qcow2, false));
        assert_eq!(new_volume(block, Format::Raw, true, true), (Format::Qcow2, true));
        assert_eq!(new_volume(block, Format::Raw, false, false), (Format::Raw, true));
    }
}
