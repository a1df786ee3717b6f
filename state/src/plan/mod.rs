//! Decides which locks a transaction needs and whether the current catalog allows it. Planning runs when a request
//! arrives and again just before its locks are granted.
//!
//! - `disk`, `domain`, `vm`, `garbage`, `settings`, `throttle`, `workers`: plans by kind of request.
//! - `replicas`, `increments`: replicas, and the layers that a sync, an export or an import passes between disks.
//! - `shared_storage`: the leases that work needs, and the volumes that guests use in block domains.
//! - `tasks`: the locks and the steps of tasks, and the space that they may take.
//! - `conditions`: which use of a disk may run under which condition.
//! - `estimate`: the space that a stage takes.
//! - `chain_plan`: the layers that a stage builds.
//! - `certificates`: checks of changes to certificates and join tokens.
//! - `work_kind`, `scheduler`: the kind of work in a stage, and the worker that runs it.
//! - `needs`: whether garbage is still needed.
//! - `job_slots`: which queued job starts next.

pub mod certificates;
pub(crate) mod chain_plan;
pub mod conditions;
pub(crate) mod disk;
pub mod domain;
pub mod estimate;
mod garbage;
pub(crate) mod increments;
pub(crate) mod job_slots;
pub(crate) mod needs;
pub(crate) mod replicas;
pub(crate) mod scheduler;
mod settings;
pub mod shared_storage;
pub(crate) mod tasks;
pub(crate) mod throttle;
pub mod vm;
pub(crate) mod work_kind;
mod workers;

pub use disk::commits::is_commit_target;

use self::conditions::Usage;
use self::conditions::Use;
use self::disk::changes as disks;
use self::disk::clones;
use self::disk::snapshots;
use self::vm::changes as vms;
use self::vm::definitions;
use self::vm::live;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::locks::joined;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::names::check_domain_path;
use sdm_proto::names::is_lock_name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;

/// What a transaction needs and does.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    pub locks: BTreeMap<Resource, Mode>,
    pub summary: String,
    /// The affected objects, for display.
    pub objects: Vec<String>,
}

fn plan(locks: Vec<(Resource, Mode)>, summary: String, objects: &[String]) -> Plan {
    Plan { locks: joined(locks), summary, objects: objects.to_vec() }
}

fn domain_word(domain: &Domain) -> String {
    format!("domain/{}", domain.name)
}

fn disk_label(disk: &Disk) -> String {
    format!("disk/{}", disk.name)
}

fn disk_name(name: &Name) -> (Resource, Mode) {
    (Resource::Name(format!("disk/{name}")), Mode::Exclusive)
}

/// The refusal for an operation that this build knows but does not support.
pub(crate) fn not_yet(spec: &Spec) -> Refusal {
    not_yet_word(spec.kind())
}

fn not_yet_word(kind: &str) -> Refusal {
    Refusal::new(Class::Unsupported, Reason::NotYet, format!("this version does not support {kind}"))
}

/// `deleted_vm` is deleted with the disk, so its definition may name the disk.
pub(crate) fn plan_deletion(state: &State, disk: DiskId, deleted_vm: Option<Uuid>) -> Result<Plan, Refusal> {
    let (disk, domain) = state.known_disk(disk)?;
    state.refuse_cloned(disk)?;
    conditions::check_planned_use(state, &Usage { vm: deleted_vm, ..Usage::new(state, Use::Delete, disk) })?;
    let locks = vec![(Resource::Domain(domain.id), Mode::IntentExclusive), (Resource::Disk(disk.id), Mode::Exclusive)];
    Ok(plan(locks, format!("delete disk {} in {}", disk.name, domain.name), &[disk_label(disk)]))
}

fn plan_noop(name: &str) -> Result<Plan, Refusal> {
    if !is_lock_name(name) {
        return Err(Refusal::new(Class::Invalid, Reason::BadResource, "a noop must lock one name under user/"));
    }
    let resource = Resource::User(name.to_owned());
    let word = resource.to_string();
    Ok(plan(vec![(resource, Mode::Exclusive)], format!("do nothing under {word}"), &[word]))
}

