//! Selects the point and the disks that a restore reads from a directory.

use super::directory::StoredChain;
use super::directory::StoredPoint;
use super::directory::StoredReplica;
use super::salvage::Salvaged;
use super::salvage::salvage;
use super::stored_files::Defect;
use super::stored_files::Depth;
use super::stored_files::FileTests;
use crate::context::Context;
use crate::output::Failure;
use sdm_proto::names::Name;
use sdm_proto::order::ManifestVm;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::check_disks;
use sdm_proto::values::points::find_point;
use sdm_proto::values::points::missing_disk_note;
use sdm_vm_xml::Template;

/// What the user has asked for. Empty parts select the newest point and all disks.
pub(super) struct Selection<'s> {
    pub replica: &'s str,
    pub point: &'s str,
    pub disks: &'s [String],
    pub allows_damage: bool,
}

/// A point whose disks can be read.
pub(super) struct ChosenPoint {
    pub name: String,
    pub disks: Vec<ChosenDisk>,
    pub vm: Option<ManifestVm>,
}

pub(super) struct ChosenDisk {
    pub source: String,
    pub chain: StoredChain,
    /// Set if the chain is damaged. It is then read instead.
    pub salvaged: Option<Salvaged>,
}

impl Selection<'_> {
    fn wants(&self, disk: &str) -> bool {
        self.disks.is_empty() || self.disks.iter().any(|wanted| wanted == disk)
    }

    /// The newest of the points that has all wanted disks intact.
    async fn newest_intact<'p>(
        &self,
        points: &'p [StoredPoint],
        tests: &mut FileTests,
        depth: Depth,
    ) -> Result<Option<&'p StoredPoint>, Failure> {
        for point in points.iter().rev() {
            let has_all = self.disks.iter().all(|name| point.disks.iter().any(|disk| disk.source.as_str() == name));
            let wanted = point.disks.iter().filter(|disk| self.wants(disk.source.as_str()));
            if has_all && tests.defects(wanted, depth).await?.is_empty() {
                return Ok(Some(point));
            }
        }
        Ok(None)
    }

    /// Without `--point`, this skips the points whose files have not all arrived in the directory.
    async fn stored_point<'p>(
        &self,
        context: &Context,
        points: &'p [StoredPoint],
        tests: &mut FileTests,
    ) -> Result<&'p StoredPoint, Failure> {
        let names: Vec<&str> = points.iter().map(|point| point.name.as_str()).collect();
        let named = &points[find_point(self.replica, self.point, &names)?];
        if !self.point.is_empty() || self.allows_damage {
            return Ok(named);
        }
        let point = self.newest_intact(points, tests, Depth::Presence).await?.unwrap_or(named);
        if point.name != named.name {
            let message =
                format!("point {} is restored, because the newer ones up to {} are incomplete", point.name, named.name);
            context.printer.warn(&message, "`sdm replica show` with --dir says what they lack");
        }
        Ok(point)
    }

    /// Says why the disk cannot be restored, and what can.
    async fn refusal(
        &self,
        points: &[StoredPoint],
        point: &StoredPoint,
        tests: &mut FileTests,
        disk: &Name,
        defect: Defect,
    ) -> Result<Refusal, Failure> {
        let mut remedies = Vec::new();
        match self.newest_intact(points, tests, Depth::Digest).await? {
            Some(sound) => remedies.push(format!("the newest sound point is {0}: --point {0}", sound.name)),
            None => remedies.push(
                "no point has all these disks intact; `sdm replica verify` with --dir lists what each has".to_owned(),
            ),
        }
        let mut intact = Vec::new();
        for other in &point.disks {
            if tests.intact_chain(other, Depth::Digest).await?.is_ok() {
                intact.push(other.source.as_str());
            }
        }
        if !intact.is_empty() {
            remedies.push(format!(
                "for the intact disks of this point: --point {} --disks {}",
                point.name,
                intact.join(",")
            ));
        }
        remedies.push(format!("for what is left of it: --point {} --allow-damaged", point.name));
        let message = format!("disk {disk} of point {} cannot be restored: {}", point.name, defect.message);
        Ok(Refusal::new(defect.class, defect.reason, message).hint(remedies.join("; ")))
    }

    pub async fn in_directory(&self, context: &Context, stored: &StoredReplica) -> Result<ChosenPoint, Failure> {
        let mut tests = FileTests::new(context.printer);
        let point = self.stored_point(context, &stored.points, &mut tests).await?;
        check_disks(
            point.name.as_str(),
            self.disks,
            &point.disks.iter().map(|disk| disk.source.as_str()).collect::<Vec<_>>(),
        )?;
        let mut disks = Vec::new();
        for disk in point.disks.iter().filter(|disk| self.wants(disk.source.as_str())) {
            let chain = match tests.intact_chain(disk, Depth::Digest).await? {
                Ok(chain) => chain.clone(),
                Err(_) if self.allows_damage => {
                    let (chain, salvaged) = salvage(context, disk, &mut tests).await?;
                    disks.push(ChosenDisk { source: disk.source.to_string(), chain, salvaged: Some(salvaged) });
                    continue;
                }
                Err(defect) => {
                    return Err(self.refusal(&stored.points, point, &mut tests, &disk.source, defect).await?.into());
                }
            };
            for file in chain.files.iter().filter(|file| file.digest.is_none()) {
                let message = format!("{} cannot be verified, because its manifest has no digest", file.path.display());
                context.printer.warn(&message, "");
            }
            disks.push(ChosenDisk { source: disk.source.to_string(), chain, salvaged: None });
        }
        if self.disks.is_empty() {
            for disk in &point.missing {
                context.printer.warn(&missing_disk_note(point.name.as_str(), disk), "");
            }
        }
        let vm = if self.disks.is_empty() { point.vm.clone() } else { None };
        if self.disks.is_empty()
            && let Some(defect) = &point.vm_defect
        {
            context.printer.warn(&format!("the VM of point {} is not verified: {defect}", point.name), "");
        }
        if !point.is_own_vm
            && let Some(vm) = &vm
        {
            warn_of_later_vm(context, vm, &disks);
        }
        Ok(ChosenPoint { name: point.name.to_string(), disks, vm })
    }
}

/// A directory of release 0.4 has only the VMs of its newest points.
fn warn_of_later_vm(context: &Context, vm: &ManifestVm, disks: &[ChosenDisk]) {
    context.printer.warn("the VM gets the definition and the firmware state of a later point", "");
    let used = Template::parse(&vm.xml).map(|template| template.disks()).unwrap_or_default();
    for ChosenDisk { source, .. } in disks.iter().filter(|disk| used.iter().all(|own| own.disk != disk.source)) {
        let message = format!("disk {source} is restored, but that definition does not have it");
        context.printer.warn(&message, "add the new disk afterwards: sdm vm attach VM DISK --persistent");
    }
}
