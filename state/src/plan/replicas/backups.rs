//! Checks the requests about the policy for all VMs, and derives the replica that it gives a VM.

use super::derived_name;
use super::expiry::expired_points;
use super::health;
use super::requests;
use super::requests::NAME_BYTES_MAX;
use super::requests::check_policy;
use crate::plan::Plan;
use crate::plan::plan;
use crate::runs;
use crate::runs::VmParts;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::is_archived;
use crate::state::replicas::present_source;
use crate::state::replicas::replicas_of_vm;
use crate::tables::backups::BackupChange;
use crate::tables::backups::BackupPolicy;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::replicas::PolicyChange;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaChange;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::vm::Definition;

/// Leaves room for a number.
const STEM_BYTES_MAX: usize = NAME_BYTES_MAX - 8;
/// More than the limit on replicas, so that one number is free.
const NUMBERS_MAX: usize = 10_000;
/// The status names all of them.
const VMS_NAMED_MAX: usize = 10;

/// # Errors
/// `NO_BACKUP_POLICY`.
pub fn known_policy(state: &State) -> Result<&BackupPolicy, Refusal> {
    state.meta.backups.policy.as_ref().ok_or_else(|| {
        Refusal::new(Class::Precondition, Reason::NoBackupPolicy, "the cluster has no policy that backs up all VMs")
            .hint("sdm vm backup --all --to DOMAIN --at 02:00")
    })
}

/// The policy after a request has changed it.
#[must_use]
pub fn changed_policy(state: &State, domain: DomainId, change: &PolicyChange) -> BackupPolicy {
    let before = state.meta.backups.last_policy().map(|policy| policy.settings.clone());
    BackupPolicy { domain, settings: before.unwrap_or_default().with(change) }
}

pub fn followers(state: &State) -> impl Iterator<Item = &Replica> {
    state.replicas.values().filter(|replica| replica.follows_policy && !replica.is_removed)
}

/// Whether the replica has lost all its points with its domain, so that the policy can give it another one.
pub(crate) fn has_lost_domain(state: &State, replica: &Replica) -> bool {
    !state.domains.contains(&replica.domain) && replica.targets().next().is_none()
}

/// The replica that follows the policy when its VM does.
#[must_use]
pub fn main_replica(state: &State, vm: Uuid) -> Option<&Replica> {
    let domain = state.meta.backups.policy.as_ref().map(|policy| policy.domain);
    replicas_of_vm(state, vm).min_by_key(|replica| (!replica.follows_policy, Some(replica.domain) != domain))
}

/// Whether the policy has yet to give the VM a replica. A replica of its disks alone cannot restore the VM.
#[must_use]
pub fn is_uncovered(state: &State, vm: Uuid) -> bool {
    state.meta.backups.policy.is_some() && replicas_of_vm(state, vm).next().is_none() && needs_schedule(state, vm)
}

/// The VMs whose own replicas have no schedule. The policy leaves those replicas alone, so it never backs up these VMs.
pub fn unscheduled_vms(state: &State) -> impl Iterator<Item = &Definition> {
    let is_scheduled = |replica: &Replica| replica.follows_policy || replica.policy.every_s > 0;
    state.definitions.values().map(|row| &row.definition).filter(move |vm| {
        let replicas = || replicas_of_vm(state, vm.id);
        replicas().next().is_some() && !replicas().any(is_scheduled) && needs_schedule(state, vm.id)
    })
}

fn needs_schedule(state: &State, vm: Uuid) -> bool {
    !state.meta.backups.excluded_vms.contains(&vm)
        && state.definitions.contains(&vm)
        && !VmParts::of(state, vm).written_now().is_empty()
}

pub fn uncovered_vms(state: &State) -> impl Iterator<Item = Uuid> + '_ {
    let vms = state.meta.backups.policy.iter().flat_map(|_| state.definitions.values());
    vms.map(|row| row.definition.id).filter(|vm| is_uncovered(state, *vm))
}