impl State {
    /// Formats the time since `since_ms` on the cluster clock as " for N s".
    pub(crate) fn since(&self, since_ms: u64) -> String {
        format!(" for {} s", self.meta.clock_ms.saturating_sub(since_ms) / 1000)
    }

    pub(crate) fn plan(&self, spec: &Spec) -> Result<Plan, Refusal> {
        conditions::check_request(self, spec)?;
        let mut plan = self.plan_operation(spec)?;
        replicas::locks::weaken(self, spec, &mut plan);
        Ok(plan)
    }

    fn plan_operation(&self, spec: &Spec) -> Result<Plan, Refusal> {
        match spec {
            Spec::CreateDomain { name, path, local, ownership } => {
                self.check_ownership_request(path, ownership)?;
                self.plan_create_domain(name, path, *local)
            }
            Spec::CreateDisk { name, domain, size, format, preallocated, description } => {
                self.check_size(*size)?;
                clones::check_preallocated(self, *format, *preallocated)?;
                snapshots::check_description(description)?;
                self.plan_new_disk("create", name, *domain)
            }
            Spec::ImportDisk { name, domain, file_size, .. } => {
                // The size of a stream is checked at the commit.
                if *file_size > 0 {
                    self.check_size(*file_size)?;
                }
                self.plan_new_disk("import", name, *domain)
            }
            Spec::ExportDisk { disk } => self.plan_export(*disk, None, false),
            Spec::ExportChain { disk, snapshot, collapse, form, .. } => {
                let plan = self.plan_export(*disk, *snapshot, *collapse)?;
                increments::export_form(self, *disk, *snapshot, form.as_ref()).map(|_| plan)
            }
            Spec::ImportIncrement { disk, increment, .. } => increments::plan_import(self, *disk, increment),
            Spec::Definition { vm, change } => definitions::plan_change(self, *vm, change),
            Spec::RevertVm { vm, disks, snapshots, discard_newer } => {
                definitions::plan_revert(self, *vm, disks, snapshots, *discard_newer)
            }
            Spec::SnapshotDisks { disks, name, description, vm: Some(vm) } => {
                definitions::plan_snapshot(self, *vm, disks, name, description)
            }
            Spec::SnapshotDisks { disks, name, description, vm: None } => {
                live::plan_snapshot_disks(self, disks, name, description)
            }
            Spec::RenewAnchors { replica, disks, name, description, origins } => {
                replicas::anchors::plan_renewal(self, replica, disks, origins, name, description)
            }
            Spec::Replica { name, change } => replicas::plan_change(self, name, change),
            Spec::Backups(change) => replicas::backups::plan_change(self, change),
            Spec::AddPoint { replica, domain, point, copies } => {
                replicas::plan_point(self, replica, *domain, point, copies)
            }
            Spec::MoveDisk { disk, to } => self.plan_move(*disk, *to),
            Spec::RelocateDisk { disk, to } => disk::relocation::plan_relocation(self, *disk, *to),
            Spec::DeleteDisk { disk } => plan_deletion(self, *disk, None),
            Spec::Garbage(order) => self.plan_garbage(order),
            Spec::Domain(change) => self.plan_domain_change(change),
            Spec::Attachment(change) => self.plan_attachment(change),
            Spec::Vm(change) => vms::plan_vm_change(self, change),
            Spec::ChangeSetting { key, value } => settings::plan_setting(self, key, *value),
            Spec::Worker(change) => self.plan_worker_change(change),
            Spec::Throttle(change) => throttle::plan_throttle(self, change),
            Spec::Noop { resource } => plan_noop(resource),
            Spec::Task(goal) => tasks::plan_task(self, goal),
            Spec::RenameDisk { disk, name } => self.plan_rename(*disk, name),
            Spec::DescribeDisk { disk, description } => self.plan_describe(*disk, description),
            Spec::LabelDisk { disk, change } => self.plan_label(*disk, change),
            Spec::ResizeDisk { disk, size } => self.plan_resize(*disk, *size),
            Spec::CopyDisk { .. } => self.plan_copy(spec),
            Spec::CloneLinked { .. } => self.plan_clone(spec),
            Spec::ConvertDisk { disk, format, preallocated } => self.plan_convert(*disk, *format, *preallocated),
            Spec::FlattenDisk { disk } => self.plan_flatten(*disk),
            Spec::CreateSnapshot { disk, name, description } => self.plan_create_snapshot(*disk, name, description),
            Spec::SnapshotVm { vm, name, description, .. } => live::plan_snapshot_vm(self, *vm, name, description),
            Spec::DeleteSnapshot { disk, volume, in_place } => self.plan_delete_snapshot(*disk, *volume, *in_place),
            Spec::RevertSnapshot { disk, volume, discard_newer } => self.plan_revert(*disk, *volume, *discard_newer),
            Spec::SetVolumeLegality { disk, volume, legal } => self.plan_legality(*disk, *volume, *legal),
            Spec::AcceptVolume { disk, volume } => disks::plan_accept(self, *disk, *volume),
            Spec::VerifyVolume { disk, volume } => replicas::plan_verification(self, *disk, *volume),
            Spec::ResolveDisk { disk, committed } => disks::plan_resolve(self, *disk, *committed),
            Spec::RepairProjection { disk } => self.plan_repair(*disk),
        }
    }

