//! Writes AppArmor rules that let a VM open its own volumes in any placement, and no others.
//!
//! libvirt's profile for a VM names each volume's real path, which a live operation changes. So the hook makes the
//! profile include the directory `/run/sdm/apparmor/<vm>`, in which a live order keeps one file for each disk. libvirt
//! loads the profile again whenever it gives QEMU a file or takes one away.
//!
//! Before 12.1, libvirt's rules also deny writes to each backing file, which a commit needs. From AppArmor 4.1 on, the
//! rules here have a higher priority. With an older AppArmor, the worker turns those denials into comments before each
//! commit. libvirt writes them again when any block job of the VM ends, which can make a concurrent commit fail.

use super::disk::if_present;
use crate::hypervisor::paths;
use crate::mapper::FORMER_NODES;
use crate::mapper::nodes_directory;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use uuid::Uuid;

const PROFILES: &str = "/etc/apparmor.d/libvirt";

const PARSER: &str = "/sbin/apparmor_parser";

/// The first version of the parser that accepts `priority=`.
const HAS_PRIORITIES: (u32, u32) = (4, 1);

/// A volume that QEMU may open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeAccess {
    File {
        /// The domain's directory.
        domain: PathBuf,
        volume: Uuid,
        writable: bool,
    },
    Device {
        name: String,
        writable: bool,
    },
}

impl VolumeAccess {
    /// The last component of the volume's real path, if QEMU may write it.
    fn written_name(&self) -> Option<String> {
        match self {
            Self::File { volume, writable, .. } => writable.then(|| volume.to_string()),
            Self::Device { name, writable } => writable.then(|| name.clone()),
        }
    }
}

pub(super) fn has_priorities() -> bool {
    let output = Command::new(PARSER).arg("--version").output();
    let version = output.ok().and_then(|output| parser_version(&String::from_utf8_lossy(&output.stdout)));
    version.is_some_and(|version| version >= HAS_PRIORITIES)
}

fn parser_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.strip_prefix("AppArmor parser version ")?.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// The file in which libvirt keeps its own rules for a VM.
pub(super) fn libvirt_rules(vm: Uuid) -> PathBuf {
    format!("{PROFILES}/libvirt-{vm}.files").into()
}

/// Turns libvirt's denials of the writable volumes into comments. libvirt loads the result when it starts a commit.
pub(super) fn remove_denials(libvirt_rules: &Path, volumes: &[VolumeAccess]) -> io::Result<()> {
    let Some(text) = if_present(fs::read(libvirt_rules))? else { return Ok(()) };
    let names = volumes.iter().filter_map(VolumeAccess::written_name);
    let ends: Vec<_> = names.map(|name| format!("/{name}\" w,\n")).collect();
    let mut offset = 0;
    for line in text.split_inclusive(|&byte| byte == b'\n') {
        if line.starts_with(b"  deny ") && ends.iter().any(|end| line.ends_with(end.as_bytes())) {
            // The worker cannot replace the file, and libvirt may read it at any time.
            fs::File::options().write(true).open(libvirt_rules)?.write_all_at(b"#", offset)?;
        }
        offset += line.len() as u64;
    }
    Ok(())
}

fn rules_directory(root: &Path, vm: Uuid) -> PathBuf {
    root.join(format!("apparmor/{vm}"))
}

