//! Protects the libvirt VM that `sdm vm adopt` has copied into the cluster. Both have the same UUID.
//!
//! The script `packaging/libvirt/sdm` refuses to start the original while its guard exists, and returns its TPM state
//! to it afterwards.

use super::disk::if_present;
use sdm_vm_xml::TPM_DIRECTORY;
use std::fs;
use std::fs::File;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

pub const GUARD_DIRECTORY: &str = "/var/lib/libvirt/sdm-adopted";

pub fn guard_path(vm: Uuid) -> PathBuf {
    Path::new(GUARD_DIRECTORY).join(vm.to_string())
}

/// Creates the guard durably.
pub fn create_guard(vm: Uuid) -> io::Result<()> {
    fs::create_dir_all(GUARD_DIRECTORY)?;
    File::create(guard_path(vm))?.sync_all()?;
    for directory in Path::new(GUARD_DIRECTORY).ancestors().take(2) {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Where the original's TPM state is once the copy has run on this host.
pub fn original_tpm(vm: Uuid) -> PathBuf {
    Path::new(TPM_DIRECTORY).join(format!("{vm}.original"))
}

/// libvirt names a TPM's directory after the UUID, so the copy would change the original's state. `has_stored_tpm` tells
/// the copy from an original that was defined in the cluster later.
pub(super) fn set_original_tpm_aside(vm: Uuid, has_stored_tpm: bool) -> io::Result<()> {
    let was_returned = Path::new(TPM_DIRECTORY).join(format!("{vm}.returned"));
    if !has_stored_tpm {
        if_present(fs::remove_file(&was_returned))?;
    }
    let has_original = guard_path(vm).try_exists()? || was_returned.try_exists()?;
    if !has_original || original_tpm(vm).try_exists()? {
        return Ok(());
    }
    if if_present(fs::rename(Path::new(TPM_DIRECTORY).join(vm.to_string()), original_tpm(vm)))?.is_none() {
        // Otherwise the next start would take the copy's state for the original's.
        fs::create_dir_all(original_tpm(vm))?;
    }
    File::open(TPM_DIRECTORY)?.sync_all()
}
