//! Changes a disk's name, description, labels or size, and resolves its foreign chain.

use super::api::DiskApi;
use super::validate::description;
use super::validate::rounded;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs::foreign_chain::resolution;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::labels::LabelChange;
use sdm_state::tables::txn::Spec;

impl DiskApi {
    pub(super) async fn rename(&self, request: v1::RenameDiskRequest) -> Result<v1::RenameDiskResponse, Refusal> {
        let name = resolve::new_name(&request.name)?;
        let hash = RequestHash::of("disk-rename").text("disk", &request.disk).text("name", name.as_str());
        let mutation = Mutation::parse(request.header, hash)?;
        let resolve = |state: &_| Ok(Spec::RenameDisk { disk: resolve::disk(state, &request.disk)?.id, name });
        let MutationResult { transaction, plan } = mutation.begin(self.core(), resolve).await?;
        Ok(v1::RenameDiskResponse { transaction, plan })
    }

    pub(super) async fn describe(&self, request: v1::DescribeDiskRequest) -> Result<v1::DescribeDiskResponse, Refusal> {
        let description = description(request.description)?;
        let hash = RequestHash::of("disk-describe").text("disk", &request.disk).text("description", &description);
        let mutation = Mutation::parse(request.header, hash)?;
        let resolve = |state: &_| Ok(Spec::DescribeDisk { disk: resolve::disk(state, &request.disk)?.id, description });
        let MutationResult { transaction, plan } = mutation.begin(self.core(), resolve).await?;
        Ok(v1::DescribeDiskResponse { transaction, plan })
    }

    pub(super) async fn resolve(&self, request: v1::ResolveDiskRequest) -> Result<v1::ResolveDiskResponse, Refusal> {
        let committed = request.committed;
        let hash =
            RequestHash::of("disk-resolve").text("disk", &request.disk).number("committed", u64::from(committed));
        let mutation = Mutation::parse(request.header, hash)?;
        let resolve = |state: &State| Ok(resolution(state, resolve::disk(state, &request.disk)?, committed));
        let MutationResult { transaction, plan } = mutation.begin(self.core(), resolve).await?;
        Ok(v1::ResolveDiskResponse { transaction, plan })
    }

    pub(super) async fn label(&self, request: v1::LabelDiskRequest) -> Result<v1::LabelDiskResponse, Refusal> {
        let change =
            LabelChange { set: request.set.into_iter().collect(), remove: request.remove.into_iter().collect() };
        change.check()?;
        let hash = RequestHash::of("disk-label").text("disk", &request.disk).text("change", &change.text());
        let mutation = Mutation::parse(request.header, hash)?;
        let resolve = |state: &_| Ok(Spec::LabelDisk { disk: resolve::disk(state, &request.disk)?.id, change });
        let MutationResult { transaction, plan } = mutation.begin(self.core(), resolve).await?;
        Ok(v1::LabelDiskResponse { transaction, plan })
    }

    pub(super) async fn resize(&self, request: v1::ResizeDiskRequest) -> Result<v1::ResizeDiskResponse, Refusal> {
        let wanted = RequestedSize::parse(request.size, request.grow_by)?;
        let hash = RequestHash::of("disk-resize")
            .text("disk", &request.disk)
            .number("size", request.size)
            .number("grow-by", request.grow_by);
        let mutation = Mutation::parse(request.header, hash)?;
        let resolve = |state: &State| {
            let disk = resolve::disk(state, &request.disk)?;
            Ok(Spec::ResizeDisk { disk: disk.id, size: wanted.size(virtual_size(state, disk))? })
        };
        let MutationResult { transaction, plan } = mutation.begin(self.core(), resolve).await?;
        Ok(v1::ResizeDiskResponse { transaction, plan })
    }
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
