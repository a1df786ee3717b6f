//! Finds the directories of the build. Cargo tells them only to a package's own tests, so they are derived from the path
//! of the running test program, which is beneath `target/PROFILE/build`.

use std::path::PathBuf;

/// `target/PROFILE`.
fn profile_dir() -> PathBuf {
    let program = std::env::current_exe().expect("the test program has a path");
    let profile = program.ancestors().find(|directory| directory.join("build").is_dir());
    profile.expect("the test program is in the target directory").to_owned()
}

/// The `sdm` binary that Cargo built for this test program.
pub fn built_program() -> PathBuf {
    profile_dir().join("sdm")
}

/// `target/tmp`, which is on a real disk and not on tmpfs.
pub(crate) fn temporary_dir() -> PathBuf {
    profile_dir().with_file_name("tmp")
}

/// The directory in `LIBVIRT_DIR`, or else `target/libvirt`.
pub fn libvirt_dir() -> PathBuf {
    std::env::var_os("LIBVIRT_DIR").map_or_else(|| profile_dir().with_file_name("libvirt"), Into::into)
}

/// The directory in `LINUX_GUEST_DIR`, or else `target/linux-guest`.
pub fn linux_guest_dir() -> PathBuf {
    std::env::var_os("LINUX_GUEST_DIR").map_or_else(|| profile_dir().with_file_name("linux-guest"), Into::into)
}
