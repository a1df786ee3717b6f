//! `sdm replica repair`: copies a replica's damaged and absent files back from a mirror.

use super::directory::StoredFile;
use super::directory::blocking;
use super::directory_of;
use super::inspect::Verified;
use super::inspect::verify_in_cluster;
use super::not_mounted;
use super::replica_of;
use super::stored_files::Depth;
use super::stored_files::FileTests;
use super::tool::Tool;
use super::tool::is_remote;
use crate::commands::disk::disk_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::transfer::import::temporary_directory;
use crate::transfer::import::unwritable;
use clap::Args;
use sdm_proto::order::FileHash;
use sdm_proto::order::stable_file_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;

/// A file is four levels below the path of a domain, and a backup of that path can add some.
const DEPTH_MAX: u32 = 8;
const CHUNK_BYTES: u64 = 64 << 10;
/// The mode that a worker gives a volume.
const VOLUME_MODE: u32 = 0o660;

#[derive(Args, Debug)]
#[command(
    after_help = "Run it on a host that mounts the replica's domain, as a user who may write its files. A remote file needs \
    its space in TMPDIR.\n\nExamples: sdm replica repair web --from site2:/srv/backups/web\n          \
    sdm replica repair web --from s3:backups --rclone"
)]
pub struct RepairReplica {
    /// Replica name
    replica: String,
    /// The mirror, or a directory above it, local or remote
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    tool: Tool,
}

#[derive(Serialize)]
struct Repaired {
    /// The ids of the volumes that were copied back.
    repaired: Vec<String>,
    /// Why the other damaged volumes were not, by their ids.
    failed: BTreeMap<String, String>,
    /// The verification afterwards.
    verification: Verified,
}

impl Report for Repaired {
    fn text(&self) -> String {
        let mut text: String = self.repaired.iter().map(|volume| format!("volume {volume} is copied back\n")).collect();
        if self.repaired.is_empty() && self.failed.is_empty() {
            text += "no file is damaged\n";
        }
        text + &self.verification.text()
    }
}

/// Adds the files of these names below the directory. Only an error of the directory itself is returned.
fn find(directory: &Path, names: &[String], depth: u32, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)?.flatten() {
        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            if names.iter().any(|name| entry.file_name() == name.as_str()) {
                found.push(entry.path());
            }
        } else if depth > 0 {
            _ = find(&entry.path(), names, depth - 1, found);
        }
    }
    Ok(())
}

/// Opens the volume's file. One that is absent gets the owner of its directory.
fn open_target(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    match options.read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    let directory = File::open(path.parent().unwrap_or(path))?;
    let owner = directory.metadata()?;
    let file = options.create_new(true).open(path)?;
    file.set_permissions(std::fs::Permissions::from_mode(VOLUME_MODE))?;
    std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    directory.sync_all()?;
    Ok(file)
}

/// Writes the chunks that differ. That repairs all hard links of the file, keeps its holes, and can be repeated.
fn write_back(sound: &Path, target: &Path) -> io::Result<()> {
    let source = File::open(sound)?;
    let file = open_target(target)?;
    file.set_len(source.metadata()?.len())?;
    let mut wanted = Vec::new();
    let mut offset = 0;
    while (&source).take(CHUNK_BYTES).read_to_end(&mut wanted)? > 0 {
        let mut found = vec![0; wanted.len()];
        // A write often repairs a sector that cannot be read.
        if file.read_exact_at(&mut found, offset).is_err() || found != wanted {
            file.write_all_at(&wanted, offset)?;
        }
        offset += wanted.len() as u64;
        wanted.clear();
    }
    file.sync_all()
}

impl RepairReplica {
    fn is_fetched(&self) -> bool {
        self.tool.rclone || is_remote(&self.from)
    }

