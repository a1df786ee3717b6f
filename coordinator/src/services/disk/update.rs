//! Changes a disk's name, description, labels or size, and resolves its foreign chain.

use super::validate::description;
use super::validate::rounded;
use crate::consensus::core::Core;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::LabelChange;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs::foreign_chain::resolution;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::txn::Spec;

pub(crate) async fn rename_disk(core: &Core, request: v1::RenameDiskRequest) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(&request.name)?;
    let hash = RequestHash::of("disk-rename").text("disk", &request.disk).text("name", name.as_str());
    let resolve = |state: &_| Ok(Spec::RenameDisk { disk: resolve::disk(state, &request.disk)?.id, name });
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn describe_disk(core: &Core, request: v1::DescribeDiskRequest) -> Result<MutationResult, Refusal> {
    let description = description(request.description)?;
    let hash = RequestHash::of("disk-describe").text("disk", &request.disk).text("description", &description);
    let resolve = |state: &_| Ok(Spec::DescribeDisk { disk: resolve::disk(state, &request.disk)?.id, description });
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn resolve_disk(core: &Core, request: v1::ResolveDiskRequest) -> Result<MutationResult, Refusal> {
    let committed = request.committed;
    let hash = RequestHash::of("disk-resolve").text("disk", &request.disk).flag("committed", committed);
    let resolve = |state: &State| Ok(resolution(state, resolve::disk(state, &request.disk)?, committed));
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn label_disk(core: &Core, request: v1::LabelDiskRequest) -> Result<MutationResult, Refusal> {
    let change = LabelChange { set: request.set.into_iter().collect(), remove: request.remove.into_iter().collect() };
    change.check()?;
    let hash = RequestHash::of("disk-label").text("disk", &request.disk).text("change", &change.text());
    let resolve = |state: &_| Ok(Spec::LabelDisk { disk: resolve::disk(state, &request.disk)?.id, change });
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn resize_disk(core: &Core, request: v1::ResizeDiskRequest) -> Result<MutationResult, Refusal> {
    let wanted = RequestedSize::parse(request.size, request.grow_by)?;
    let hash = RequestHash::of("disk-resize")
        .text("disk", &request.disk)
        .number("size", request.size)
        .number("grow-by", request.grow_by);
    let resolve = |state: &State| {
        let disk = resolve::disk(state, &request.disk)?;
        Ok(Spec::ResizeDisk { disk: disk.id, size: wanted.size(virtual_size(state, disk))? })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

fn virtual_size(state: &State, disk: &Disk) -> u64 {
    disk.volumes.last().and_then(|leaf| state.volumes.get(leaf)).map_or(0, |leaf| leaf.virtual_size)
}

/// An absolute size or an increment.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestedSize {
    Size(u64),
    More(u64),
}

impl RequestedSize {
    fn parse(size: u64, grow_by: u64) -> Result<Self, Refusal> {
        match (size, grow_by) {
            (0, 0) => Err(Refusal::new(Class::Invalid, Reason::SizeZero, "neither a size nor an increment was given")
                .hint("specify the new size, or grow_by")),
            (size, 0) => Ok(Self::Size(size)),
            (0, more) => Ok(Self::More(more)),
            _ => Err(Refusal::new(Class::Invalid, Reason::SizeTwice, "both a size and an increment were given")
                .hint("specify only one of them")),
        }
    }

    fn size(self, now: u64) -> Result<u64, Refusal> {
        match self {
            Self::Size(size) => rounded(size),
            Self::More(more) => rounded(now.saturating_add(more)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_either_absolute_or_relative() {
        assert_eq!(RequestedSize::parse(0, 0).unwrap_err().reason, "SIZE_ZERO");
        assert_eq!(RequestedSize::parse(1, 1).unwrap_err().reason, "SIZE_TWICE");
        assert_eq!(RequestedSize::parse(8192, 0).unwrap().size(4096), Ok(8192));
        assert_eq!(RequestedSize::parse(0, 1).unwrap().size(4096), Ok(8192));
        assert_eq!(RequestedSize::parse(0, u64::MAX).unwrap().size(4096).unwrap_err().reason, "SIZE_TOO_LARGE");
    }
}
