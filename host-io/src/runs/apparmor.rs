//! Writes AppArmor rules that let a VM open its own volumes in any placement, and no others.
//!
//! libvirt's profile for a VM names each volume's real path, which a live operation changes. So the hook makes the
//! profile include the directory `/run/sdm/apparmor/<vm>`, in which a live order keeps one file for each disk. libvirt
//! loads the profile again whenever it gives QEMU a file or takes one away.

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
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

const PROFILES: &str = "/etc/apparmor.d/libvirt";

/// A volume that QEMU may open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeAccess {
    File {
        /// The domain's directory.
        domain: PathBuf,
        volume: Uuid,
        writable: bool,
    },
    /// The name of a device that QEMU only reads.
    Device(String),
}

fn rules_directory(root: &Path, vm: Uuid) -> PathBuf {
    root.join(format!("apparmor/{vm}"))
}

/// Replaces the rules of one disk. Without volumes, it removes them.
pub(super) fn write_rules(root: &Path, vm: Uuid, disk: Uuid, volumes: &[VolumeAccess]) -> io::Result<()> {
    let directory = rules_directory(root, vm);
    let path = directory.join(disk.to_string());
    if volumes.is_empty() {
        return if_present(fs::remove_file(path)).map(drop);
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    // AppArmor's parser skips hidden files.
    let temporary = directory.join(format!(".{disk}"));
    fs::write(&temporary, volumes.iter().map(rule).collect::<String>())?;
    fs::rename(temporary, path)
}

fn rule(access: &VolumeAccess) -> String {
    match access {
        VolumeAccess::File { domain, volume, writable } => file_rule(domain, *volume, *writable),
        VolumeAccess::Device(name) => format!("\"{}/{name}\" rk,\n\"{FORMER_NODES}/{name}\" rk,\n", nodes_directory()),
    }
}

fn file_rule(domain: &Path, volume: Uuid, writable: bool) -> String {
    // AppArmor decides by the path without symbolic links.
    let domain = fs::canonicalize(domain).unwrap_or_else(|_| domain.to_owned());
    let literal = |&byte: &u8| {
        let is_plain = byte.is_ascii_alphanumeric() || b"/._-".contains(&byte);
        if is_plain { char::from(byte).to_string() } else { format!("\\x{byte:02x}") }
    };
    let domain: String = domain.as_os_str().as_bytes().iter().map(literal).collect();
    format!("\"{domain}/images/*/{volume}\" {},\n", if writable { "rwk" } else { "rk" })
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

    pub fn includes_rules(&self) -> bool {
        fs::read_to_string(&self.path).is_ok_and(|text| text.contains(self.include().trim()))
    }

    /// Adds the line that includes the VM's rules, and keeps all others. Needs root.
    pub fn include_rules(&self) -> Result<(), Refusal> {
        if self.includes_rules() {
            return Ok(());
        }
        self.insert_include().map_err(|error| {
            let message = format!("cannot extend the VM's AppArmor profile {}: {error}", self.path.display());
            Refusal::new(Class::Precondition, Reason::HostNotPrepared, message).hint(
                "libvirt's hook must run the program /usr/bin/sdm, and the profile must include its `.files`; \
                 `sdm host check` checks the host",
            )
        })
    }

    fn insert_include(&self) -> io::Result<()> {
        let mut text = fs::read_to_string(&self.path)?;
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
        write_rules(root, VM, disk, &[access(false), access(true)]).unwrap();
        let file = root.join(format!("apparmor/{VM}/{disk}"));
        let text = fs::read_to_string(&file).unwrap();
        let ends: Vec<_> = text.lines().map(|line| line.split_once("/a\\x20").unwrap().1).collect();
        assert_eq!(ends, ["rk", "rwk"].map(|mode| format!(r#"\x2a\x22\x2c\x0a\xc3\xa9/images/*/{volume}" {mode},"#)));
        write_rules(root, VM, disk, &[]).unwrap();
        assert_eq!(file.parent().unwrap().read_dir().unwrap().count(), 0);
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
