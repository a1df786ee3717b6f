//! Starts the task that copies one point of a replica to new disks, and defines their VM.

use super::naming::Naming;
use super::point_vm;
use super::selection;
use crate::consensus::core::Core;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::ownership;
use crate::request::resolve;
use crate::services::disk::description;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::limits::REPLICA_DISKS_MAX;
use sdm_proto::names::Name;
use sdm_proto::order::DiskProperties;
use sdm_proto::order::ManifestVm;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::check_labels;
use sdm_proto::values::points;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Firmware;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::coverage::present_source;
use sdm_state::replicas::health;
use sdm_state::replicas::known_replica;
use sdm_state::replicas::vm_at;
use sdm_state::runs;
use sdm_state::runs::Medium;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::replicas::ReplicaDisk;
use sdm_state::tables::tasks::Build;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::NewDisk;
use sdm_state::tables::tasks::Origin;
use sdm_state::tables::tasks::Replacement;
use sdm_state::tables::tasks::Upload;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;
use std::collections::BTreeMap;

pub(crate) async fn restore_replica(
    core: &Core,
    request: v1::RestoreReplicaRequest,
) -> Result<MutationResult, Refusal> {
    let v1::RestoreReplicaRequest { header, uploaded, .. } = request.clone();
    let mut hash = RequestHash::of("replica-restore").message(&v1::RestoreReplicaRequest {
        header: None,
        uploaded: None,
        ..request.clone()
    });
    if let Some(point) = &uploaded {
        hash = hash.text("point", &point.name).text("xml", &point.xml).map("firmware", &point.firmware);
        for disk in &point.disks {
            hash = hash.text("disk", &disk.source);
        }
    }
    if request.replace || uploaded.as_ref().is_some_and(|point| !point.xml.is_empty()) {
        ownership::require_admin("the definition of a VM")?;
    }
    let may_define = ownership::is_admin();
    let spec = |state: &State| {
        let replica = resolve::new_name(&request.replica)?;
        let point = match uploaded {
            Some(point) => Point::uploaded(point)?,
            None => Point::in_cluster(state, &replica, &request, may_define)?,
        };
        Ok(Spec::Task(Box::new(Goal::Build(point.build(state, replica, &request)?))))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

/// The selected parts of a point.
struct Point {
    name: Name,
    disks: Vec<PointDisk>,
    vm: Option<ManifestVm>,
    /// The replica's VM, if only some of its disks are selected.
    vm_of_disks: Option<Uuid>,
    notes: Vec<String>,
}

struct PointDisk {
    source: Name,
    /// A directory of release 0.4 has only names.
    source_id: Option<DiskId>,
    data: DiskSource,
    /// 0 for a disk that the cluster copies.
    size_min: u64,
    properties: DiskProperties,
    /// The domain of the source, if the cluster knows it.
    domain: Option<DomainId>,
    /// Whether the replica still copies the source.
    is_wanted: bool,
}

impl Point {
    fn in_cluster(
        state: &State,
        replica: &Name,
        request: &v1::RestoreReplicaRequest,
        may_define: bool,
    ) -> Result<Self, Refusal> {
        let replica = known_replica(state, replica)?;
        let mut notes = Vec::new();
        let point = selection::point(state, replica, request, &mut notes)?;
        let sources = replica.sources_of(point);
        let stored_vm = vm_at(state, replica, point);
        let wanted = selection::sources(state, replica, point, request)?;
        points::check_disks(point.name.as_str(), &wanted, &sources.iter().map(Name::as_str).collect::<Vec<_>>())?;
        let is_whole = request.disks.is_empty();
        let targets = replica.targets_of(point);
        let is_wanted = |disk: &&ReplicaDisk| {
            let is_in_point = disk.target.is_some_and(|target| targets.contains(&target));
            is_in_point && (is_whole || wanted.iter().any(|name| name == disk.name.as_str()))
        };
        let from_directory = |what: &str| format!("{what}, add --dir with the path of the replica's domain");
        if request.point.is_empty() && health::has_newer_data(state, replica) {
            notes.push(from_directory("the storage has newer points, from after the cluster's backup; to restore one"));
        }
        let mut disks = Vec::new();
        for own in replica.disks.iter().filter(is_wanted) {
            let target = resolve::disk(state, &own.target.unwrap_or_default().to_string())?;
            let frozen = target.volumes.len().saturating_sub(1);
            if state.chain(target.id).take(frozen).any(|file| file.digest.is_none()) {
                notes.push(format!(
                    "the files of {} are not verified, because the cluster has no digests; with --dir, the restore \
                     verifies them against the replica's manifest",
                    target.name
                ));
            }
            let snapshot = resolve::snapshot_id(state, target, point.name.as_str())
                .map_err(|refusal| refusal.hint(from_directory("to restore a point that the storage has")))?;
            let data = DiskSource::Copy {
                disk: target.id,
                snapshot: Some(snapshot),
                format: Some(own.format),
                preallocated: own.properties.preallocated,
            };
            let properties = own.properties.clone();
            let current = replica.current_disks().find(|disk| disk.name == own.name).unwrap_or(own);
            let source_id = present_source(state, current);
            notes.extend(selection::damage_note(state, replica, current, point));
            let domain =
                state.domain_of_disk(source_id).or(current.source_domain.filter(|id| state.domains.contains(id)));
            disks.push(PointDisk {
                source: own.name.clone(),
                source_id: Some(source_id),
                data,
                size_min: 0,
                properties,
                domain,
                is_wanted: current.is_wanted(),
            });
        }
        let mut vm = None;
        if is_whole {
            notes.extend(point.missing.iter().map(|disk| points::missing_disk_note(point.name.as_str(), disk)));
            vm = stored_vm;
        }
        if !may_define && vm.take().is_some() {
            notes.push("only the disks are restored, because defining their VM needs the role admin".to_owned());
        }
        Ok(Self { name: point.name.clone(), disks, vm, vm_of_disks: replica.vm.filter(|_| !is_whole), notes })
    }

    fn uploaded(point: v1::UploadedPoint) -> Result<Self, Refusal> {
        if !(1..=REPLICA_DISKS_MAX).contains(&point.disks.len()) {
            let message = format!("a point has 1 to {REPLICA_DISKS_MAX} disks");
            return Err(Refusal::new(Class::Invalid, Reason::BadRequest, message).hint("sdm replica restore --help"));
        }
        let mut disks = Vec::new();
        for disk in point.disks {
            let format = if disk.format == Format::Raw.as_str() { Format::Raw } else { Format::Qcow2 };
            let preallocated = disk.preallocated;
            let labels = disk.labels.into_iter().collect();
            check_labels(&labels)?;
            let allocated_bytes = disk.allocated_bytes;
            let upload = Upload { file_size: allocated_bytes, allocated_bytes, format: Some(format), preallocated };
            disks.push(PointDisk {
                source: resolve::new_name(&disk.source)?,
                source_id: disk.source_id.parse().ok(),
                data: DiskSource::Upload(upload),
                size_min: disk.size,
                properties: DiskProperties { description: description(disk.description)?, labels, preallocated },
                domain: None,
                is_wanted: false,
            });
        }
        let firmware = Firmware::new(point.firmware)?;
        let vm = (!point.xml.is_empty()).then_some(ManifestVm { xml: point.xml, firmware });
        Ok(Self { name: resolve::new_name(&point.name)?, disks, vm, vm_of_disks: None, notes: Vec::new() })
    }

    fn build(mut self, state: &State, replica: Name, request: &v1::RestoreReplicaRequest) -> Result<Build, Refusal> {
        let replaced = if request.replace { Some(self.replaced_vm(state)?) } else { None };
        if let Some(other) = replaced.filter(|vm| !request.vm_id.is_empty() && vm.id.to_string() != request.vm_id) {
            let message = format!("point {} is of another VM, named {}", self.name, runs::vm_label(&other.name));
            return Err(Refusal::new(Class::Conflict, Reason::VmExists, message)
                .hint("choose a newer point, or restore this one as a new VM with --as NAME"));
        }
        let naming = Naming::of(request, self.vm.as_ref(), self.disks.len())?;
        let to = if request.to_domain.is_empty() { None } else { Some(resolve::domain(state, &request.to_domain)?.id) };
        let mut disks = Vec::new();
        for disk in &self.disks {
            let old = replaced.and_then(|vm| self.old_disk(state, vm, disk));
            let Some(domain) = to.or_else(|| state.domain_of_disk(old?.id)).or(disk.domain) else {
                let message = format!("the domain that disk {} had is unknown", disk.source);
                return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("pass --to DOMAIN"));
            };
            let name = resolve::new_name(&naming.disk(&disk.source))?.into();
            let DiskProperties { description, labels, .. } = disk.properties.clone();
            let size_min = disk.size_min;
            disks.push(NewDisk { description, labels, size_min, ..NewDisk::new(name, domain, disk.data.clone()) });
        }

        let names: point_vm::NewDisks =
            self.disks.iter().zip(&disks).map(|(disk, new)| (disk.source.to_string(), new.name.clone())).collect();
        let ManifestVm { xml: stored, mut firmware } =
            self.vm.take().unwrap_or(ManifestVm { xml: String::new(), firmware: Firmware::default() });
        let mut text = String::new();
        let mut replacement = None;
        if let Some(vm) = replaced.filter(|_| stored.is_empty()) {
            text = self.with_new_disks(state, vm, &names)?;
            firmware = state.definitions.get(&vm.id).map(|row| row.firmware.clone()).unwrap_or_default();
            replacement = Some(self.replacement(state, vm, &text)?);
        } else if let Some(vm) = replaced {
            text = point_vm::replacement(state, &stored, &vm.name, names, &mut self.notes)?;
            replacement = Some(self.replacement(state, vm, &text)?);
        } else if !stored.is_empty() {
            text = naming.vm(point_vm::copy(state, &stored, &naming.suffix, names, &mut self.notes)?)?;
        }
        if !stored.is_empty() {
            let is_copy = replaced.is_none() && !naming.suffix.is_empty();
            point_vm::complete_firmware(&text, &mut firmware, is_copy, &mut self.notes);
        }
        let vms = if text.is_empty() { Vec::new() } else { vec![xml::Template::parse(&text)?.name().to_owned()] };
        Ok(Build {
            origin: Origin::Restore { replica, point: self.name, replacement },
            vms,
            xml: text.into(),
            kept_macs: Vec::new(),
            firmware,
            disks,
            seed: None,
            notes: self.notes.into_iter().map(Into::into).collect(),
        })
    }

    /// The VM's present definition, with the new disks in the place of their sources.
    fn with_new_disks(&self, state: &State, vm: &Definition, names: &point_vm::NewDisks) -> Result<String, Refusal> {
        let mut new_names = BTreeMap::new();
        for disk in &self.disks {
            let Some(old) = self.old_disk(state, vm, disk).filter(|old| vm.disks().any(|id| id == old.id)) else {
                let message = format!("the VM no longer has disk {}", disk.source);
                return Err(Refusal::new(Class::NotFound, Reason::DiskNotFound, message).hint(
                    "restore it as a new disk with --as NAME, and then run `sdm vm attach VM NAME --persistent`",
                ));
            };
            new_names.extend(names.get(disk.source.as_str()).map(|name| (old.id, name.clone())));
        }
        Ok(xml::render(vm, |id| new_names.get(&id).cloned().unwrap_or_else(|| id.to_string())))
    }

    /// The point's VM. It may have been renamed since, and another one may have its old name.
    fn replaced_vm<'s>(&self, state: &'s State) -> Result<&'s Definition, Refusal> {
        if let Some(vm) = self.vm_of_disks {
            return runs::known_definition(state, vm);
        }
        let Some(stored) = &self.vm else {
            let message = format!("point {} has no definition of a VM", self.name);
            return Err(Refusal::new(Class::Precondition, Reason::VmNotDefined, message)
                .hint("omit --replace to restore the disks under other names"));
        };
        let template = xml::Template::parse(&stored.xml)?;
        if let Some(row) = template.id().and_then(|id| state.definitions.get(&id)) {
            return Ok(&row.definition);
        }
        let hint = "to restore it under its own name, use --suffix '' instead of --replace";
        let vm = runs::find_vm(state, template.name()).map_err(|refusal| refusal.hint(hint))?;
        runs::known_definition(state, vm)
    }

    /// `text` is the VM's new definition.
    fn replacement(&mut self, state: &State, vm: &Definition, text: &str) -> Result<Replacement, Refusal> {
        let mut replacement = Replacement { vm: vm.id, old_disks: Vec::new(), new_names: Vec::new() };
        for disk in &self.disks {
            if let Some(old) = self.old_disk(state, vm, disk) {
                if vm.disks().all(|id| id != old.id) {
                    self.notes
                        .push(format!("disk {} is replaced too, although the VM's definition lacks it", old.name));
                }
                let name = format!("{}-replaced-{:.8}", old.name, old.id.to_string());
                replacement.old_disks.push((old.id, resolve::new_name(&name)?));
                replacement.new_names.push(old.name.clone());
            } else if state.disk_named(&disk.source).is_none() {
                replacement.new_names.push(disk.source.clone());
            } else {
                let message =
                    format!("disk {} exists, but is not the one that this point has under that name", disk.source);
                let hint = format!("sdm disk rename {} NAME", disk.source);
                return Err(Refusal::new(Class::Conflict, Reason::DiskExists, message).hint(hint));
            }
        }
        for (drive, medium) in runs::drives(state, vm) {
            let id = drive.disk.unwrap_or_default();
            if replacement.old_disks.iter().any(|(old, _)| *old == id) || text.contains(&id.to_string()) {
                continue;
            }
            self.notes.push(match medium {
                Medium::Present(Disk { name, .. }) => format!(
                    "the VM loses disk {name}, which this point does not have; the disk is kept: sdm vm attach {} {name} \
                     --persistent",
                    runs::definition_word(state, vm)
                ),
                Medium::Absent(_) => format!("the VM loses the absent disk {id} of its drive {}", drive.device),
            });
        }
        Ok(replacement)
    }

    /// The VM's present disk that this one replaces. It may have been renamed, even to the name of another one.
    fn old_disk<'s>(&self, state: &'s State, vm: &'s Definition, new: &PointDisk) -> Option<&'s Disk> {
        let is_source = |disk: &Disk| self.disks.iter().any(|own| own.source_id == Some(disk.id));
        let mut namesake = None;
        for (_, medium) in runs::drives(state, vm) {
            match medium {
                Medium::Present(disk) if Some(disk.id) == new.source_id => return Some(disk),
                Medium::Present(disk) if disk.name == new.source && !is_source(disk) => namesake = Some(disk),
                Medium::Present(_) | Medium::Absent(_) => {}
            }
        }
        // A disk that was only hot-plugged is in no definition. It is replaced unless it has left the VM by now.
        let is_unused = |disk: &&Disk| {
            let mut definitions = state.definitions.values();
            state.attachments_of(disk.id).next().is_none()
                && !definitions.any(|row| row.definition.disks().any(|id| id == disk.id))
        };
        namesake.or_else(|| state.disks.get(&new.source_id.filter(|_| new.is_wanted)?).filter(is_unused))
    }
}
