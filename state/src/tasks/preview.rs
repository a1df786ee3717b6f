//! Checks a whole task before it begins, and describes it. A dry run and a real request both use the result.

use super::builds;
use super::demand::Demand;
use super::drains;
use crate::dry_run;
use crate::dry_run::PlanShown;
use crate::dry_run::Terms;
use crate::dry_run::vm_warnings;
use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::plan::tasks::builds::creation;
use crate::plan::tasks::space;
use crate::plan::tasks::vms::after_power_off;
use crate::plan::tasks::vms::remaining_steps;
use crate::plan::vm::definitions::check_name;
use crate::plan::vm::definitions::check_new_vm;
use crate::runs;
use crate::runs::parsing;
use crate::shared_storage::luns;
use crate::state::State;
use crate::state::tasks::open_tasks;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::tasks::Build;
use crate::tables::tasks::DiskSource;
use crate::tables::tasks::Drain;
use crate::tables::tasks::FATAL_TO_DRAIN;
use crate::tables::tasks::Goal;
use crate::tables::tasks::Leftover;
use crate::tables::tasks::Origin;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_vm_xml as xml;
use std::collections::BTreeSet;

/// The plan lists this many steps, so that it fits into a response.
const STEPS_SHOWN: u64 = 100;

/// What a task would do.
#[derive(Clone, Debug, Default)]
pub struct Preview {
    pub plan: PlanShown,
    pub steps: u64,
    /// The most space that it would take at a time.
    pub bytes: u64,
    /// The disks that a drain would move, and what it would leave.
    pub moves: Vec<DiskId>,
    pub left: Vec<Leftover>,
}

struct Previewer {
    terms: Terms,
    demand: Demand,
    preview: Preview,
}

/// # Errors
/// The refusal of the task or of one of its steps, or NO_SPACE if the steps do not fit together.
pub fn preview(state: &State, goal: &Goal, terms: &Terms) -> Result<Preview, Refusal> {
    // A VM that exists has disks of the same names, but is the cause to report.
    if let Some(build) = goal.build() {
        check_open_tasks(state, build)?;
        check_names(state, build)?;
    }
    let mut plan = state.dry_run_with(&Spec::Task(Box::new(goal.clone())), terms)?;
    let limit_steps = std::mem::take(&mut plan.steps);
    let preview = Preview { plan, ..Preview::default() };
    let intent = Intent::of_step(goal, terms.intent.discards_saves);
    let mut previewer = Previewer { terms: Terms { intent, ..terms.clone() }, demand: Demand::default(), preview };
    match goal {
        Goal::Build(build) => previewer.add_build(state, build)?,
        Goal::Drain(drain) => previewer.add_drain(state, drain)?,
        Goal::Repair(repair) => {
            previewer.add(state, &repair.step(), 1)?;
            previewer.add_summary("wait until a worker has rewritten the metadata".to_owned());
        }
        Goal::Accept(accept) => {
            previewer.add(state, &Spec::Domain(DomainChange::Accept(accept.clone())), 1)?;
            previewer.add_summary("read the disks on the LUNs".to_owned());
        }
        Goal::MoveVm { .. } | Goal::DeleteVmSnapshot { .. } | Goal::RevertVm { .. } => {
            for step in remaining_steps(state, goal) {
                if let Spec::RevertVm { vm, .. } = step {
                    previewer.add(&after_power_off(state, vm), &step, 1)?;
                } else {
                    previewer.add(state, &step, 1)?;
                }
            }
            previewer.demand.check(state)?;
        }
    }
    let mut preview = Preview { bytes: previewer.demand.bytes(), ..previewer.preview };
    let unlisted = preview.steps.saturating_sub(preview.plan.steps.len() as u64);
    if unlisted > 0 {
        preview.plan.steps.push(format!("and {}", plural(unlisted, "further step")));
    }
    preview.plan.steps.extend(limit_steps);
    Ok(preview)
}

/// Like [`dry_run::volumes_to_count`], for all steps.
#[must_use]
pub fn volumes_to_count(state: &State, goal: &Goal) -> Vec<(DiskId, VolumeId)> {
    let steps: Vec<Spec> = match goal {
        Goal::Build(build) => build.disks.iter().filter_map(|disk| creation(build, 0, disk).ok()).collect(),
        Goal::Drain(drain) => {
            drains::disks(state, drain).into_iter().filter_map(|disk| drains::thinning(state, drain, disk)).collect()
        }
        Goal::MoveVm { .. } | Goal::DeleteVmSnapshot { .. } | Goal::RevertVm { .. } => remaining_steps(state, goal),
        Goal::Accept(_) | Goal::Repair(_) => Vec::new(),
    };
    steps.iter().flat_map(|step| dry_run::volumes_to_count(state, step)).collect()
}

impl Previewer {
    fn add_summary(&mut self, summary: String) {
        self.preview.steps += 1;
        if self.preview.steps <= STEPS_SHOWN {
            self.preview.plan.steps.push(summary);
        }
    }

