//! `sdm offline disks` and `recover`: list the disks of a block domain and copy them to files, from its LUNs alone.

use sdm_cli::commands::common::data_dir::data_dir_error_class;
use sdm_cli::commands::store::Devices;
use sdm_cli::commands::store::Recover;
use sdm_cli::context::Context;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Report;
use sdm_cli::output::Table;
use sdm_cli::output::bytes_text;
use sdm_cli::output::causes_text;
use sdm_cli::output::one_line;
use sdm_cli::output::or_dash;
use sdm_cli::output::plural;
use sdm_host_io::copy::CopyError;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::Storage;
use sdm_proto::order::StoredDisk;
use sdm_proto::order::VolumeFormat;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_storage_worker::domain::DomainError;
use sdm_storage_worker::domain::block::OfflineDomain;
use sdm_storage_worker::domain::block::RecoveryError;
use serde::Serialize;
use std::error::Error;
use std::path::Path;
use uuid::Uuid;

#[derive(Serialize)]
struct DiskView {
    name: String,
    disk_id: Option<Uuid>,
    placement_id: Uuid,
    /// Base first.
    volume_ids: Vec<Uuid>,
    format: Option<&'static str>,
    virtual_size: u64,
    file_size: u64,
    template: bool,
    illegal: bool,
    superseded: bool,
    problems: Vec<String>,
}

impl From<StoredDisk> for DiskView {
    fn from(disk: StoredDisk) -> Self {
        Self {
            name: disk.name,
            disk_id: disk.disk,
            placement_id: disk.placement,
            volume_ids: disk.volumes,
            format: disk.format.map(VolumeFormat::as_str),
            virtual_size: disk.virtual_bytes,
            file_size: disk.file_bytes,
            template: disk.is_template,
            illegal: disk.is_illegal,
            superseded: disk.is_superseded,
            problems: disk.problems,
        }
    }
}

impl DiskView {
    fn state(&self) -> String {
        let states = [
            (!self.problems.is_empty(), "damaged"),
            (self.superseded, "superseded"),
            (self.illegal, "illegal"),
            (self.template, "template"),
        ];
        let states: Vec<_> = states.iter().filter(|(applies, _)| *applies).map(|(_, word)| *word).collect();
        if states.is_empty() { "ok".to_owned() } else { states.join(",") }
    }
}

#[derive(Serialize)]
struct DisksView {
    domain_id: Uuid,
    items: Vec<DiskView>,
}

impl Report for DisksView {
    fn text(&self) -> String {
        if self.items.is_empty() {
            return format!("Domain {} has no disks.\n", self.domain_id);
        }
        let mut table = Table::new(&["NAME", "FORMAT", ">SIZE", ">STORED", ">VOLUMES", "STATE", "PLACEMENT"]);
        let mut problems = String::new();
        for disk in &self.items {
            table.row([
                or_dash(&disk.name),
                or_dash(disk.format.unwrap_or_default()),
                bytes_text(disk.virtual_size),
                bytes_text(disk.file_size),
                disk.volume_ids.len().to_string(),
                disk.state(),
                disk.placement_id.to_string(),
            ]);
            for problem in &disk.problems {
                problems += &format!("placement {}: {problem}\n", disk.placement_id);
            }
        }
        table.render() + &problems
    }
}

#[derive(Serialize)]
struct RecoveredDisk {
    #[serde(flatten)]
    disk: DiskView,
    directory: String,
    /// The file that QEMU opens.
    leaf: String,
}

#[derive(Serialize)]
struct RecoveryView {
    domain_id: Uuid,
    items: Vec<RecoveredDisk>,
}

impl Report for RecoveryView {
    fn text(&self) -> String {
        let mut table = Table::new(&["NAME", "FORMAT", "STATE", "LEAF"]);
        for RecoveredDisk { disk, leaf, .. } in &self.items {
            table.row([or_dash(&disk.name), or_dash(disk.format.unwrap_or_default()), disk.state(), leaf.clone()]);
        }
        let table = if self.items.is_empty() { String::new() } else { table.render() };
        let disks = plural(self.items.len() as u64, "disk");
        format!("{table}recovered {disks} of domain {}; the guests' data was not verified\n", self.domain_id)
    }
}

