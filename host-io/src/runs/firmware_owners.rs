//! Decides whose a host's UEFI variables and TPM state are. libvirt's other VMs keep theirs in the same directories, so
//! sdm removes or replaces only the files that it has recorded as those of one of its VMs.

use super::disk::if_present;
use sdm_proto::vm::UEFI_PART;
use sdm_vm_xml::TPM_DIRECTORY;
use sdm_vm_xml::firmware_files;
use sdm_vm_xml::parse_vm;
use std::fs;
use std::fs::File;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

/// Where libvirt keeps the XML of defined and of running VMs.
const DEFINITION_DIRECTORIES: [&str; 2] = ["/etc/libvirt/qemu", "/run/libvirt/qemu"];

/// The record in a TPM's directory. It leaves with the directory when an adopted VM's original gets its own back.
const TPM_RECORD: &str = ".sdm";

/// Whose a file is, as seen by a VM that names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    ThisVm,
    /// Another of sdm's VMs has used it last, for example under its former name.
    OtherVm,
    Unrecorded,
}

pub(super) fn owner(vm: Uuid, part: &str, path: &Path) -> io::Result<Owner> {
    if part != UEFI_PART {
        let is_recorded = tpm_directory(vm).join(TPM_RECORD).try_exists()?;
        return Ok(if is_recorded { Owner::ThisVm } else { Owner::Unrecorded });
    }
    Ok(match if_present(fs::read_link(last_user_link(path)))? {
        Some(user) if user == Path::new(&vm.to_string()) => Owner::ThisVm,
        Some(_) => Owner::OtherVm,
        None => Owner::Unrecorded,
    })
}

/// The symlink whose target is the UUID of the VM that has last used a file of variables.
pub(super) fn last_user_link(variables: &Path) -> PathBuf {
    variables.with_added_extension("vm")
}

fn tpm_directory(vm: Uuid) -> PathBuf {
    Path::new(TPM_DIRECTORY).join(vm.to_string())
}

pub(super) fn record_tpm(vm: Uuid) -> io::Result<()> {
    let directory = tpm_directory(vm);
    fs::DirBuilder::new().recursive(true).mode(0o711).create(&directory)?;
    match File::create_new(directory.join(TPM_RECORD)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|_| File::open(directory)?.sync_all()),
    }
}

/// Removes the TPM state of a deleted VM, if it is sdm's and libvirt has no VM with that UUID.
pub(super) fn remove_tpm(vm: Uuid) -> io::Result<()> {
    let directory = tpm_directory(vm);
    if !directory.join(TPM_RECORD).try_exists()? {
        return Ok(());
    }
    let element = format!("<uuid>{vm}</uuid>");
    if definitions()?.iter().any(|xml| xml.contains(&element)) {
        return Ok(());
    }
    fs::remove_dir_all(directory)
}

/// Gives an unrecorded file a name that nothing replaces or removes, before sdm writes another state in its place.
pub(super) fn set_aside(vm: Uuid, part: &str, path: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        return Ok(());
    }
    // A TPM's directory is removed with its VM, so the directory itself must go.
    let old = if part == UEFI_PART { path.to_owned() } else { tpm_directory(vm) };
    let mut kept = old.with_added_extension("before-sdm");
    let mut number = 1;
    while kept.try_exists()? {
        number += 1;
        kept = old.with_added_extension(format!("before-sdm-{number}"));
    }
    fs::rename(&old, kept)?;
    File::open(old.parent().unwrap_or(&old))?.sync_all()
}

/// The name of another VM whose definition in libvirt has this file of variables.
pub(super) fn other_user(vm: Uuid, variables: &Path) -> io::Result<Option<String>> {
    for xml in definitions()? {
        let names_file = firmware_files(&xml).iter().any(|file| file.location.as_deref() == Some(variables));
        if !names_file {
            continue;
        }
        let other = parse_vm(&xml).map_err(|error| io::Error::other(error.to_string()))?;
        if other.id != vm {
            return Ok(Some(other.name));
        }
    }
    Ok(None)
}

/// The `<domain>` of each VM that libvirt defines or runs. The hook cannot ask libvirt.
fn definitions() -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for directory in DEFINITION_DIRECTORIES {
        for entry in if_present(fs::read_dir(directory))?.into_iter().flatten() {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "xml") {
                continue;
            }
            let text = if_present(fs::read_to_string(path))?.unwrap_or_default();
            // The file of a running VM has its status around the definition.
            if let (Some(start), Some(end)) = (text.find("<domain "), text.rfind("</domain>")) {
                found.extend(text.get(start..end).map(|domain| format!("{domain}</domain>")));
            }
        }
    }
    Ok(found)
}