    fn plan_of(&self, state: &State, spec: &Spec) -> Result<PlanShown, Refusal> {
        let limit = if spec.describe().moves_data { self.terms.limit } else { None };
        // A drain moves the result of a conversion, and not the counted volume.
        let is_move = matches!(spec, Spec::RelocateDisk { .. });
        let counts = if is_move { Default::default() } else { self.terms.counts.clone() };
        state.dry_run_with(spec, &Terms { limit, counts, ..self.terms.clone() })
    }

    /// Checks a step that the task runs `times` times.
    fn add(&mut self, state: &State, spec: &Spec, times: u32) -> Result<(), Refusal> {
        let step = self.plan_of(state, spec).map_err(|refusal| space::with_holders_of(state, spec, refusal))?;
        self.demand.add(state, spec, &self.terms, times);
        self.add_summary(step.summary);
        let plan = &mut self.preview.plan;
        add_new(&mut plan.warnings, step.warnings);
        add_new(&mut plan.cautions, step.cautions);
        plan.log_entries = plan.log_entries.saturating_add(step.log_entries.saturating_mul(times));
        if self.preview.steps <= STEPS_SHOWN {
            plan.placements.extend(step.placements);
        }
        Ok(())
    }

    fn add_build(&mut self, state: &State, build: &Build) -> Result<(), Refusal> {
        let rounds = u32::try_from(build.rounds()).unwrap_or(u32::MAX);
        for disk in &build.disks {
            self.add(state, &creation(build, 0, disk)?, rounds)?;
            if disk.size_min > 0 {
                state.check_size(disk.size_min)?;
            }
            match &disk.source {
                DiskSource::Upload(upload) if disk.size_min > 0 => {
                    self.demand.add_conversion(state, disk.domain, upload, disk.size_min);
                }
                DiskSource::Seed => require_seed_writer(state, disk.domain)?,
                DiskSource::Upload(_)
                | DiskSource::Link { .. }
                | DiskSource::Copy { .. }
                | DiskSource::Empty { .. } => {}
            }
        }
        if let Some(name) = build.vms.first() {
            let placeholder = |position: usize| DiskId::derive("new disk", &[&position.to_be_bytes()]);
            let disks: Vec<DiskId> = (0..build.disks.len()).map(placeholder).collect();
            let definition = builds::definition(state, build, 0, &disks)?;
            check_new_vm(state, &definition, build.replacement().is_none(), |disk| disks.contains(&disk))?;
            let vm = definition.id;
            let warnings = vm_warnings::of_change(state, vm, &builds::change(build, definition, &disks));
            add_new(&mut self.preview.plan.warnings, warnings);
            self.add_summary(format!("define VM {}", runs::vm_label(name)));
        }
        let whole = Spec::Task(Box::new(Goal::Build(build.clone())));
        add_new(&mut self.preview.plan.warnings, conditions::warnings(state, &whole, self.terms.intent));
        self.preview.steps *= u64::from(rounds);
        self.demand.check(state)
    }

    /// Gives the disk in `state` the size that it has after its conversion. The move frees the space of that copy again.
    fn add_thinning(&mut self, state: &mut State, disk: DiskId, conversion: &Spec) -> Result<(), Refusal> {
        let step = self.plan_of(state, conversion)?;
        let file_size = step.placements.iter().map(|placement| placement.reserved_bytes).sum();
        self.add_summary(step.summary);
        let base = state.chain(disk).next().cloned();
        if let Some(row) = base {
            state.put_volume(Volume { format: Format::Qcow2, file_size, allocated_bytes: file_size, ..row });
        }
        Ok(())
    }

    fn add_drain(&mut self, state: &State, drain: &Drain) -> Result<(), Refusal> {
        let mut marked = state.clone();
        if let Some(lun) = &drain.lun
            && !luns::is_draining(state, drain.domain, &lun.wwid)
        {
            self.add(state, &drains::mark(drain, lun), 1)?;
            let mut domain = state.known_domain(drain.domain)?.clone();
            if let Some(block) = &mut domain.block {
                block.draining.push(lun.clone());
            }
            marked.put_domain(domain);
        }
        if let Some(spec) = drains::retention_change(state, drain) {
            self.add(state, &spec, 1)?;
        }
        let mut left = Vec::new();
        for disk in drains::disks(state, drain) {
            if let Some(spec) = drains::thinning(state, drain, disk)
                && let Err(refusal) = self.add_thinning(&mut marked, disk.id, &spec)
            {
                left.push(drains::left_disk(disk, refusal));
                continue;
            }
            let relocation = Spec::RelocateDisk { disk: disk.id, to: drain.to };
            match self.add(&marked, &relocation, 1) {
                Ok(()) => self.preview.moves.push(disk.id),
                Err(refusal) if refusal.is_any(&FATAL_TO_DRAIN) => return Err(refusal),
                // The sum decides, because an earlier move can free the space for this one.
                Err(refusal) if refusal.reason == Reason::NoSpace => {
                    self.demand.add(&marked, &relocation, &self.terms, 1);
                    self.add_summary(format!("move disk {}", disk.name));
                    self.preview.moves.push(disk.id);
                }
                Err(refusal) => left.push(drains::left_disk(disk, refusal)),
            }
        }
        self.demand.check(&marked).map_err(|refusal| cannot_fit(state, drain, refusal))?;
        if let Some(lun) = &drain.lun {
            if let Err(refusal) = marked.plan_admitted(&drains::removal(drain, lun), None)
                && refusal.reason != Reason::DomainInUse
            {
                return Err(refusal);
            }
            self.add_summary("remove the LUN from the domain".to_owned());
        }
        left.extend(drains::obstacles(state, drain, |row| !drains::is_due(state, row)));
        self.preview.left = drains::shortened(left);
        Ok(())
    }
}