    pub(crate) fn known_txn(&self, id: TxnId) -> Result<&Txn, Refusal> {
        self.txns.get(&id).ok_or_else(|| {
            Refusal::new(Class::NotFound, Reason::TxnNotFound, format!("transaction {id} does not exist"))
                .hint("sdm txn list --verbose")
        })
    }

    pub(crate) fn known_domain(&self, id: DomainId) -> Result<&Domain, Refusal> {
        self.domains.get(&id).filter(|domain| !domain.state.is_hidden()).ok_or_else(|| {
            Refusal::new(Class::NotFound, Reason::DomainNotFound, format!("domain {id} does not exist"))
                .hint("sdm domain list")
        })
    }

    pub(crate) fn known_disk(&self, id: DiskId) -> Result<(&Disk, &Domain), Refusal> {
        let missing = || {
            let unknown = Refusal::new(Class::NotFound, Reason::DiskNotFound, format!("disk {id} does not exist"));
            crate::runs::absence_of(self, id).unwrap_or_else(|| unknown.hint("sdm disk list"))
        };
        let disk = self.disks.get(&id).ok_or_else(missing)?;
        let domain = self.domain_of(disk).filter(|domain| !domain.state.is_hidden());
        Ok((disk, domain.ok_or_else(missing)?))
    }

    pub(crate) fn check_size(&self, bytes: u64) -> Result<(), Refusal> {
        let most = self.meta.settings.disk_bytes_max;
        if bytes == 0 {
            return Err(Refusal::new(Class::Invalid, Reason::SizeZero, "the disk size cannot be 0 bytes")
                .hint("specify a size of at least 4 KiB"));
        }
        if bytes > most {
            let message = format!("{bytes} bytes exceeds the maximum disk size ({most})");
            let refusal = Refusal::new(Class::Invalid, Reason::SizeTooLarge, message);
            return Err(refusal.hint("specify a smaller size, or use several disks"));
        }
        Ok(())
    }

