//! Copies a file or a directory out of a guest's disks with libguestfs.
//!
//! The guest controls all that guestfish prints. So each path is escaped before guestfish reads it, and sdm itself
//! unpacks the archive of a directory.

use sdm_host_io::programs::kill_with_thread;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs;
use std::fs::File;
use std::io;
use std::io::BufRead;
use std::io::BufReader;
use std::io::Read;
use std::io::Seek;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::ChildStdin;
use std::process::ChildStdout;
use std::process::Command;
use std::process::Stdio;
use std::time::Duration;
use std::time::UNIX_EPOCH;
use uuid::Uuid;

const PROGRAM: &str = "guestfish";
/// Far more than a path or the status of a file.
const ANSWER_BYTES_MAX: u64 = 64 << 10;
const TYPE_BITS: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;
const REGULAR_FILE: u32 = 0o100_000;
/// Without setuid and setgid, which would give a guest's program rights on this host.
const PERMISSION_BITS: u32 = 0o777;

pub(super) struct Wanted {
    /// Absolute in the guest, or with a drive letter.
    pub path: String,
    /// The file system to mount instead of those of the guest's operating system.
    mount: Option<String>,
}

impl Wanted {
    pub fn parse(path: &str, mount: Option<String>) -> Result<Self, Refusal> {
        let wanted = Self { path: path.to_owned(), mount };
        if !path.starts_with('/') && !wanted.is_windows() {
            let message = format!("--file: {path:?} is not an absolute path of the guest");
            return Err(Refusal::new(Class::Invalid, Reason::BadPath, message).hint("examples: /etc/fstab, C:/Users"));
        }
        Ok(wanted)
    }

    fn is_windows(&self) -> bool {
        matches!(self.path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic())
    }

    /// The name of the copy. It comes from the operator, and never from the guest.
    pub fn name(&self) -> String {
        let path =
            if self.is_windows() { self.path.replace('\\', "/").replacen(':', "", 1) } else { self.path.clone() };
        Path::new(&path).file_name().map_or_else(|| "root".to_owned(), |name| name.to_string_lossy().into_owned())
    }

    /// The prefix makes guestfish resolve the drive letter, and ignore the case.
    fn argument(&self) -> String {
        quoted(if self.is_windows() { format!("win:{}", self.path) } else { self.path.clone() }.as_bytes())
    }
}

/// A line of guestfish can run programs of this host, so nothing may end the string.
fn quoted(path: &[u8]) -> String {
    let mut text = String::new();
    for &byte in path {
        if byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte) {
            text.push(byte.into());
        } else {
            text += &format!("\\x{byte:02x}");
        }
    }
    format!("\"{text}\"")
}

fn failed(message: String, hint: &str) -> Refusal {
    Refusal::new(Class::Aborted, Reason::FileRestoreFailed, message).hint(hint)
}

pub(super) fn require_installed() -> Result<(), Refusal> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&paths).any(|directory| directory.join(PROGRAM).is_file()) {
        return Ok(());
    }
    let message = "the restore of a file needs libguestfs, and this host does not have its program guestfish";
    Err(Refusal::new(Class::Precondition, Reason::FileRestoreFailed, message)
        .hint("install the package guestfish on Debian and Ubuntu, or libguestfs on RHEL and Fedora"))
}

