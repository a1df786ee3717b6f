//! Plain files as the LUNs of block domains. A new LUN is full of a marker byte, which no volume may ever show.
//!
//! - `format`: reads a domain from its LUNs. It shares no code with the product.
//! - `catalog`: compares that with the catalog.

mod catalog;
mod format;

pub use catalog::check_domain;
pub use catalog::collect_and_check;
pub use catalog::count_users;
pub use catalog::extract_disk;
pub use format::Extent;
pub use format::FoundDomain;

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_processes::text;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;

pub const MARKER: u8 = 0xa5;

/// The name of the LUN that `Kind::make_domain` creates.
pub const FILE_NAME: &str = "lun";

pub const MIB: u64 = 1 << 20;

/// The options of a small domain, whose extents have 1 MiB.
pub const SMALL: [&str; 4] = ["--extent-size", "1MiB", "--volumes", "16"];

/// The MiB of a small domain's first LUN that are not extents for volumes.
const OVERHEAD_MIB: u64 = 124;

/// The part of a first LUN that lies between the domain's lease and those of the volumes. It stays a hole to save time.
const UNUSED_MIB: std::ops::Range<u64> = 8..104;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    File,
    Block,
}

impl Kind {
    /// Creates a domain with room for `mib` MiB, in the cluster's directory of this name. Returns the domain's directory
    /// or its LUN.
    #[track_caller]
    pub fn make_domain(self, cluster: &Cluster, name: &str, mib: u64) -> PathBuf {
        if self == Self::File {
            return cluster.make_domain(name);
        }
        let lun = cluster.scratch().dir(name).join(FILE_NAME);
        make_first_lun(&lun, mib);
        create_domain(&cluster.sdm(), name, &lun, &[]);
        lun
    }
}

#[track_caller]
pub fn create_domain(sdm: &Sdm, name: &str, lun: &Path, options: &[&str]) {
    sdm.done(&[&["domain", "create", name, "--device", text(lun)], &SMALL[..], options].concat());
}

/// Creates the first LUN of a small domain that has this many extents.
pub fn make_first_lun(path: &Path, extents: u64) {
    append(path, UNUSED_MIB.start);
    File::options().write(true).open(path).and_then(|file| file.set_len(UNUSED_MIB.end * MIB)).expect("it grows");
    append(path, OVERHEAD_MIB + extents - UNUSED_MIB.end);
}

/// Creates or enlarges a LUN.
pub fn append(path: &Path, mib: u64) {
    let file = File::options().create(true).truncate(false).write(true).open(path).expect("the LUN is writable");
    let (end, markers) = (file.metadata().expect("it has a size").len(), vec![MARKER; 1 << 20]);
    for number in 0..mib {
        file.write_all_at(&markers, end + number * MIB).expect("it is written");
    }
}
