//! `sdm vm restore`: finds the point of a VM, and restores the VM, a disk or a file from it.

use super::backups_of;
use super::files;
use super::guestfish::Wanted;
use super::require_backups;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::submit::Change;
use crate::commands::replica::restore::Restore;
use crate::commands::replica::restore::parse_point;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::values::points::find_point;
use sdm_proto::wire::v1;
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(
    after_help = "Without --as or --file, the stopped VM is restored over itself, and its present disks are kept under \
    other names. A deleted VM comes back under its name.\n\n\
    Examples: sdm vm restore web --point 2026-12-24\n          \
    sdm vm restore web --as web-old\n          \
    sdm vm restore web --disk vdb\n          \
    sdm vm restore web --file /etc/fstab --into /tmp/web"
)]
pub struct RestoreVm {
    /// VM name or UUID, also of a deleted VM
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    vm: String,
    /// The point, or the start of its name; the newest one that matches is used [default: the newest point]
    #[arg(long, value_name = "POINT", value_parser = parse_point)]
    point: Option<String>,
    /// The backup that has the point, as `sdm vm backups` names it [default: the VM's own with the newest point]
    #[arg(long, value_name = "BACKUP")]
    from: Option<String>,
    /// Create a VM of this name beside the original; with --disk, a disk of this name
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Restore only these disks, given by their names or by the VM's device names
    #[arg(long = "disk", alias = "disks", value_name = "DISKS", value_delimiter = ',', conflicts_with = "file")]
    disks: Vec<String>,
    /// Name or id of the domain for the new disks [default: that of each original disk]
    #[arg(long, value_name = "DOMAIN", conflicts_with = "file")]
    to: Option<String>,
    /// Restore only this file or directory of the guest, with libguestfs
    #[arg(long, value_name = "PATH", conflicts_with = "new_name")]
    file: Option<String>,
    /// The directory of this host that gets the file [default: the current one]
    #[arg(long, value_name = "DIR", requires = "file")]
    into: Option<PathBuf>,
    /// Read the file from this file system, such as /dev/sdb1, instead of finding the guest's operating system
    #[arg(long, value_name = "DEVICE", requires = "file")]
    mount: Option<String>,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change<JobMutation>,
}

impl RestoreVm {
    fn not_found(&self, reason: Reason, message: String) -> Refusal {
        Refusal::new(Class::NotFound, reason, message).hint(format!("sdm vm backups {}", shell_word(&self.vm)))
    }

    /// A VM that exists never gets the data of an earlier VM of its name, unless the operator names that backup.
    fn candidates<'b>(&self, backups: &'b v1::GetVmBackupsResponse) -> Result<Vec<&'b v1::Replica>, Refusal> {
        if let Some(name) = &self.from {
            let found = backups.replicas.iter().chain(&backups.earlier_replicas).find(|replica| replica.name == *name);
            let unknown = || self.not_found(Reason::ReplicaNotFound, format!("VM {} has no backup {name}", self.vm));
            return Ok(vec![found.ok_or_else(unknown)?]);
        }
        if !backups.vm_id.is_empty() {
            return Ok(backups.replicas.iter().collect());
        }
        let last_vm = backups.earlier_replicas.first().map(|replica| &replica.vm_id);
        Ok(backups.earlier_replicas.iter().filter(|replica| Some(&replica.vm_id) == last_vm).collect())
    }

    fn point<'b>(
        &self,
        backups: &'b v1::GetVmBackupsResponse,
    ) -> Result<(&'b v1::Replica, &'b v1::ReplicaPoint), Refusal> {
        let mut found = Vec::new();
        for replica in self.candidates(backups)? {
            // The later points of a deleted VM have only the disks that its deletion has kept.
            let is_of_vm = |point: &&v1::ReplicaPoint| point.has_vm || !replica.vm.is_empty() || self.point.is_some();
            let points: Vec<_> = replica.points.iter().filter(is_of_vm).collect();
            let names: Vec<&str> = points.iter().map(|point| point.name.as_str()).collect();
            if let Ok(position) = find_point(&replica.name, self.point.as_deref().unwrap_or_default(), &names) {
                found.push((replica, points[position]));
            }
        }
        let newest = found.into_iter().max_by_key(|(_, point)| (!point.damaged, point.created_unix_ms));
        newest.ok_or_else(|| {
            let typed = self.point.as_ref().map(|point| format!(" {point:?}")).unwrap_or_default();
            self.not_found(Reason::PointNotFound, format!("VM {} has no restore point{typed}", self.vm))
        })
    }

    pub(in crate::commands::vm) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let new_name = self.new_name.as_deref().map(|name| parse_name("--as", name)).transpose()?;
        let wanted = self.file.as_deref().map(|path| Wanted::parse(path, self.mount.clone())).transpose()?;
        require_backups(context).await?;
        let backups = backups_of(context, &self.vm).await?;
        let (replica, point) = self.point(&backups)?;
        if let Some(wanted) = wanted {
            let directory = self.into.clone().unwrap_or_else(|| ".".into());
            return files::restore(context, replica, point, wanted, &directory, &header).await;
        }
        let exists = !replica.vm.is_empty();
        if !exists && !backups.vm_id.is_empty() && new_name.is_none() {
            let message = format!("backup {} is that of an earlier VM, and another VM has its name now", replica.name);
            return Err(Refusal::new(Class::Conflict, Reason::VmExists, message).hint("add --as NAME").into());
        }
        // The newest points lack a disk that has lost its files, and only the cluster knows the names of devices.
        let cluster_chooses = self.point.is_none() && !self.disks.is_empty();
        let request = v1::RestoreReplicaRequest {
            header: Some(header),
            replica: replica.name.clone(),
            point: if cluster_chooses { String::new() } else { point.name.clone() },
            vm_id: replica.vm_id.clone(),
            to_domain: parse_optional_reference("--to", self.to.as_deref())?,
            disks: self.disks.iter().map(|disk| disk.trim().to_owned()).collect(),
            replace: exists && new_name.is_none(),
            new_name: new_name.map(String::from).unwrap_or_default(),
            ..Default::default()
        };
        let kept = replica.disks.iter().find(|disk| !exists && disk.source_name == disk.source);
        let name_hint = &match kept {
            Some(v1::ReplicaDisk { source, .. }) if self.new_name.is_none() => format!(
                "to bring the VM back, first rename the disk that it has left: sdm disk rename {source} NAME; for a \
                 copy, add --as NAME"
            ),
            Some(_) | None => "choose another name with --as NAME".to_owned(),
        };
        Restore { confirmed: &self.confirmed, change: &self.change, name_hint }.in_cluster(context, &request).await
    }
}
