//! `VolumeService`: single layers of a disk.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::disk_files;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::remedies::set_legal_warning;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::Repair;
use sdm_state::tables::txn::Spec;

pub(crate) async fn get_volume(core: &Core, request: v1::GetVolumeRequest) -> Result<v1::GetVolumeResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let volume = resolve::volume(state, &request.volume)?;
    let shown = present::volume(state, volume);
    let places = present::places(state, volume);
    Ok(v1::GetVolumeResponse { volume: Some(shown), places, revision: state.applied_index() })
}

pub(crate) async fn set_volume_legality(
    core: &Core,
    request: v1::SetVolumeLegalityRequest,
) -> Result<v1::SetVolumeLegalityResponse, Refusal> {
    let legal = request.legal;
    require_reason(request.header.as_ref(), "a reason is required to change the legality of a volume")?;
    let hash = RequestHash::of("volume-legality").text("volume", &request.volume).flag("legal", legal);
    let mutation = Mutation::parse(request.header, hash)?;
    let resolve = |state: &State| {
        let volume = resolve::volume(state, &request.volume)?;
        Ok(Spec::SetVolumeLegality { disk: owner(state, volume)?, volume: volume.id, legal })
    };
    let view = Call::begin(core).read().await?;
    let mut warnings = Vec::new();
    if legal
        && !mutation.is_known(&view.state)
        && let Ok(Spec::SetVolumeLegality { disk, volume, .. }) = resolve(&view.state)
    {
        warnings.extend(set_legal_warning(&view.state, volume));
        let consequence = "the volume stays illegal";
        let checked = disk_files::require_files(core, &view.state, disk, Some(volume), consequence).await;
        // A shared volume is intact if another disk still has its link.
        match view.state.users_of(volume).find(|other| *other != disk) {
            Some(other) if checked.as_ref().is_err_and(|refusal| refusal.reason != Reason::WorkerBusy) => {
                disk_files::require_files(core, &view.state, other, Some(volume), consequence).await?
            }
            _ => checked?,
        }
    }
    let MutationResult { transaction, plan, .. } = mutation.begin(core, resolve).await?;
    warnings.retain(|_| plan.is_none());
    Ok(v1::SetVolumeLegalityResponse { transaction, plan, warnings })
}

pub(crate) async fn accept_volume(core: &Core, request: v1::AcceptVolumeRequest) -> Result<MutationResult, Refusal> {
    require_reason(request.header.as_ref(), "a reason is required to accept a changed volume")?;
    let mutation = Mutation::parse(request.header, RequestHash::of("volume-accept").text("volume", &request.volume))?;
    let resolve = |state: &State| {
        let volume = resolve::volume(state, &request.volume)?;
        Ok(Spec::AcceptVolume { disk: owner(state, volume)?, volume: volume.id })
    };
    mutation.begin(core, resolve).await
}

pub(crate) async fn repair_projection(
    core: &Core,
    request: v1::RepairProjectionRequest,
) -> Result<MutationResult, Refusal> {
    let hash = RequestHash::of("projection-repair").text("disk", &request.disk);
    let resolve = |state: &State| {
        let repair = Repair::Disk(resolve::disk(state, &request.disk)?.id);
        let has_tasks = state.meta.feature_level >= LEVEL_11;
        Ok(if has_tasks { Spec::Task(Box::new(Goal::Repair(repair))) } else { repair.step() })
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

fn require_reason(header: Option<&v1::MutationHeader>, message: &str) -> Result<(), Refusal> {
    if header.is_none_or(|header| header.reason.trim().is_empty()) {
        return Err(Refusal::new(Class::Invalid, Reason::ReasonMissing, message).hint("pass --reason TEXT"));
    }
    Ok(())
}

/// The disk through which a volume is locked: the disk that created it if that still uses it, or else its first user.
fn owner(state: &State, volume: &Volume) -> Result<DiskId, Refusal> {
    let mut users = state.users_of(volume.id);
    let first = users.next();
    let made_it = |id: &DiskId| *id == volume.disk;
    first.filter(made_it).or_else(|| users.find(made_it)).or(first).ok_or_else(|| {
        let message = format!("no disk uses volume {} now", volume.id);
        Refusal::new(Class::Precondition, Reason::VolumeUnused, message)
            .hint("the volume is removed when its deleted disk is collected: sdm gc list")
    })
}
