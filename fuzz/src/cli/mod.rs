//! The fuzz targets for the commands' parsers. The test program `parsers` includes them, so CI compiles and lints them.

mod nbd;
mod ovf;
mod replica_manifest;

use sdm_test_support::fuzz::Target;

pub const TARGETS: &[Target] = &[
    Target { name: "nbd", seeds: nbd::seeds, run: nbd::run },
    Target { name: "ovf", seeds: ovf::seeds, run: ovf::run },
    Target { name: "replica_manifest", seeds: replica_manifest::seeds, run: replica_manifest::run },
];

#[test]
fn every_seed_is_accepted() {
    for target in TARGETS {
        Target::assert_seeds_accepted(target);
    }
}