/// A free name for a replica of the VM: its own name, as far as a name can have its characters.
#[must_use]
pub fn new_replica_name(state: &State, vm: Uuid, vm_name: &str) -> Option<Name> {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || "._".contains(letter) { letter } else { '-' };
    let text: String = vm_name.chars().map(plain).take(STEM_BYTES_MAX).collect();
    let mut stem = text.trim_matches(['-', '.', '_']).to_owned();
    if stem.parse::<Name>().is_err() {
        stem = format!("vm-{:.8}", vm.to_string());
    }
    let disks = VmParts::of(state, vm).written_now();
    let is_free = |name: &Name| {
        let mut targets = disks.iter().filter_map(|id| derived_name(name, &state.disks.get(id)?.name));
        !state.replicas.contains(name) && targets.all(|target| state.disk_named(&target).is_none())
    };
    let numbered = (2..NUMBERS_MAX).map(|number| format!("{stem}-{number}"));
    std::iter::once(stem.clone()).chain(numbered).filter_map(|text| text.parse().ok()).find(is_free)
}

/// The request that creates the VM's replica. The policy's settings are applied afterwards.
pub(crate) fn creation(state: &State, vm: Uuid, local_s: u64) -> Result<(Name, ReplicaChange), Refusal> {
    let domain = known_policy(state)?.domain;
    let definition = runs::known_definition(state, vm)?;
    let name = new_replica_name(state, vm, &definition.name).ok_or_else(|| {
        Refusal::new(Class::Conflict, Reason::ReplicaExists, "no name is free for its replica").hint("sdm replica list")
    })?;
    let disks = VmParts::of(state, vm).written_now();
    Ok((name, ReplicaChange::Create { disks, vm: Some(vm), domain, policy: PolicyChange::default(), local_s }))
}

/// Why the policy cannot give the VM a replica.
#[must_use]
pub fn obstacle(state: &State, vm: Uuid) -> Option<Refusal> {
    plan_change(state, &BackupChange::Cover { vm, local_s: 0 }).err()
}

fn label(state: &State, vm: Uuid) -> Result<String, Refusal> {
    match state.runs.get(&vm) {
        Some(run) => Ok(runs::vm_label(&run.name).to_string()),
        None => Ok(runs::vm_label(&runs::known_definition(state, vm)?.name).to_string()),
    }
}

pub(in crate::plan) fn plan_change(state: &State, change: &BackupChange) -> Result<Plan, Refusal> {
    let mut objects = Vec::new();
    let summary = match change {
        BackupChange::SetPolicy { domain, settings, .. } => {
            let policy = changed_policy(state, *domain, settings);
            if policy.settings.every_s == 0 {
                return Err(Refusal::new(
                    Class::Invalid,
                    Reason::BadReplica,
                    "the policy for all VMs needs a schedule",
                )
                .hint("pass --at 02:00 or --every 6h; to end the policy: sdm vm backup --all --off"));
            }
            check_policy(state, &policy.settings)?;
            for replica in followers(state) {
                check_policy(state, &policy.applied_to(&replica.policy))?;
            }
            format!("back up all VMs to {}", state.known_domain(*domain)?.name)
        }
        BackupChange::EndPolicy => "end the scheduled backups of all VMs, and keep their points".to_owned(),
        &BackupChange::Cover { vm, local_s } if is_uncovered(state, vm) => {
            let (name, creation) = creation(state, vm, local_s)?;
            return requests::plan_change(state, &name, &creation);
        }
        BackupChange::Cover { vm, .. } => format!("change nothing, because VM {} needs no replica", label(state, *vm)?),
        BackupChange::Exclude(vm) => {
            format!("end the scheduled backups of VM {}, and keep its points", label(state, *vm)?)
        }
        BackupChange::Include { vm, .. } => {
            let policy = known_policy(state)?;
            if let Some(replica) = main_replica(state, *vm) {
                check_policy(state, &policy.applied_to(&replica.policy))?;
            }
            format!("back up VM {} by the policy for all VMs", label(state, *vm)?)
        }
        BackupChange::RecordMirror { replica, point } => {
            super::known_replica(state, replica)?;
            objects.push(format!("replica/{replica}"));
            format!("record that replica {replica} is mirrored up to point {point}")
        }
    };
    Ok(plan(vec![(Resource::Name("backups".to_owned()), Mode::Exclusive)], summary, &objects))
}

pub(crate) fn warnings(state: &State, change: &BackupChange) -> Vec<String> {
    match change {
        BackupChange::SetPolicy { domain, settings, .. } => {
            policy_warnings(state, &changed_policy(state, *domain, settings))
        }
        BackupChange::Include { vm, .. } => {
            let policy = state.meta.backups.policy.as_ref();
            Vec::from_iter(policy.and_then(|policy| expiry_warning(state, policy, main_replica(state, *vm))))
        }
        BackupChange::EndPolicy
        | BackupChange::Cover { .. }
        | BackupChange::Exclude(_)
        | BackupChange::RecordMirror { .. } => Vec::new(),
    }
}