fn add_new(known: &mut Vec<String>, warnings: Vec<String>) {
    for warning in warnings {
        if !known.contains(&warning) && (known.len() as u64) < STEPS_SHOWN {
            known.push(warning);
        }
    }
}

/// The VMs and the disks that a build has yet to complete.
fn pending_names(build: &Build, defined: usize) -> BTreeSet<String> {
    let mut names = BTreeSet::from_iter(build.vms.iter().skip(defined).map(|vm| format!("VM {}", runs::vm_label(vm))));
    for round in defined..build.rounds() {
        let disks = build.disks.iter().filter_map(|disk| build.disk_name(round, disk).ok());
        names.extend(disks.map(|disk| format!("disk {disk}")));
    }
    names
}

/// Refuses a name that an open task is going to use. That task is often the interrupted first run of the same command.
fn check_open_tasks(state: &State, build: &Build) -> Result<(), Refusal> {
    let wanted = pending_names(build, 0);
    for txn in open_tasks(state) {
        let Some((other, task)) = txn.spec.goal().and_then(Goal::build).zip(txn.task()) else { continue };
        let pending = pending_names(other, task.defined);
        let Some(name) = pending.intersection(&wanted).next() else { continue };
        let id = txn.id;
        let hint = format!(
            "to continue or follow that task, repeat its command with --request-id {id}; to take it back: sdm txn abort {id}"
        );
        return Err(Refusal::new(Class::Precondition, Reason::Locked, format!("task {id} is still creating {name}"))
            .hint(hint)
            .blocker("transaction", id.to_string(), txn.summary.clone()));
    }
    Ok(())
}

/// Checks the names of all rounds, and the host names of clones.
fn check_names(state: &State, build: &Build) -> Result<(), Refusal> {
    let is_clone = build.copy_named(0).is_some();
    if !is_clone && !build.vms.is_empty() && build.replacement().is_none() {
        let template = xml::Template::parse(&build.xml)?;
        check_name(state, parsing::choose_id(state, &template, true), template.name(), true)?;
    }
    // A renamed VM keeps the names of its disks, and a second import of its package names that VM.
    if build.origin == Origin::Import
        && let Ok(definition) = builds::definition(state, build, 0, &[])
    {
        check_new_vm(state, &definition, true, |_| false)?;
    }
    let mut disks = BTreeSet::new();
    for round in 0..build.rounds() {
        if let Some(vm) = build.copy_named(round) {
            check_name(state, parsing::default_id_of(state, vm, true), vm, true)?;
        }
        if let Some((seed, vm)) = build.seed.as_ref().zip(build.vms.get(round)) {
            seed.hostname_of(vm)?;
        }
        for disk in &build.disks {
            let name = build.disk_name(round, disk)?;
            state.check_new_disk(&name)?;
            if !disks.insert(name.clone()) {
                let message = format!("two new disks would be named {name}");
                return Err(Refusal::new(Class::Invalid, Reason::BadName, message).hint("give each its own name"));
            }
        }
    }
    Ok(())
}

fn require_seed_writer(state: &State, domain: DomainId) -> Result<(), Refusal> {
    if state.workers_reaching(domain).any(|worker| worker.takes_work() && worker.supports(LEVEL_11)) {
        return Ok(());
    }
    let message = "no worker that reaches the domain runs a release that can write a cloud-init seed";
    Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade the workers: sdm worker list"))
}

fn cannot_fit(state: &State, drain: &Drain, refusal: Refusal) -> Refusal {
    let message = format!("the drain cannot fit, so nothing was changed: {}", refusal.message).into();
    let name = state.domains.get(&drain.to).map(|domain| domain.name.as_str()).unwrap_or_default();
    let hint = if state.domains.get(&drain.to).is_some_and(|domain| domain.block.is_some()) {
        format!(
            "free space or volume slots (`sdm gc run`), or add a LUN, which adds only space: \
             sdm domain extend {name} --device PATH"
        )
    } else {
        format!("free space in domain {name} (`sdm gc run`)")
    };
    let hint = if drains::could_be_thinner(state, drain) { format!("add --thin; or {hint}") } else { hint };
    Refusal { message, ..refusal }
        .hint(format!("{hint}; or move some disks elsewhere first: sdm disk move DISK --to DOMAIN --keep-sharing"))
}
