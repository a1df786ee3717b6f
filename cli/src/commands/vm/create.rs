//! `sdm vm create`: starts the task that creates a VM from a cloud image or for an installer, and sends it their data.

use super::build;
use super::build::BuildOutcome;
use super::build::Built;
use super::build::NewVm;
use super::local_host;
use super::notes;
use super::seed;
use super::seed::SeedOptions;
use super::seed_warnings;
use super::settings::SettingOptions;
use super::settings::parse_amount;
use super::start::StartVm;
use crate::commands::ImportDisk;
use crate::commands::common::JobMutation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::common::task;
use crate::commands::common::task::UploadStep;
use crate::commands::disk::disk_of;
use crate::commands::disk::target_domain;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::transfer::import::ImageFormat;
use crate::transfer::import::Location;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use clap::ArgGroup;
use clap::Args;
use clap::ValueEnum;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::DRIVERS_SUFFIX;
use sdm_proto::vm::SEED_SUFFIX;
use sdm_proto::vm::Seed;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::path::Path;
use std::path::PathBuf;

const KVM_DEVICE: &str = "/dev/kvm";

#[derive(Args, Debug)]
#[command(
    group(ArgGroup::new("source").required(true).multiple(true).args(["image", "cdrom", "disk"])),
    after_help = "By default, the VM has 2 GiB of memory, 2 CPUs and the libvirt network default.\n\nExamples: sdm vm create \
    web --image debian-13-generic-amd64.qcow2 --disk-size 20G --ssh-key id_ed25519.pub --start\n          \
    sdm vm create win --cdrom win11.iso --drivers virtio-win.iso --boot secure --tpm --memory 4G --disk-size 64G"
)]
pub struct CreateVm {
    /// Name of the VM; its disks are named NAME-disk1, NAME-iso, NAME-drivers and NAME-seed
    name: String,
    /// A cloud image: a file, an http(s) URL, or the name of a disk or a template
    #[arg(long, value_name = "SOURCE", conflicts_with_all = ["cdrom", "disk"])]
    image: Option<PathBuf>,
    /// An installer's ISO image: a file, an http(s) URL, or the name of a disk
    #[arg(long, value_name = "SOURCE")]
    cdrom: Option<PathBuf>,
    /// Use this disk of the cluster as it is, instead of a new one
    #[arg(long, value_name = "DISK", conflicts_with = "disk_size")]
    disk: Option<String>,
    /// An ISO image for a second CD-ROM drive, such as virtio-win.iso: a file, an http(s) URL, or the name of a disk
    #[arg(long, value_name = "SOURCE")]
    drivers: Option<PathBuf>,
    /// Fail unless the file or URL in --image or --cdrom has this SHA-256, before any decompression
    #[arg(long, value_name = "sha256:HEX")]
    checksum: Option<String>,
    /// Name or id of the domain for the new disks [default: that of the disk in --image or --disk, or the only domain]
    #[arg(long, alias = "to")]
    domain: Option<String>,
    /// Start the VM on this host
    #[arg(long, conflicts_with = "no_wait")]
    start: bool,
    /// The size of the disk; a number without a unit means GiB [default: that of the image, or 20G for an installer]
    #[arg(long, alias = "size", value_name = "SIZE", help_heading = "Hardware")]
    disk_size: Option<String>,
    /// The bus of the disk; an installer without virtio drivers needs sata [default: virtio]
    #[arg(long, value_name = "BUS", value_parser = ["virtio", "scsi", "sata"], ignore_case = true, help_heading = "Hardware")]
    disk_bus: Option<String>,
    /// Add a TPM 2.0, which needs swtpm on the VM's hosts
    #[arg(long, help_heading = "Hardware")]
    tpm: bool,
    /// The firmware; secure is UEFI with Secure Boot
    #[arg(
        long,
        value_enum,
        ignore_case = true,
        value_name = "FIRMWARE",
        default_value = "bios",
        help_heading = "Hardware"
    )]
    boot: Firmware,
    /// qemu selects slow software emulation [default: kvm, or qemu with --start on a host without KVM]
    #[arg(long, value_enum, ignore_case = true, value_name = "TYPE", help_heading = "Hardware")]
    virt_type: Option<VirtType>,
    #[command(flatten)]
    settings: SettingOptions,
    #[command(flatten)]
    seed: SeedOptions,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Firmware {
    Bios,
    #[value(alias = "efi")]
    Uefi,
    #[value(alias = "secure-boot")]
    Secure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum VirtType {
    Kvm,
    Qemu,
}

#[derive(Serialize)]
struct Created {
    /// Null after a dry run.
    task_id: Option<String>,
    #[serde(flatten)]
    new: NewVm,
    started: bool,
    dry_run: bool,
    /// The space that the new disks would take; null unless this is a dry run.
    bytes: Option<u64>,
}

impl Report for Created {
    fn text(&self) -> String {
        let text = build::text_of(std::slice::from_ref(&self.new), self.bytes);
        let vm = &self.new.vm;
        if self.started {
            format!(
                "{text}started VM {vm}\nnext, for its IP address: sdm vm show {vm}; for its console: sdm vm console {vm}\n"
            )
        } else if self.dry_run {
            text
        } else {
            text + &build::start_hint(vm)
        }
    }
}

impl CreateVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let seed = self.seed.read(1)?;
        let request = self.request(context, &seed).await?;
        if self.start {
            local_host::require_ready(context).await?;
        }
        self.warn_of_mistakes(context, &seed, &request);
        let send = async |header| {
            context.cluster.create_vm(&v1::CreateVmRequest { header: Some(header), ..request.clone() }).await
        };
        let upload = async |step: UploadStep| {
            if step.upload.name.ends_with(SEED_SUFFIX) {
                seed::upload(context, &seed, step).await
            } else {
                let drivers = self.drivers.as_ref().filter(|_| step.upload.name.ends_with(DRIVERS_SUFFIX));
                let import = drivers.map_or_else(|| self.import(), |file| medium(file));
                import.upload(context, step).await.map_err(with_import_hint)
            }
        };
        let Built { task_id, vms, bytes, notes } =
            match build::run(context, &self.change, send, |response| response.preview, upload).await? {
                BuildOutcome::Open(txn) => return task::print_started(context, &txn),
                BuildOutcome::Ended(built) => built,
            };
        let dry_run = task_id.is_none();
        let started = self.start && !dry_run;
        if started {
            start(context, &request.name, &notes).await?;
        }
        let created = vms.into_iter().next().map(|new| Created { task_id, new, started, dry_run, bytes });
        notes::print(context, created, notes)
    }

    async fn request(&self, context: &Context, seed: &Seed) -> Result<v1::CreateVmRequest, Failure> {
        let name = parse_name("NAME", &self.name)?.into();
        let settings = self.settings.read(context.printer)?;
        let disk_size = parse_amount(context.printer, "--disk-size", self.disk_size.as_deref(), "G")?;
        task::require_tasks(context, "creations of VMs").await?;
        let disk = parse_optional_reference("--disk", self.disk.as_deref())?;
        let secure_boot = self.boot == Firmware::Secure;
        if self.tpm || secure_boot || self.disk.is_some() || self.disk_bus.is_some() || self.drivers.is_some() {
            require_level(context, "these options of a new VM", LEVEL_12).await?;
        }
        let source = find_source(context, self.source(), self.import()).await?;
        let is_uploaded = source.as_ref().is_some_and(|source| source.disk.is_empty());
        if self.checksum.is_some() && !is_uploaded {
            let message = "--checksum verifies a file or a URL, and not a disk of the cluster";
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("leave it out").into());
        }
        let drivers = self.drivers.as_deref();
        let drivers = find_source(context, drivers, medium(drivers.unwrap_or(Path::new("")))).await?;
        let domain = if self.disk.is_some() || (self.image.is_some() && !is_uploaded) {
            parse_optional_reference("--domain", self.domain.as_deref())?
        } else {
            target_domain(context, self.domain.as_deref()).await?
        };
        let (image, cdrom) = if self.image.is_some() { (source, None) } else { (None, source) };
        let lacks_kvm = self.start && !Path::new(KVM_DEVICE).exists();
        Ok(v1::CreateVmRequest {
            header: None,
            name,
            domain,
            image,
            cdrom,
            disk_size,
            settings,
            uefi: self.boot != Firmware::Bios,
            secure_boot,
            tpm: self.tpm,
            disk,
            disk_bus: self.disk_bus.clone().unwrap_or_default().to_ascii_lowercase(),
            drivers,
            emulated: self.virt_type.map_or(lacks_kvm, |kind| kind == VirtType::Qemu),
            seed: self.seed.is_requested().then(|| seed::request(seed)),
        })
    }

    fn source(&self) -> Option<&Path> {
        self.image.as_deref().or(self.cdrom.as_deref())
    }

    fn import(&self) -> ImportDisk {
        let file = self.source().unwrap_or(Path::new(""));
        let import = if self.cdrom.is_some() { medium(file) } else { ImportDisk::file(file.to_owned(), None, true) };
        import.with_checksum(self.checksum.clone())
    }

    fn warn_of_mistakes(&self, context: &Context, seed: &Seed, request: &v1::CreateVmRequest) {
        notes::warn(context, &seed_warnings::find(seed, 1));
        if request.emulated && self.virt_type.is_none() {
            let hint = "enable KVM on this host, and change the domain's type to kvm with `sdm vm edit`";
            context
                .printer
                .warn(&format!("this host has no {KVM_DEVICE}, so the VM uses slow software emulation"), hint);
        }
        let Some(image) = &self.image else { return };
        if image.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("iso")) {
            context.printer.warn("--image makes this ISO image the VM's disk", "for an installer, use --cdrom");
        } else if seed.ssh_keys.is_empty() && seed.user_data.is_empty() {
            context.printer.warn("a cloud image allows no login without an SSH key", "pass --ssh-key or --user-data");
        }
    }
}

