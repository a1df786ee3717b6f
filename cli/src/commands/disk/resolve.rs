//! `sdm disk resolve`: unblocks a disk whose chain another program changed while a VM used it.
//!
//! A worker never opens a path that a user named, so this command commits the overlays itself, with the user's rights.
//! It leaves them unchanged until the cluster has unblocked the disk, so an interrupted commit can be repeated.

use super::result::DiskResult;
use super::result::Verb;
use super::show::disk_of;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_reference;
use clap::ArgGroup;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use serde_json::json;
use std::io::ErrorKind;
use std::path::Path;

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk resolve web-01 --commit")]
#[command(group(ArgGroup::new("resolution").required(true)))]
pub struct ResolveDisk {
    /// Disk name or id
    disk: String,
    /// Keep the guest's writes; needs qemu-img, and access to the overlay and the disk's files
    #[arg(long, group = "resolution")]
    commit: bool,
    /// Drop what the guest wrote to the overlay
    #[arg(long, group = "resolution")]
    discard: bool,
    #[command(flatten)]
    change: Change,
}

impl ResolveDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let disk = disk_of(context, &parse_reference("DISK", &self.disk)?).await?;
        let send = async |header: v1::MutationHeader| {
            let request =
                v1::ResolveDiskRequest { header: Some(header), disk: disk.id.clone(), committed: self.commit };
            context.cluster.call(async |link| DiskServiceClient::new(link).resolve_disk(request.clone()).await).await
        };
        if self.commit && !header.dry_run && disk.foreign_chain.is_some() {
            // Nothing is written unless the cluster would accept the result.
            send(v1::MutationHeader { dry_run: true, ..header.clone() }).await?;
            commit(&disk).await?;
        }
        let label = format!("resolve {}", self.disk);
        let ask = send(header.clone());
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        if txn.outcome.is_some() {
            remove_overlays(context, &disk);
        }
        context.printer.print(&DiskResult::of(context, Verb::Change, txn).await)
    }
}

/// Makes the catalog's chain, up to the last volume that the VM used, show what the guest saw.
async fn commit(disk: &v1::Disk) -> Result<(), Refusal> {
    let Some(chain) = &disk.foreign_chain else { return Ok(()) };
    let Some(top) = disk.volumes.iter().find(|volume| Some(&volume.id) == chain.volumes.last()) else { return Ok(()) };
    let unreadable_hint = |path: &String| match left_behind(disk, Path::new(path)) {
        Some(found) if chain.overlays.contains(path) => format!(
            "if the VM used this file of the same name, move it and repeat the command: mv {} {}",
            shell_word(&found),
            shell_word(path)
        ),
        _ => format!("run the command on host {}, as a user who can access the VM's files", chain.worker),
    };
    let modified = |path: &String| {
        std::fs::metadata(path).and_then(|found| found.modified()).map_err(|error| {
            Refusal::new(Class::NotFound, Reason::FileNotReadable, format!("cannot read {path:?}: {error}"))
                .hint(unreadable_hint(path))
        })
    };
    let top_time = modified(&top.path)?;
    let overlay_times = chain.overlays.iter().map(modified).collect::<Result<Vec<_>, _>>()?;
    if let Some((path, time)) = chain.overlays.last().zip(overlay_times.last())
        && !chain.at_end
        && *time < top_time
    {
        let message = format!("the disk is newer than the overlay {path:?}, so the VM may have left it");
        return Err(Refusal::new(Class::Precondition, Reason::ForeignChain, message).hint(format!(
            "if the VM used the overlay to its end, run `touch {}` and repeat the command; if the overlay was \
             committed: sdm disk resolve {} --discard",
            shell_word(path),
            disk.name
        )));
    }
    // A merge has taken these parents out of the chain. They only hold data that the VM saw too.
    for (parent, child) in disk.volumes.iter().zip(disk.volumes.iter().skip(1)) {
        if chain.volumes.contains(&child.id) && !chain.volumes.contains(&parent.id) {
            qemu_img(&["rebase", "-u", "-f", "qcow2", "-b", &parent.id, "-F", &parent.format, &child.path]).await?;
        }
    }
    for overlay in &chain.overlays {
        // The overlay's header names a stable path, which has ended with the run.
        let image = json!({
            "driver": "qcow2",
            "file": { "driver": "file", "filename": overlay },
            "backing": {
                "driver": top.format,
                "discard": if top.preallocated { "ignore" } else { "unmap" },
                "file": { "driver": "file", "filename": top.path },
            },
        });
        qemu_img(&["commit", "-q", "-d", "-t", "writeback", &format!("json:{image}")]).await?;
    }
    Ok(())
}

/// An overlay that was made during a live operation can be in the directory that the disk had before.
fn left_behind(disk: &v1::Disk, overlay: &Path) -> Option<String> {
    let name = overlay.strip_prefix(&disk.path).ok()?;
    let placements = Path::new(&disk.path).parent()?.read_dir().ok()?;
    let found = placements.flatten().map(|placement| placement.path().join(name)).find(|path| path.is_file())?;
    Some(found.display().to_string())
}

async fn qemu_img(arguments: &[&str]) -> Result<(), Refusal> {
    let failure = match tokio::process::Command::new("qemu-img").args(arguments).kill_on_drop(true).output().await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(Refusal::new(Class::Precondition, Reason::QemuImgMissing, "the commit needs qemu-img")
                .hint("install qemu-img on this host, and repeat the command"));
        }
        Err(error) => error.to_string(),
    };
    Err(Refusal::new(Class::Precondition, Reason::IoFailed, format!("cannot commit the foreign chain: {failure}"))
        .hint(
            "the overlay is unchanged, but the disk may have a part of its data; fix the cause, and repeat the command",
        ))
}

/// Removes the overlays in the disk's directory, which could otherwise never be collected. Overlays in other
/// directories are left to their owner.
fn remove_overlays(context: &Context, disk: &v1::Disk) {
    let overlays = disk.foreign_chain.iter().flat_map(|chain| &chain.overlays);
    for path in overlays.filter(|path| Path::new(path).parent() == Some(Path::new(&disk.path))) {
        let is_volume = disk.volumes.iter().any(|volume| volume.path == *path);
        if !is_volume && let Err(error) = std::fs::remove_file(path) {
            let message = format!("cannot remove the overlay {path:?}: {error}");
            context.printer.warn(&message, "remove it on a host that reaches the domain");
        }
    }
}