struct Session {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Session {
    /// The output of a command, without its last line feed.
    fn ask(&mut self, command: &str) -> io::Result<Vec<u8>> {
        let end = format!("{}\n", Uuid::from_u128(rand::random()));
        write!(self.input, "{command}\necho {end}")?;
        let mut answer = Vec::new();
        let mut output = (&mut self.output).take(ANSWER_BYTES_MAX);
        while !answer.ends_with(end.as_bytes()) {
            if output.read_until(b'\n', &mut answer)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        answer.truncate(answer.len().saturating_sub(end.len() + 1));
        Ok(answer)
    }

    /// Sends the last command. All further output is its data.
    fn stream(mut self, command: &str) -> io::Result<BufReader<ChildStdout>> {
        writeln!(self.input, "{command}")?;
        Ok(self.output)
    }

    fn copy(mut self, wanted: &Wanted, target: &Path) -> io::Result<()> {
        let path = quoted(&self.ask(&format!("realpath {}", wanted.argument()))?);
        let status = String::from_utf8_lossy(&self.ask(&format!("statns {path}"))?).into_owned();
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            value.and_then(|text| text.parse::<u32>().ok()).unwrap_or(0)
        };
        let mut mode = field("st_mode") & PERMISSION_BITS;
        let copy = match field("st_mode") & TYPE_BITS {
            DIRECTORY => {
                unpack(self.stream(&format!("tar-out {path} - numericowner:true"))?, target)?;
                // A directory cannot be moved unless its owner may write it.
                mode |= 0o200;
                File::open(target)?
            }
            REGULAR_FILE => {
                let mut file = File::create_new(target)?;
                io::copy(&mut self.stream(&format!("download {path} -"))?, &mut file)?;
                file
            }
            _ => return Err(io::Error::other("it is neither a regular file nor a directory")),
        };
        if is_root() {
            std::os::unix::fs::fchown(&copy, Some(field("st_uid")), Some(field("st_gid")))?;
        }
        copy.set_permissions(fs::Permissions::from_mode(mode))?;
        copy.set_modified(UNIX_EPOCH + Duration::from_secs(field("st_mtime_sec").into()))?;
        copy.sync_all()
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// The library skips names with `..`, and follows no link out of `target`.
fn unpack(archive: impl Read, target: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(archive);
    archive.set_preserve_ownerships(is_root());
    archive.set_overwrite(false);
    archive.unpack(target)?;
    // guestfish fails if it cannot write the padding.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(rustix::fs::syncfs(File::open(target)?)?)
}

/// Creates `target`. Each socket serves one disk.
pub(super) fn copy_out(sockets: &[PathBuf], wanted: &Wanted, target: &Path) -> Result<(), Refusal> {
    let not_run =
        |error: io::Error| failed(format!("{PROGRAM} cannot be run: {error}"), "libguestfs-test-tool checks it");
    let mut errors = tempfile::tempfile().map_err(not_run)?;
    let mut command = Command::new(PROGRAM);
    // With libvirt as the backend, QEMU is another user, who cannot reach the sockets.
    command.env("LIBGUESTFS_BACKEND", "direct").args(["--ro", "--no-progress-bars", "--format=raw"]);
    for socket in sockets {
        command.arg("--add").arg(format!("nbd://?socket={}", socket.display()));
    }
    match &wanted.mount {
        Some(device) => command.arg(format!("--mount={device}")),
        None => command.arg("--inspector"),
    };
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors.try_clone().map_err(not_run)?);
    // libguestfs then kills its QEMU.
    kill_with_thread(&mut command);
    let mut child = command.spawn().map_err(not_run)?;
    let copied = match (child.stdin.take(), child.stdout.take()) {
        (Some(input), Some(output)) => Session { input, output: BufReader::new(output) }.copy(wanted, target),
        _ => Err(io::ErrorKind::BrokenPipe.into()),
    };
    let status = child.wait().map_err(not_run)?;
    let mut said = Vec::new();
    _ = errors.rewind().and_then(|()| errors.take(ANSWER_BYTES_MAX).read_to_end(&mut said));
    let said = String::from_utf8_lossy(&said);
    let has_ended_early =
        |error: &io::Error| matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe);
    match copied {
        Ok(()) if status.success() => Ok(()),
        Err(error) if !has_ended_early(&error) => {
            let message = format!("{} cannot be copied: {}", wanted.path, crate::output::causes_text(&error));
            Err(failed(message, "check the path, and the space in the directory of this host"))
        }
        Ok(()) | Err(_) => {
            let cause = said.lines().next().map_or_else(|| status.to_string(), str::to_owned);
            let hint = if said.contains("--mount") || said.contains("'-m'") || said.contains("operating system") {
                "name the file system, as in --mount /dev/sda1 or --mount /dev/VG/LV; the disks are sda, sdb and so on"
            } else {
                "check the path and the point; if libguestfs does not start, run libguestfs-test-tool"
            };
            Err(failed(format!("{} cannot be read: {cause}", wanted.path), hint))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tar::EntryType;

    #[test]
    fn a_path_cannot_end_its_string() {
        assert_eq!(quoted(b"/a b\"\n!x\\|\xff"), r#""/a\x20b\x22\x0a\x21x\x5c\x7c\xff""#);
    }

    #[test]
    fn the_name_of_a_copy_is_one_component() {
        for (path, name) in
            [("/etc/fstab", "fstab"), ("/etc/", "etc"), ("/", "root"), ("/a/..", "root"), (r"C:\A\b", "b")]
        {
            assert_eq!(Wanted::parse(path, None).unwrap().name(), name);
        }
        assert!(Wanted::parse("etc/fstab", None).is_err());
    }

    #[test]
    fn no_entry_of_an_archive_changes_anything_outside() {
        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "mine").unwrap();
        let (away, file) = (outside.display().to_string(), outside.join("file").display().to_string());
        let archives: [&[(&str, EntryType, &str)]; 6] = [
            &[("../outside/new", EntryType::Regular, "")],
            &[(&format!("{away}/new"), EntryType::Regular, "")],
            &[("link", EntryType::Symlink, &away), ("link/new", EntryType::Regular, "")],
            &[("link", EntryType::Symlink, &away), ("link", EntryType::Directory, "")],
            &[("link", EntryType::Symlink, &file), ("link", EntryType::Regular, "")],
            &[("link", EntryType::Link, &file), ("link", EntryType::Regular, "")],
        ];
        let state = || [&outside, &outside.join("file")].map(|path| path.metadata().unwrap().permissions());
        let before = state();
        for (number, entries) in archives.into_iter().enumerate() {
            let mut archive = tar::Builder::new(Vec::new());
            for (name, kind, link) in entries {
                let mut header = tar::Header::new_gnu();
                header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
                header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
                header.set_entry_type(*kind);
                header.set_mode(0o777);
                header.set_size(0);
                header.set_uid(0);
                header.set_gid(0);
                header.set_cksum();
                archive.append(&header, io::empty()).unwrap();
            }
            _ = unpack(&archive.into_inner().unwrap()[..], &root.path().join(number.to_string()));
            assert_eq!((state(), fs::read_dir(&outside).unwrap().count()), (before.clone(), 1), "archive {number}");
            assert_eq!(fs::read_to_string(&file).unwrap(), "mine", "archive {number}");
        }
    }
}
