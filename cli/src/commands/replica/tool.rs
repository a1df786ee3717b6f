//! Runs the operator's rsync or rclone. A call overwrites only a file of the wrong length or a damaged manifest, and
//! only `delete_others` deletes any.

use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::process::Stdio;
use tempfile::NamedTempFile;

#[derive(Args, Debug)]
pub(super) struct Tool {
    /// Use rclone instead of rsync
    #[arg(long)]
    pub rclone: bool,
    /// Further options for each call of the tool, such as --bwlimit=10M
    #[arg(last = true, value_name = "OPTIONS")]
    options: Vec<OsString>,
}

/// How a copy finds that the target has another file.
#[derive(Clone, Copy)]
pub(super) enum Comparison {
    /// Finds a file that has arrived in part, and reads nothing.
    Length,
    Content,
}

fn failed(message: String, hint: &str) -> Refusal {
    Refusal::new(Class::Aborted, Reason::MirrorFailed, message).hint(hint)
}

/// A file with one line for each path, which is relative to the directory of the transfer.
fn list_file(paths: &[String]) -> Result<NamedTempFile, Refusal> {
    let lines: String = paths.iter().map(|path| format!("/{path}\n")).collect();
    let written = NamedTempFile::new().and_then(|mut file| file.write_all(lines.as_bytes()).map(|()| file));
    written.map_err(|error| {
        failed(format!("cannot write the list of files: {error}"), "set TMPDIR to a writable directory")
    })
}

/// The path of an entry of a local or remote directory.
pub(super) fn join(directory: &str, name: &str) -> String {
    let separator = if directory.ends_with(['/', ':']) { "" } else { "/" };
    format!("{directory}{separator}{name}")
}

/// Whether the place is on another host. For both tools, a colon before the first slash says so.
pub(super) fn is_remote(place: &str) -> bool {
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

    /// The length of each file below the place, by its relative path. It is empty if the place cannot be listed.
    pub async fn list(&self, place: &str) -> BTreeMap<PathBuf, u64> {
        let mut command = tokio::process::Command::new(self.name());
        if self.rclone {
            command.args(["lsf", "--recursive", "--files-only", "--format=sp", "--separator= "]).args(&self.options);
        } else {
            command.args(&self.options).args(["--list-only", "--recursive", "--no-human-readable"]);
        }
        let output = command.arg("--").arg(join(place, "")).kill_on_drop(true).output().await;
        let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        // The names of a replica's files have no spaces.
        let entry = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [bytes, path] | [_, bytes, _, _, path] => Some((PathBuf::from(path), bytes.parse().ok()?)),
            _ => None,
        };
        text.lines().filter_map(entry).collect()
    }

    /// Copies those of the files that the target lacks, or has with other content. With `fsync`, rsync syncs each file.
    pub async fn copy(
        &self,
        from: &Path,
        to: &str,
        paths: &[String],
        by: Comparison,
        fsync: bool,
    ) -> Result<(), Refusal> {
        let list = list_file(paths)?;
        let mut options = if self.rclone { vec!["copy"] } else { vec!["-a", "--sparse"] };
        options.push(match by {
            Comparison::Length => "--size-only",
            Comparison::Content => "--checksum",
        });
        if fsync && !self.rclone {
            options.push("--fsync");
        }
        options.push("--files-from");
        self.run(&options, list.path(), &from.to_string_lossy(), to).await
    }

    /// Deletes the files of the target that are neither in `kept` nor in the source.
    pub async fn delete_others(&self, from: &Path, to: &str, kept: &[String]) -> Result<(), Refusal> {
        let list = list_file(kept)?;
        let options: &[&str] = if self.rclone {
            &["sync", "--ignore-existing", "--exclude-from"]
        } else {
            &["-r", "--delete-after", "--existing", "--ignore-existing", "--exclude-from"]
        };
        self.run(options, list.path(), &from.to_string_lossy(), to).await
    }

    /// Copies the files of this name from anywhere below `from`.
    pub async fn fetch(&self, from: &str, to: &Path, name: &str) -> Result<(), Refusal> {
        let options: &[&str] = if self.rclone {
            &["copy", "--include"]
        } else {
            &["-r", "--sparse", "--prune-empty-dirs", "--include=*/", "--filter"]
        };
        let pattern = if self.rclone { name.to_owned() } else { format!("-! {name}") };
        self.run(options, Path::new(&pattern), from, &to.to_string_lossy()).await
    }

    /// `value` belongs to the last of the options.
    async fn run(&self, options: &[&str], value: &Path, from: &str, to: &str) -> Result<(), Refusal> {
        let name = self.name();
        let mut command = tokio::process::Command::new(name);
        command.args(options).arg(value).args(&self.options).arg("--").args([join(from, ""), join(to, "")]);
        // The standard output is for the command's own result.
        let status = command.stdout(Stdio::from(std::io::stderr())).kill_on_drop(true).status().await;
        let for_old_rsync =
            if options.contains(&"--fsync") { "; if an rsync is older than 3.2.4, add --no-fsync" } else { "" };
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(failed(
                format!("{name} has failed ({status})"),
                &format!(
                    "see its messages above, check that the mirror's directory exists, and repeat the command{for_old_rsync}"
                ),
            )),
            Err(error) => Err(failed(format!("{name} cannot be run: {error}"), &format!("install the package {name}"))),
        }
    }
}
