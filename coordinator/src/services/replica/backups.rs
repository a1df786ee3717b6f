//! Finds the replicas of a VM, and changes the policy for all VMs.

use super::policy_change;
use crate::consensus::core::Core;
use crate::present;
use crate::present::local_seconds;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::backups;
use sdm_state::replicas::replicas_of_vm;
use sdm_state::runs;
use sdm_state::tables::backups::BackupChange;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::txn::Spec;
use std::cmp::Reverse;

pub(crate) async fn get_vm_backups(
    core: &Core,
    request: v1::GetVmBackupsRequest,
) -> Result<v1::GetVmBackupsResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let mut response = v1::GetVmBackupsResponse { policy: present::backup_policy(state), ..Default::default() };
    if request.vm.is_empty() {
        return Ok(response);
    }
    let found = runs::find_vm(state, &request.vm);
    let name = found.as_ref().ok().and_then(|vm| present::vm_name(state, *vm)).unwrap_or_else(|| request.vm.clone());
    let detail = |replica: &Replica| present::replica_detail(state, replica);
    let typed_id = name.parse::<Uuid>().ok();
    let had_name =
        |replica: &Replica| replica.vm == typed_id || present::earlier_vm_names(state, replica).any(|own| own == name);
    let mut earlier = earlier_replicas(state, had_name);
    if earlier.is_empty() && found.is_err() {
        earlier = earlier_replicas(state, |replica| replica.name.as_str() == name);
    }
    response.earlier_replicas = earlier.into_iter().map(detail).collect();
    let vm = match found {
        Ok(vm) => vm,
        Err(refusal) if refusal.class == Class::NotFound && !response.earlier_replicas.is_empty() => {
            return Ok(response);
        }
        Err(refusal) => return Err(refusal),
    };
    let main = backups::main_replica(state, vm);
    let others = replicas_of_vm(state, vm).filter(|replica| main.is_none_or(|main| main.name != replica.name));
    response.replicas = main.into_iter().chain(others).map(detail).collect();
    response.new_replica_name = backups::new_replica_name(state, vm, &name).map(String::from).unwrap_or_default();
    response.awaits_replica = backups::is_uncovered(state, vm);
    if response.awaits_replica {
        response.obstacle = backups::obstacle(state, vm).as_ref().map(Into::into);
    }
    Ok(v1::GetVmBackupsResponse { vm: name, vm_id: vm.to_string(), ..response })
}

/// The selected replicas whose VM no longer exists, the one with the newest point first.
fn earlier_replicas(state: &State, is_selected: impl Fn(&Replica) -> bool) -> Vec<&Replica> {
    let has_lost_vm = |replica: &Replica| replica.vm.is_some_and(|vm| !runs::VmParts::of(state, vm).exists());
    let all = state.replicas.values();
    let mut found: Vec<_> = all.filter(|row| !row.is_removed && has_lost_vm(row) && is_selected(row)).collect();
    found.sort_by_key(|replica| Reverse(replica.points.last().map(|point| (point.sequence, point.unix_ms))));
    found
}

pub(crate) async fn set_backup_policy(
    core: &Core,
    request: v1::SetBackupPolicyRequest,
) -> Result<MutationResult, Refusal> {
    let hash =
        RequestHash::of("backup-policy").message(&v1::SetBackupPolicyRequest { header: None, ..request.clone() });
    let v1::SetBackupPolicyRequest { header, to_domain, settings, off, vm } = request;
    let settings = policy_change(settings.unwrap_or_default())?;
    let has_settings = settings != PolicyChange::default() || !to_domain.is_empty();
    if has_settings && (off || !vm.is_empty()) {
        let message = "a request that ends the policy or names a VM cannot also change the settings";
        return Err(Refusal::new(Class::Invalid, Reason::BadReplica, message).hint("sdm vm backup --help"));
    }
    let spec = |state: &State| {
        let change = match (vm.as_str(), off) {
            ("", true) => BackupChange::EndPolicy,
            ("", false) => new_policy(state, &to_domain, settings)?,
            (vm, true) => BackupChange::Exclude(runs::find_vm(state, vm)?),
            (vm, false) => {
                let local_s = local_seconds(&backups::known_policy(state)?.settings);
                BackupChange::Include { vm: runs::find_vm(state, vm)?, local_s }
            }
        };
        Ok(Spec::Backups(change))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

fn new_policy(state: &State, to_domain: &str, settings: PolicyChange) -> Result<BackupChange, Refusal> {
    let domain = match state.meta.backups.last_policy().filter(|last| state.domains.contains(&last.domain)) {
        _ if !to_domain.is_empty() => resolve::domain(state, to_domain)?.id,
        Some(last) => last.domain,
        None => backups::known_policy(state)?.domain,
    };
    let local_s = local_seconds(&backups::changed_policy(state, domain, &settings).settings);
    Ok(BackupChange::SetPolicy { domain, settings: Box::new(settings), local_s })
}

pub(crate) async fn record_mirror(core: &Core, request: v1::RecordMirrorRequest) -> Result<MutationResult, Refusal> {
    let hash = RequestHash::of("replica-mirror").text("replica", &request.replica).text("point", &request.point);
    let replica = resolve::new_name(&request.replica)?;
    let change = BackupChange::RecordMirror { replica, point: resolve::new_name(&request.point)? };
    Mutation::parse(request.header, hash)?.begin(core, |_| Ok(Spec::Backups(change))).await
}
