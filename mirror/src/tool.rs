//! Runs the operator's rsync or rclone. A call overwrites only a file of the wrong length or a damaged manifest, and
//! only `delete` deletes any.

use crate::blocking;
use crate::site::Comparison;
use crate::site::Listing;
use crate::site::Site;
use crate::site::no_temporary_file;
use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::process::Stdio;
use tempfile::NamedTempFile;

/// A file is four levels below the path of a domain, and a backup of that path can add some.
const DEPTH_MAX: u32 = 8;
/// The exit codes of rsync for an entry that is unreadable, and for one that has vanished.
const RSYNC_SKIPPED_ENTRIES: [i32; 2] = [23, 24];

/// A local or remote directory, with the tool that reaches it.
pub struct Tool {
    pub place: String,
    pub rclone: bool,
    /// Further options for each call.
    pub options: Vec<OsString>,
    /// Whether rsync syncs each file.
    pub fsync: bool,
}

fn failed(message: String, hint: &str) -> Refusal {
    Refusal::new(Class::Aborted, Reason::MirrorFailed, message).hint(hint)
}

/// A file with one line for each path, which is relative to the directory of the transfer.
fn list_file(paths: &[String]) -> Result<NamedTempFile, Refusal> {
    let lines: String = paths.iter().map(|path| format!("/{path}\n")).collect();
    let written = NamedTempFile::new().and_then(|mut file| file.write_all(lines.as_bytes()).map(|()| file));
    written.map_err(|error| no_temporary_file(&error))
}

/// The path of an entry of a local or remote directory.
pub fn join(directory: &str, name: &str) -> String {
    let separator = if directory.ends_with(['/', ':']) { "" } else { "/" };
    format!("{directory}{separator}{name}")
}

/// Whether the place is on another host. For both tools, a colon before the first slash says so.
pub fn is_remote(place: &str) -> bool {
    place.split('/').next().is_some_and(|first| first.contains(':'))
}

impl Tool {
    fn name(&self) -> &'static str {
        if self.rclone { "rclone" } else { "rsync" }
    }

    /// Refuses the options with which the tool would destroy files. A listing finds those that make it skip some.
    pub fn check_options(&self) -> Result<(), Refusal> {
        const REFUSED: [&str; 8] =
            ["--del", "--remove-", "--inplace", "--append", "--checksum", "--ignore-times", "--include", "--filter"];
        for option in self.options.iter().map(|option| option.to_string_lossy()) {
            let is_short = option.starts_with('-') && !option.starts_with("--");
            // In rsync's `-e ssh`, the letters after the `e` are its value.
            let letters = option.split('e').next().unwrap_or_default();
            if (is_short && letters.contains(['c', 'I', 'f'])) || REFUSED.iter().any(|start| option.starts_with(start))
            {
                let message =
                    format!("the option {option} would change which files {} replaces or deletes", self.name());
                return Err(Refusal::new(Class::Invalid, Reason::Usage, message)
                    .hint("omit it, because the command chooses the files"));
            }
        }
        Ok(())
    }

    /// Whether this host reads the directory without the tool.
    fn is_local(&self) -> bool {
        !self.rclone && !is_remote(&self.place)
    }

    fn command(&self, options: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(self.name());
        // A mount can refuse to set times, as it can refuse owners.
        command.args(options).env("RCLONE_LOCAL_NO_SET_MODTIME", "true").kill_on_drop(true);
        command
    }

    fn not_run(&self, error: &io::Error) -> Refusal {
        failed(format!("{} cannot be run: {error}", self.name()), &format!("install the package {}", self.name()))
    }

    /// The last of the options takes the file that lists `paths`.
    async fn run(&self, options: &[&str], paths: &[String], places: &[&str]) -> Result<(), Error> {
        let list = list_file(paths)?;
        let mut command = self.command(options);
        command.arg(list.path()).args(&self.options).arg("--").args(places.iter().map(|place| join(place, "")));
        // The standard output is for the command's own result.
        let status = command.stdout(Stdio::from(io::stderr())).status().await.map_err(|error| self.not_run(&error))?;
        if status.success() {
            return Ok(());
        }
        let mut hint =
            "see its messages above, check that the mirror's directory exists and has space, and repeat the command"
                .to_owned();
        if options.contains(&"--fsync") {
            hint += "; if an rsync is older than 3.2.4, add --no-fsync";
        }
        Err(failed(format!("{} has failed ({status})", self.name()), &hint).into())
    }

    /// rsync deletes only what a source directory lacks, so it gets empty directories and a filter.
    async fn delete_with_rsync(&self, paths: &[String]) -> Result<(), Error> {
        let parents: BTreeSet<&str> = paths.iter().filter_map(|path| Some(path.rsplit_once('/')?.0)).collect();
        let source = tempfile::tempdir().and_then(|source| {
            parents.iter().try_for_each(|parent| std::fs::create_dir_all(source.path().join(parent)))?;
            Ok(source)
        });
        let source = source.map_err(|error| no_temporary_file(&error))?;
        let included: Vec<String> =
            parents.iter().map(|parent| format!("{parent}/")).chain(paths.iter().cloned()).collect();
        let rules = list_file(&included)?;
        let include = format!("--include-from={}", rules.path().display());
        let options = ["-r", "--delete-after", "--existing", "--ignore-existing", &include, "--exclude-from"];
        self.run(&options, &["**".to_owned()], &[&source.path().to_string_lossy(), &self.place]).await
    }
}