/// Replaces the rules of one disk. Without volumes, it removes them.
pub(super) fn write_rules(
    root: &Path,
    vm: Uuid,
    disk: Uuid,
    volumes: &[VolumeAccess],
    has_priorities: bool,
) -> io::Result<()> {
    let directory = rules_directory(root, vm);
    let path = directory.join(disk.to_string());
    if volumes.is_empty() {
        return if_present(fs::remove_file(path)).map(drop);
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    // AppArmor's parser skips hidden files.
    let temporary = directory.join(format!(".{disk}"));
    fs::write(&temporary, volumes.iter().map(|access| rules(access, has_priorities)).collect::<String>())?;
    fs::rename(temporary, path)
}

fn rules(access: &VolumeAccess, has_priorities: bool) -> String {
    let (patterns, writable) = match access {
        VolumeAccess::File { domain, volume, writable } => (vec![file_pattern(domain, *volume)], *writable),
        VolumeAccess::Device { name, writable } => {
            (vec![format!("{}/{name}", nodes_directory()), format!("{FORMER_NODES}/{name}")], *writable)
        }
    };
    let priority = if writable && has_priorities { "priority=1 " } else { "" };
    let mode = if writable { "rwk" } else { "rk" };
    patterns.iter().map(|pattern| format!("{priority}\"{pattern}\" {mode},\n")).collect()
}

fn file_pattern(domain: &Path, volume: Uuid) -> String {
    // AppArmor decides by the path without symbolic links.
    let domain = fs::canonicalize(domain).unwrap_or_else(|_| domain.to_owned());
    format!("{}/images/*/{volume}", literal_pattern(&domain))
}

/// A pattern that matches only this path, for AppArmor and for SELinux.
pub fn literal_pattern(path: &Path) -> String {
    let literal = |&byte: &u8| {
        let is_plain = byte.is_ascii_alphanumeric() || b"/_-".contains(&byte);
        if is_plain { char::from(byte).to_string() } else { format!("\\x{byte:02x}") }
    };
    path.as_os_str().as_bytes().iter().map(literal).collect()
}

/// Removes the rules of a VM that does not run, so that its next start does not inherit them.
pub fn remove_rules(vm: Uuid) -> io::Result<()> {
    if_present(fs::remove_dir_all(rules_directory(paths::ROOT.as_ref(), vm))).map(drop)
}

/// The profile that libvirt has generated for a running VM.
#[derive(Debug)]
pub struct Profile {
    pub path: PathBuf,
    vm: Uuid,
}

impl Profile {
    /// Reads the label in a running VM's XML. `None` if libvirt does not confine it with AppArmor.
    pub fn of(xml: &str) -> Option<Self> {
        let id = |after: &str| Uuid::try_parse(after.split_once("</label>")?.0).ok();
        let vm = xml.split("<label>libvirt-").skip(1).find_map(id)?;
        Some(Self { path: format!("{PROFILES}/libvirt-{vm}").into(), vm })
    }

    fn include(&self) -> String {
        format!("  include if exists \"{}\"\n", rules_directory(paths::ROOT.as_ref(), self.vm).display())
    }

    /// Whether the worker's rules apply to the VM.
    pub fn includes_rules(&self) -> bool {
        let is_included = fs::read_to_string(&self.path).is_ok_and(|text| text.contains(self.include().trim()));
        is_included && self.missing_owner().is_none()
    }

    /// The worker's user, if it must remove libvirt's denials and cannot.
    fn missing_owner(&self) -> Option<u32> {
        let worker = fs::metadata(paths::ROOT).ok()?.uid();
        let owner = fs::metadata(libvirt_rules(self.vm)).ok()?.uid();
        (worker != 0 && owner != worker && !has_priorities()).then_some(worker)
    }

    /// Adds the line that includes the VM's rules, and keeps all others. Needs root.
    pub fn include_rules(&self) -> Result<(), Refusal> {
        // This gives the worker no new power, because the profile includes whatever it writes.
        let give_rules = |()| match self.missing_owner() {
            Some(worker) => std::os::unix::fs::chown(libvirt_rules(self.vm), Some(worker), None),
            None => Ok(()),
        };
        self.insert_include().and_then(give_rules).map_err(|error| {
            let message = format!("cannot extend the VM's AppArmor profile {}: {error}", self.path.display());
            Refusal::new(Class::Precondition, Reason::HostNotPrepared, message).hint(
                "libvirt's hook must run the program /usr/bin/sdm, and the profile must include its `.files`; \
                 `sdm host check` checks the host",
            )
        })
    }

    fn insert_include(&self) -> io::Result<()> {
        let mut text = fs::read_to_string(&self.path)?;
        if text.contains(self.include().trim()) {
            return Ok(());
        }
        // libvirt's own include is in the VM's profile, whatever else an administrator has put into the file.
        let own = text.find(&format!("libvirt-{}.files", self.vm));
        let newline = own.and_then(|at| text.get(..at)?.rfind('\n'));
        let line_start = newline.ok_or_else(|| io::Error::other("it lacks libvirt's rules"))? + 1;
        text.insert_str(line_start, &self.include());
        let temporary = self.path.with_file_name(format!(".sdm-{}", self.vm));
        fs::write(&temporary, text)?;
        // The profile of a persistent VM outlives a power cut.
        fs::File::open(&temporary)?.sync_all()?;
        fs::rename(temporary, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VM: Uuid = Uuid::from_u128(1);

    #[test]
    fn rules_name_the_real_path_literally() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path();
        let disk = Uuid::from_u128(2);
        let volume = Uuid::from_u128(3);
        fs::create_dir(root.join("a *\",\né")).unwrap();
        std::os::unix::fs::symlink("a *\",\né", root.join("link")).unwrap();
        let access = |writable| VolumeAccess::File { domain: root.join("link"), volume, writable };
        write_rules(root, VM, disk, &[access(false), access(true)], false).unwrap();
        let file = root.join(format!("apparmor/{VM}/{disk}"));
        let text = fs::read_to_string(&file).unwrap();
        let ends: Vec<_> = text.lines().map(|line| line.split_once("/a\\x20").unwrap().1).collect();
        assert_eq!(ends, ["rk", "rwk"].map(|mode| format!(r#"\x2a\x22\x2c\x0a\xc3\xa9/images/*/{volume}" {mode},"#)));
        write_rules(root, VM, disk, &[], false).unwrap();
        assert_eq!(file.parent().unwrap().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn only_a_writable_volume_outranks_libvirt_and_only_if_the_parser_allows_it() {
        let first_rule = |writable, has_priorities| {
            let text = rules(&VolumeAccess::Device { name: "a".to_owned(), writable }, has_priorities);
            text.lines().next().unwrap().replace(nodes_directory(), "")
        };
        assert_eq!(first_rule(true, true), r#"priority=1 "/a" rwk,"#);
        assert_eq!(first_rule(true, false), r#""/a" rwk,"#);
        assert_eq!(first_rule(false, true), r#""/a" rk,"#);
        let version = |text: &str| parser_version(&format!("AppArmor parser version {text}\nCopyright (C) 1999"));
        assert_eq!(["3.0.8", "4.1~beta5", "5.0", "x"].map(version), [Some((3, 0)), Some((4, 1)), Some((5, 0)), None]);
    }

    #[test]
    fn only_the_denials_of_writable_volumes_become_comments() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("files");
        let volumes = [
            VolumeAccess::File { domain: "/d".into(), volume: VM, writable: true },
            VolumeAccess::Device { name: "base".to_owned(), writable: true },
            VolumeAccess::Device { name: "template".to_owned(), writable: false },
        ];
        remove_denials(&path, &volumes).unwrap();
        let text = |start: &str| {
            let kept = "  \"/dev/base\" rk,\n  deny \"/dev/template\" w,\n  deny \"/dev/database\" w,\n";
            format!("{start} deny \"/é/{VM}\" w,\n{kept}{start} deny \"/dev/base\" w,\n")
        };
        fs::write(&path, text(" ")).unwrap();
        remove_denials(&path, &volumes).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text("#"));
    }

    #[test]
    fn a_profile_gets_the_include_once_and_keeps_its_own_rules() {
        assert!(Profile::of("<seclabel model='dac'><label>+64055:+64055</label></seclabel>").is_none());
        let found = Profile::of(&format!("<label>libvirt-x</label><label>libvirt-{VM}</label>")).unwrap();
        assert_eq!(found.path, Path::new(&format!("/etc/apparmor.d/libvirt/libvirt-{VM}")));
        let scratch = tempfile::tempdir().unwrap();
        let profile = Profile { path: scratch.path().join("profile"), ..found };
        let head = "profile p {\n  /mine r,\n";
        let tail = format!("  #include <libvirt/libvirt-{VM}.files>\n}}\nprofile q {{}}\n");
        fs::write(&profile.path, format!("{head}{tail}")).unwrap();
        for _ in 0..2 {
            profile.include_rules().unwrap();
            let expected = format!("{head}  include if exists \"/run/sdm/apparmor/{VM}\"\n{tail}");
            assert_eq!(fs::read_to_string(&profile.path).unwrap(), expected);
        }
        fs::write(&profile.path, "").unwrap();
        assert_eq!(profile.include_rules().unwrap_err().reason, Reason::HostNotPrepared);
    }
}