fn medium(file: &Path) -> ImportDisk {
    ImportDisk::file(file.to_owned(), Some(ImageFormat::Raw), true)
}

/// A file comes before a disk of the same name.
async fn find_source(
    context: &Context,
    source: Option<&Path>,
    import: ImportDisk,
) -> Result<Option<v1::VmImage>, Failure> {
    let Some(source) = source else { return Ok(None) };
    // This refuses a mistyped checksum before the task starts.
    import.input_options(context)?;
    let Location::Path(path) = Location::parse(source)? else { return Ok(Some(v1::VmImage::default())) };
    let text = path.to_string_lossy();
    if !path.exists()
        && let Ok(reference) = parse_reference("SOURCE", &text)
    {
        let disk = disk_of(context, &reference).await.map_err(|mut failure| {
            if failure.refusal.reason == Reason::DiskNotFound {
                failure.refusal.message = format!("{} is neither a file nor a disk", quoted(&text)).into();
            }
            failure
        })?;
        return Ok(Some(v1::VmImage { disk: disk.id, ..Default::default() }));
    }
    let (file_size, allocated_bytes) = import.estimate(context).await.map_err(with_import_hint)?;
    Ok(Some(v1::VmImage { disk: String::new(), file_size, allocated_bytes }))
}

/// The hints of an import name options that only `sdm disk import` has.
fn with_import_hint(mut failure: Failure) -> Failure {
    let hint = &mut failure.refusal.hint;
    if ["--with-backing", "--force-share", "--format", "--max-size"].iter().any(|option| hint.as_str().contains(option))
    {
        *hint = format!("import it with `sdm disk import`, and pass that disk; for that command: {hint}").into();
    }
    failure
}

async fn start(context: &Context, vm: &str, notes: &[String]) -> Result<(), Failure> {
    let Err(mut failure) = StartVm::default().start(context, vm, None).await else { return Ok(()) };
    notes::warn(context, notes);
    let refusal = &mut failure.refusal;
    refusal.message = format!("VM {vm} was created, but {}", refusal.message).into();
    refusal.hint = format!("{}; then run: sdm vm start {vm}", refusal.hint).into();
    Err(failure)
}