async fn open(source: &Devices) -> Result<OfflineDomain, Failure> {
    OfflineDomain::open(&FileStorage, &source.devices, source.allow_missing).await.map_err(|error| {
        let (reason, hint) = match &error {
            DomainError::Lun(error) => error.reason_and_hint(),
            _ => (Reason::FileNotReadable, "check the device, and that this user may read it".to_owned()),
        };
        Refusal::new(data_dir_error_class(&error), reason, causes_text(&error)).hint(hint).into()
    })
}

pub(super) async fn list(source: Devices, context: &Context) -> Result<ExitCode, Failure> {
    let domain = open(&source).await?;
    let items = domain.examined_disks().into_iter().map(DiskView::from).collect();
    context.printer.print(&DisksView { domain_id: domain.id(), items })
}

pub(super) async fn recover(command: Recover, context: &Context) -> Result<ExitCode, Failure> {
    let domain = open(&command.source).await?;
    let disks = select(command.disk.as_deref(), domain.examined_disks())?;
    std::fs::create_dir_all(&command.to).map_err(|error| not_writable(&command.to, &error))?;
    let target = FileStorage.open_root(&command.to).await.map_err(|error| not_writable(&command.to, &error))?;
    let mut items = Vec::new();
    let mut failures = Vec::new();
    for disk in disks {
        if let Err(error) = domain.recover(&disk, &target).await {
            failures.push((disk, error));
            continue;
        }
        let directory = command.to.join(disk.directory_name()).display().to_string();
        let leaf = disk.volumes.last().map(|leaf| format!("{directory}/{leaf}")).unwrap_or_default();
        items.push(RecoveredDisk { disk: disk.into(), directory, leaf });
    }
    let printed = context.printer.print(&RecoveryView { domain_id: domain.id(), items });
    let Some((_, first)) = failures.first() else { return printed };
    let (reason, hint) = reason_and_hint(first);
    let message = format!("{} could not be recovered", plural(failures.len() as u64, "disk"));
    let mut refusal = Refusal::new(Class::Aborted, reason, message).hint(hint);
    for (disk, error) in &failures {
        let description = format!("{}: {}", or_dash(&one_line(&disk.name)), causes_text(error));
        refusal = refusal.blocker("placement", disk.placement.to_string(), description);
    }
    Err(refusal.into())
}

fn select(wanted: Option<&str>, mut disks: Vec<StoredDisk>) -> Result<Vec<StoredDisk>, Failure> {
    let Some(wanted) = wanted else { return Ok(disks) };
    let id = wanted.parse::<Uuid>().ok();
    disks.retain(|disk| disk.name == wanted || id.is_some_and(|id| disk.placement == id || disk.disk == Some(id)));
    if disks.is_empty() {
        let message = format!("the LUNs have no disk {}", quoted(wanted));
        return Err(Refusal::new(Class::NotFound, Reason::DiskNotFound, message)
            .hint("`sdm offline disks` lists them")
            .into());
    }
    Ok(disks)
}

fn not_writable(directory: &Path, error: &(dyn Error + 'static)) -> Failure {
    let message = format!("cannot use the directory {}: {}", directory.display(), causes_text(error));
    Refusal::new(data_dir_error_class(error), Reason::FileNotWritable, message)
        .hint("choose another directory with --to")
        .into()
}

fn reason_and_hint(error: &RecoveryError) -> (Reason, &'static str) {
    match error {
        RecoveryError::Exists(_) => {
            (Reason::FileExists, "nothing was overwritten; remove that directory, or choose another one with --to")
        }
        RecoveryError::Damaged { .. } => (
            Reason::DomainCorrupt,
            "if the cluster still runs, `sdm volume repair DISK` rewrites the records; otherwise check the copied volumes",
        ),
        RecoveryError::Copy(CopyError::Source(_)) => (Reason::FileNotReadable, "check the LUNs and the kernel log"),
        RecoveryError::Copy(_) | RecoveryError::Target(_) | RecoveryError::Path(_) => (
            Reason::FileNotWritable,
            "check the space and permissions of --to, remove the .partial directory, and repeat with --disk",
        ),
    }
}