/// Counts the points that these replicas keep now, and that the policy's retention ends.
fn expiry_warning<'s>(
    state: &State,
    policy: &BackupPolicy,
    replicas: impl IntoIterator<Item = &'s Replica>,
) -> Option<String> {
    let mut count = 0;
    for replica in replicas.into_iter().filter(|replica| !is_archived(state, replica)) {
        let changed = Replica { policy: policy.applied_to(&replica.policy), ..replica.clone() };
        let before = expired_points(state, replica);
        count += expired_points(state, &changed).iter().filter(|point| !before.contains(point)).count() as u64;
    }
    let keep = policy.settings.keep;
    (count > 0).then(|| format!("with --keep {keep}, the next backups delete {}", plural(count, "older point")))
}

fn policy_warnings(state: &State, policy: &BackupPolicy) -> Vec<String> {
    let mut warnings = Vec::from_iter(expiry_warning(state, policy, followers(state)));
    let stays_elsewhere = |replica: &&Replica| replica.domain != policy.domain && !has_lost_domain(state, replica);
    let elsewhere = followers(state).filter(stays_elsewhere).count() as u64;
    if elsewhere > 0 {
        warnings.push(format!(
            "only new backups go to this domain, and the policy continues {} in other domains; `sdm domain drain` moves them",
            plural(elsewhere, "backup")
        ));
    }
    for vm in unscheduled_vms(state).take(VMS_NAMED_MAX) {
        let (label, word) = (runs::vm_label(&vm.name), runs::definition_word(state, vm));
        warnings.push(format!(
            "VM {label} keeps its own backup, which has no schedule; to change that: sdm vm backup {word} --on"
        ));
    }
    warnings
}

/// Warns that the policy replaces a deleted replica.
pub(super) fn deletion_warning(state: &State, name: &Name) -> Option<String> {
    let vm = state.replicas.get(name)?.vm?;
    let definition = &state.definitions.get(&vm)?.definition;
    let backups = &state.meta.backups;
    if backups.policy.is_none() || backups.excluded_vms.contains(&vm) || replicas_of_vm(state, vm).count() > 1 {
        return None;
    }
    let word = runs::definition_word(state, definition);
    Some(format!("the policy for all VMs then starts a new backup; to prevent that: sdm vm backup {word} --off"))
}

/// How to end the policy's use of this domain. `None` if it sends no new backups there.
pub(crate) fn domain_hint(state: &State, domain: DomainId) -> Option<&'static str> {
    let is_used = state.meta.backups.policy.as_ref().is_some_and(|policy| policy.domain == domain);
    is_used.then_some("sdm vm backup --all --to DOMAIN, or sdm vm backup --all --off")
}

/// The command that replaces this disk of a VM by its newest sound backup from before any damage of the disk.
fn restore_command(state: &State, disk: DiskId) -> Option<String> {
    if !backs_up_vms(state) {
        return None;
    }
    let command = |replica: &Replica| {
        let definition = &state.definitions.get(&replica.vm?)?.definition;
        let own = replica.current_disks().find(|own| present_source(state, own) == disk)?;
        let point = health::best_point(state, &replica.points, own)?;
        let has_other_backup = replicas_of_vm(state, definition.id).count() > 1;
        let from = if has_other_backup { format!(" --from {}", replica.name) } else { String::new() };
        let vm = runs::definition_word(state, definition);
        let device = shell_word(&definition.drive_of(disk)?.device);
        Some((
            (point.sequence, point.unix_ms),
            format!("sdm vm restore {vm} --disk {device} --point {}{from}", point.name),
        ))
    };
    let replicas = runs::definitions_of(state, disk).flat_map(|vm| replicas_of_vm(state, vm.id));
    let (_, newest) = replicas.filter_map(command).max()?;
    Some(newest)
}

/// Adds the command that replaces this disk of a VM by its backup.
#[must_use]
pub fn with_restore_hint(state: &State, disk: DiskId, hint: String) -> String {
    match restore_command(state, disk) {
        Some(command) => format!("{hint}; to replace the disk by its backup: {command}"),
        None => hint,
    }
}