    fn plan_create_domain(&self, name: &Name, path: &str, local: bool) -> Result<Plan, Refusal> {
        check_domain_path(path)?;
        if self.domain_named(name).is_some() {
            return Err(Refusal::new(Class::Conflict, Reason::DomainExists, format!("domain {name} already exists"))
                .hint(format!("choose another name, or see `sdm domain show {name}`")));
        }
        self.refuse_domain_path(path)?;
        if self.domains.len() as u64 >= self.meta.settings.domains_max {
            let message =
                format!("the domain limit is reached: the cluster has {}", plural(self.domains.len() as u64, "domain"));
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyDomains, message)
                .hint("delete an unused domain (sdm domain list, sdm domain delete NAME), then retry"));
        }
        let locks = vec![
            (Resource::Name(format!("domain/{name}")), Mode::Exclusive),
            (Resource::Name(format!("path/{path}")), Mode::Exclusive),
        ];
        let what = if local { "local domain" } else { "domain" };
        Ok(plan(locks, format!("create {what} {name} at {path}"), &[format!("domain/{name}")]))
    }

    fn plan_new_disk(&self, verb: &str, name: &Name, domain: DomainId) -> Result<Plan, Refusal> {
        let domain = self.known_domain(domain)?;
        self.check_new_disk(name)?;
        let locks = vec![(Resource::Domain(domain.id), Mode::IntentExclusive), disk_name(name)];
        let objects = [format!("disk/{name}"), domain_word(domain)];
        Ok(plan(locks, format!("{verb} disk {name} in {}", domain.name), &objects))
    }

    fn plan_export(&self, disk: DiskId, snapshot: Option<VolumeId>, collapse: bool) -> Result<Plan, Refusal> {
        let (disk, domain) = self.known_disk(disk)?;
        self.check_snapshot(disk, snapshot)?;
        replicas::refuse_illegal_source(self, disk, snapshot)?;
        // A snapshot is immutable, so a writer of the leaf does not affect it.
        if snapshot.is_none() {
            self.refuse_attached(disk, Access::Read)?;
        }
        let length = self.seen_chain(disk.id, snapshot).len();
        if length > 1 && !collapse {
            let message =
                format!("disk {} has a chain of {length} volumes; only one volume can be exported", disk.name);
            let name = &disk.name;
            let command = match snapshot.map(|volume| self.snapshot_name_or_id(volume)) {
                None => format!("sdm disk export {name} FILE --collapse"),
                Some(snapshot) => format!("sdm disk export {name} FILE --snapshot {snapshot} --collapse"),
            };
            let hint = format!("pass --collapse to export the chain as a single raw image: {command}");
            return Err(Refusal::new(Class::Precondition, Reason::ChainTooLong, message).hint(hint));
        }
        let mut locks =
            vec![(Resource::Domain(domain.id), Mode::IntentShared), (Resource::Disk(disk.id), Mode::Shared)];
        locks.extend(self.base_locks(disk));
        let of = snapshot.map(|volume| format!("{} of ", self.snapshot_word(disk, volume))).unwrap_or_default();
        Ok(plan(locks, format!("export {of}disk {} from {}", disk.name, domain.name), &[disk_label(disk)]))
    }

    fn plan_move(&self, disk: DiskId, to: DomainId) -> Result<Plan, Refusal> {
        let (disk, from) = self.known_disk(disk)?;
        self.refuse_illegal(disk)?;
        conditions::check_planned_use(self, &Usage::new(self, Use::Move, disk))?;
        let to = self.known_domain(to)?;
        if to.id == from.id {
            let message = format!("disk {} is already in {}", disk.name, to.name);
            return Err(Refusal::new(Class::Precondition, Reason::AlreadyThere, message).hint("no move is needed"));
        }
        self.refuse_move_of_shared(disk, to)?;
        let locks = vec![
            (Resource::Domain(from.id), Mode::IntentExclusive),
            (Resource::Domain(to.id), Mode::IntentExclusive),
            (Resource::Disk(disk.id), Mode::Exclusive),
        ];
        let summary = format!("move disk {} from {} to {}", disk.name, from.name, to.name);
        Ok(plan(locks, summary, &[disk_label(disk), domain_word(from), domain_word(to)]))
    }
}
