//! Derives the next step of a clone, an import or a restore, and the definitions of their VMs.

use super::Need;
use crate::plan::tasks::builds::completion;
use crate::plan::tasks::builds::creation;
use crate::plan::tasks::space::amount_of;
use crate::runs::parsing;
use crate::state::State;
use crate::tables::definitions::DefinitionChange;
use crate::tables::tasks::Amount;
use crate::tables::tasks::Build;
use crate::tables::tasks::DiskSource;
use crate::tables::tasks::Task;
use crate::tables::txn::Spec;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::Definition;
use sdm_vm_xml as xml;

pub(super) fn need(state: &State, build: &Build, task: &Task) -> Result<Need, Refusal> {
    let round = task.defined;
    let mut remaining = remaining_amount(state, build, task)?;
    let newest = build.disks.iter().zip(&task.disks).next_back();
    if let Some(spec) = newest.and_then(|(new, disk)| completion(state, new, *disk)) {
        remaining.steps += 1;
        remaining.bytes = remaining.bytes.saturating_add(amount_of(state, [&spec]).bytes);
        return Ok(Need::step(state, spec, remaining, false));
    }
    if let Some(new) = build.disks.get(task.disks.len()) {
        if let DiskSource::Upload(_) = new.source {
            return Ok(Need::Upload(remaining));
        }
        let mut need = Need::step(state, creation(build, round, new)?, remaining, false);
        if let Need::Step(step) = &mut need {
            step.labels = new.labels.clone();
        }
        return Ok(need);
    }
    if build.vms.is_empty() {
        return Ok(Need::End(Vec::new()));
    }
    let definition = definition(state, build, round, &task.disks)?;
    let spec = Spec::Definition { vm: definition.id, change: change(build, definition, &task.disks) };
    Ok(Need::step(state, spec, remaining, round + 1 >= build.rounds()))
}

fn remaining_amount(state: &State, build: &Build, task: &Task) -> Result<Amount, Refusal> {
    let steps = build.disks.iter().map(|disk| creation(build, task.defined, disk)).collect::<Result<Vec<_>, _>>()?;
    let whole = amount_of(state, &steps);
    let current = amount_of(state, steps.iter().skip(task.disks.len()));
    let later_rounds = build.rounds().saturating_sub(task.defined + 1) as u64;
    let definitions = build.vms.len().saturating_sub(task.defined) as u64;
    Ok(Amount {
        steps: current.steps + whole.steps * later_rounds + definitions,
        bytes: current.bytes.saturating_add(whole.bytes.saturating_mul(later_rounds)),
    })
}

/// `disks` has the id of each new disk.
pub(super) fn change(build: &Build, definition: Box<Definition>, disks: &[DiskId]) -> DefinitionChange {
    let firmware = build.firmware.clone();
    let Some(replacement) = build.replacement() else {
        return DefinitionChange::Define { definition, firmware, only_new: true };
    };
    let mut renames = replacement.old_disks.clone();
    renames.extend(disks.iter().copied().zip(replacement.new_names.iter().cloned()));
    DefinitionChange::Restore { definition, firmware, renames }
}

/// The definition of a round's VM. `disks` has the id of each new disk.
pub(super) fn definition(
    state: &State,
    build: &Build,
    round: usize,
    disks: &[DiskId],
) -> Result<Box<Definition>, Refusal> {
    let mut names = Vec::new();
    for disk in &build.disks {
        names.push(String::from(build.disk_name(round, disk)?));
    }
    let text = match build.copy_named(round) {
        Some(vm) => {
            let seed = build.disks.iter().position(|disk| build.is_seed(disk)).map(|position| names[position].as_str());
            let clones = build.disks.iter().map(|disk| disk.reference.clone()).zip(names.clone()).collect();
            xml::clone_definition(&build.xml, vm, &clones, seed, &build.kept_macs)?
        }
        None => build.xml.to_string(),
    };
    let vm = match build.replacement() {
        Some(replacement) => replacement.vm,
        None => parsing::choose_id(state, &xml::Template::parse(&text)?, true),
    };
    let resolve = |reference: &str| match names.iter().zip(disks).find(|(name, _)| *name == reference) {
        Some((_, disk)) => Ok(*disk),
        None => existing_disk(state, reference),
    };
    parsing::parse(state, &text, vm, &resolve)
}

fn existing_disk(state: &State, reference: &str) -> Result<DiskId, Refusal> {
    if let Ok(id) = reference.parse() {
        return Ok(state.known_disk(id)?.0.id);
    }
    let disk = reference.parse().ok().and_then(|name| state.disk_named(&name));
    disk.map(|disk| disk.id).ok_or_else(|| {
        let message = format!("the definition names the disk {}, which does not exist", quoted(reference));
        Refusal::new(Class::NotFound, Reason::DiskNotFound, message).hint("sdm disk list")
    })
}