impl Site for Tool {
    async fn list(&self) -> Result<Listing, Error> {
        if self.is_local() {
            let place = PathBuf::from(&self.place);
            let listed = blocking(move || {
                let mut listing = Listing::new();
                list_directory(&place, "", DEPTH_MAX, &mut listing).map(|()| listing)
            });
            let unreadable =
                |error| failed(format!("{} cannot be read: {error}", self.place), "name the mirror's directory");
            return Ok(listed.await?.map_err(unreadable)?);
        }
        let options: &[&str] = if self.rclone {
            &["lsf", "--recursive", "--files-only", "--format=sp", "--separator= "]
        } else {
            &["--list-only", "--recursive", "--no-human-readable"]
        };
        let mut command = self.command(options);
        let output = command.args(&self.options).arg("--").arg(join(&self.place, "")).output().await;
        let output = output.map_err(|error| self.not_run(&error))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let listing: Listing = text.lines().filter_map(if self.rclone { rclone_entry } else { rsync_entry }).collect();
        let said = String::from_utf8_lossy(&output.stderr);
        // A tool also fails for a directory that is none of its business, such as lost+found. Any other failure may have
        // cut the listing short, and a manifest that is not listed protects no file.
        let skips_entries = if self.rclone {
            said.to_lowercase().contains("permission denied")
        } else {
            output.status.code().is_some_and(|code| RSYNC_SKIPPED_ENTRIES.contains(&code))
        };
        if !output.status.success() && (listing.is_empty() || !skips_entries) {
            let message =
                format!("{} cannot list {}: {}", self.name(), self.place, said.lines().next().unwrap_or_default());
            return Err(failed(message, "name the mirror's directory; a remote place has the form HOST:PATH").into());
        }
        Ok(listing)
    }

    async fn upload(&self, from: &Path, paths: &[String], by: Comparison) -> Result<(), Error> {
        let mut options = if self.rclone { vec!["copy"] } else { vec!["--sparse"] };
        options.push(match by {
            Comparison::Length => "--size-only",
            Comparison::Content => "--checksum",
        });
        if self.fsync && !self.rclone {
            options.push("--fsync");
        }
        options.push("--files-from");
        self.run(&options, paths, &[&from.to_string_lossy(), &self.place]).await
    }

    async fn flush(&self) -> Result<(), Error> {
        if is_remote(&self.place) {
            // rclone syncs nothing, and a crypt remote may be on any disk of this host.
            return if self.rclone { blocking(rustix::fs::sync).await } else { Ok(()) };
        }
        let path = PathBuf::from(&self.place);
        let synced =
            blocking(move || File::open(path).and_then(|directory| Ok(rustix::fs::syncfs(directory)?))).await?;
        let hint = "nothing was deleted; check the storage, and verify the mirror";
        Ok(synced.map_err(|error| failed(format!("cannot sync {}: {error}", self.place), hint))?)
    }

    async fn fetch(&self, path: &str, scratch: &Path) -> Result<PathBuf, Error> {
        if self.is_local() {
            return Ok(Path::new(&self.place).join(path));
        }
        let options: &[&str] = if self.rclone { &["copy", "--files-from"] } else { &["--sparse", "--files-from"] };
        self.run(options, &[path.to_owned()], &[&self.place, &scratch.to_string_lossy()]).await?;
        Ok(scratch.join(path))
    }

    async fn delete(&self, paths: &[String]) -> Result<(), Error> {
        if self.rclone {
            self.run(&["delete", "--files-from"], paths, &[&self.place]).await
        } else {
            self.delete_with_rsync(paths).await
        }
    }
}

/// Only an error of the directory itself is returned. It adds all entries of a directory, or none.
fn list_directory(directory: &Path, prefix: &str, depth: u32, listing: &mut Listing) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let found = match entry.metadata() {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // It may be a manifest, which must not look absent.
            Err(_) => {
                listing.insert(path, 0);
                continue;
            }
        };
        if !found.is_dir() {
            listing.insert(path, found.len());
        } else if depth > 0 {
            _ = list_directory(&entry.path(), &format!("{path}/"), depth - 1, listing);
        }
    }
    Ok(())
}

/// Reads `BYTES PATH`.
fn rclone_entry(line: &str) -> Option<(String, u64)> {
    let (bytes, path) = line.split_once(' ')?;
    Some((path.to_owned(), bytes.parse().ok()?))
}

/// Reads `MODE BYTES DATE TIME PATH`, if that is a regular file.
fn rsync_entry(line: &str) -> Option<(String, u64)> {
    let (_mode, rest) = line.strip_prefix('-')?.split_once(' ')?;
    let mut fields = rest.trim_start().splitn(4, ' ');
    let bytes = fields.next()?.parse().ok()?;
    Some((fields.nth(2)?.to_owned(), bytes))
}
