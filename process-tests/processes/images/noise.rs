//! Generates incompressible files quickly.

use sdm_test_processes::text;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;

const MIB: u64 = 1 << 20;

/// Creates a file of `mib` MiB whose contents depend on its name.
pub fn noise(dir: &Path, name: &str, mib: u64) -> PathBuf {
    write(dir, name, mib, 1)
}

/// Like `noise`, but every other MiB is a hole, so that a copy allocates space incrementally.
pub fn noise_with_holes(dir: &Path, name: &str, mib: u64) -> PathBuf {
    write(dir, name, mib, 2)
}

fn write(dir: &Path, name: &str, mib: u64, step: usize) -> PathBuf {
    let path = dir.join(name);
    let file = File::create_new(&path).unwrap_or_else(|error| panic!("{}: {error}", text(&path)));
    file.set_len(mib * MIB).expect("it gets its size");
    let mut noise = blake3::Hasher::new().update(name.as_bytes()).finalize_xof();
    let mut chunk = vec![0; 1 << 20];
    for number in (0..mib).step_by(step) {
        noise.fill(&mut chunk);
        file.write_all_at(&chunk, number * MIB).expect("it is written");
    }
    path
}
