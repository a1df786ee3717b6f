//! Finds the files of a libvirt VM's disks, and names the disks that cannot be copied.

use super::original::Original;
use crate::commands::ImportDisk;
use crate::commands::vm::ovf::system::plain_name;
use crate::commands::vm::virsh;
use crate::context::Context;
use crate::output::Failure;
use crate::transfer::import::ImageFormat;
use clap::ValueEnum;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_vm_xml::HostDisk;
use sdm_vm_xml::HostSource;
use std::path::Path;
use std::path::PathBuf;
use tokio::process::Command;

pub struct AdoptedDisk {
    pub device: String,
    pub request: v1::ImportedDisk,
    path: PathBuf,
    format: ImageFormat,
    is_cdrom: bool,
    thin: bool,
}

impl AdoptedDisk {
    pub fn import(&self) -> ImportDisk {
        let import = ImportDisk::of_libvirt(self.path.clone(), self.format);
        if self.is_cdrom { import } else { import.for_guest(self.thin) }
    }
}

pub async fn find(
    context: &Context,
    original: &Original,
    thin: bool,
    notes: &mut Vec<String>,
) -> Result<Vec<AdoptedDisk>, Failure> {
    let stem = plain_name(&original.name);
    let mut disks = Vec::new();
    let mut counts = [0, 0];
    for disk in sdm_vm_xml::host_disks(&original.xml).map_err(Refusal::from)? {
        let (path, format) = match locate(&disk).await? {
            Ok(found) => found,
            Err(cause) => {
                let what = if disk.is_cdrom { "the medium in" } else { "disk" };
                notes.push(format!("left out: {what} {}, because it {cause}; `sdm vm edit` can add it", disk.device));
                continue;
            }
        };
        require_chain_of_headers(&disk, &path).await?;
        let count = &mut counts[usize::from(disk.is_cdrom)];
        *count += 1;
        let name = format!("{stem}-{}{count}", if disk.is_cdrom { "cd" } else { "disk" });
        let request = v1::ImportedDisk { name, ..Default::default() };
        let mut adopted = AdoptedDisk { device: disk.device, request, path, format, is_cdrom: disk.is_cdrom, thin };
        (adopted.request.file_size, adopted.request.allocated_bytes) =
            adopted.import().estimate(context).await.map_err(with_writer_hint)?;
        disks.push(adopted);
    }
    if counts[0] == 0 {
        let message = format!("VM {} has no disk that sdm can copy; {}", shell_word(&original.name), notes.join("; "));
        let hint = "copy its disks with `sdm disk import`, and store its definition with `sdm vm define`";
        return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message.trim_end_matches("; "))
            .hint(hint)
            .into());
    }
    Ok(disks)
}

/// An adoption never copies a disk that is in use.
fn with_writer_hint(mut failure: Failure) -> Failure {
    if failure.refusal.hint.as_str().contains("--force-share") {
        failure.refusal.hint = "stop the VM or the program that uses the file; `lslocks` names it".into();
    }
    failure
}

/// The inner error says why the disk is left out.
async fn locate(disk: &HostDisk) -> Result<Result<(PathBuf, ImageFormat), String>, Refusal> {
    let path = match &disk.source {
        HostSource::Path(path) => path.clone(),
        HostSource::Volume { pool, name } => virsh::query(&["vol-path", "--pool", pool, "--vol", name]).await?.into(),
        HostSource::Unsupported(cause) => return Ok(Err((*cause).to_owned())),
    };
    // People delete an installer's image, and a drive of the host may be empty.
    if disk.is_cdrom && !path.is_file() {
        return Ok(Err(format!("is in {}, which is not a file", path.display())));
    }
    let word = if disk.format == "vpc" { "vhd" } else { &disk.format };
    Ok(ImageFormat::from_str(word, true).map(|format| (path, format)).map_err(|_| format!("has the format {word}")))
}

/// The copy follows the images' headers, but QEMU has followed the definition wherever that names a chain.
async fn require_chain_of_headers(disk: &HostDisk, path: &Path) -> Result<(), Refusal> {
    if disk.format == "raw" || (disk.backing_files.is_empty() && !disk.ends_chain) {
        return Ok(());
    }
    let mut info = Command::new("qemu-img");
    info.args(["info", "--output=json", "--backing-chain", "-f", &disk.format, "--"]).arg(path);
    let output = info.output().await.map(|output| output.stdout).unwrap_or_default();
    let layers: Vec<serde_json::Value> = serde_json::from_slice(&output).unwrap_or_default();
    let real = |path: &Path| path.canonicalize().ok();
    let found: Vec<_> = layers.iter().skip(1).map(|layer| real(layer["filename"].as_str()?.as_ref())).collect();
    let declared: Vec<_> = disk.backing_files.iter().map(|path| real(path)).collect();
    if found == declared || (!disk.ends_chain && found.starts_with(&declared)) {
        return Ok(());
    }
    let message = format!("qemu-img does not find the backing files that the definition has for disk {}", disk.device);
    let hint = format!(
        "compare them with `qemu-img info --backing-chain {}`, and correct the headers with `qemu-img rebase -u`",
        shell_word(&path.to_string_lossy())
    );
    Err(Refusal::new(Class::Invalid, Reason::ExternalReference, message).hint(hint))
}