    /// Returns why the volume was not copied back.
    async fn repair(&self, context: &Context, replica: &str, volume: &v1::Volume) -> Result<Option<String>, Failure> {
        let Ok(digest) = blake3::Hash::from_hex(&volume.digest).map(|hash| FileHash(*hash.as_bytes())) else {
            return Ok(Some(format!(
                "it has no digest; if it is the empty leaf, this replaces it: sdm replica sync {replica}"
            )));
        };
        let target = PathBuf::from(&volume.path);
        if !target.parent().is_some_and(Path::is_dir) {
            return Ok(Some(format!(
                "its whole directory is absent; to restore from the mirror: sdm replica restore {replica} --dir MIRROR --to DOMAIN"
            )));
        }
        let name = stable_file_name(&volume.id, &digest);
        let fetched = tempfile::tempdir_in(temporary_directory()).map_err(|error| unwritable(&error))?;
        if self.is_fetched() {
            self.tool.fetch(&self.from, fetched.path(), &name).await?;
        }
        let directory = if self.is_fetched() { fetched.path().to_owned() } else { PathBuf::from(&self.from) };
        // A copy of a domain of release 0.3 has the files under their volume ids.
        let names = [name.clone(), volume.id.clone()];
        let search = move || {
            let mut found = Vec::new();
            find(&directory, &names, DEPTH_MAX, &mut found).map(|()| found)
        };
        let copies = blocking(search).await?.map_err(|error| self.unreadable(&error))?;

        let mut tests = FileTests::new(context.printer);
        let mut cause = format!("the mirror has no file {name}");
        for path in copies {
            let copy = StoredFile { volume: volume.id.clone(), path, digest: Some(digest), bytes: None };
            match tests.defect(&copy, Depth::Digest).await? {
                Some(_) => cause = format!("the mirror's file {name} is damaged too"),
                None => {
                    let written = blocking(move || write_back(&copy.path, &target)).await?;
                    return Ok(written.err().map(|error| format!("{} cannot be written: {error}", volume.path)));
                }
            }
        }
        Ok(Some(cause))
    }

    fn unreadable(&self, error: &io::Error) -> Refusal {
        Refusal::new(Class::NotFound, Reason::FileNotFound, format!("--from: {:?} cannot be read: {error}", self.from))
            .hint("name the mirror's directory; a remote place has the form HOST:PATH")
    }

    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        self.tool.check_options()?;
        if !self.is_fetched() || self.from.is_empty() {
            std::fs::read_dir(&self.from).map_err(|error| self.unreadable(&error))?;
        }
        let replica = replica_of(context, &self.replica).await?;
        let directory = directory_of(&replica)?;
        if !directory.ancestors().nth(2).is_some_and(Path::is_dir) {
            return Err(not_mounted(directory).into());
        }
        let (mut verification, mut exit_code) = verify_in_cluster(context, &replica.name).await?;
        let replica = replica_of(context, &replica.name).await?;
        let is_damaged = |volume: &&v1::Volume| {
            replica.files.iter().any(|file| file.volume_id == volume.id && file.result == "damaged")
        };
        let mut repaired = Vec::new();
        let mut failed = BTreeMap::new();
        for disk in replica.disks.iter().filter(|disk| !disk.disk_id.is_empty()) {
            for volume in disk_of(context, &disk.disk_id).await?.volumes.iter().filter(is_damaged) {
                if let Some(cause) = self.repair(context, &replica.name, volume).await? {
                    context
                        .printer
                        .warn(&format!("volume {} of {} is not repaired: {cause}", volume.id, disk.source), "");
                    failed.insert(volume.id.clone(), cause);
                    continue;
                }
                repaired.push(volume.id.clone());
                if !volume.legal {
                    let hint = format!("sdm volume set-legal {} --reason TEXT", volume.id);
                    context.printer.warn(&format!("volume {} is still marked illegal", volume.id), &hint);
                }
            }
        }
        if !repaired.is_empty() {
            (verification, exit_code) = verify_in_cluster(context, &replica.name).await?;
        }
        context.printer.print(&Repaired { repaired, failed, verification })?;
        Ok(exit_code)
    }
}
