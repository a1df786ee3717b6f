//! Probes for root, loop devices and mkfs tools by using them. If one is missing, the scenario is skipped with a
//! notice, or fails with `CHAOS_REQUIRE=1`.

use crate::harness::loop_fs::FsKind;
use crate::harness::loop_fs::LoopFs;
use sdm_test_processes::Scratch;
use std::process::ExitCode;

const REQUIRE: &str = "CHAOS_REQUIRE";

/// The smallest size that mkfs.ext4 accepts.
const PROBE_BYTES: u64 = 16 << 20;

/// Why this host cannot test these file systems, or `None` if it can.
pub fn missing(run: &Scratch, kinds: &[FsKind]) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("mounting file systems requires root".to_owned());
    }
    for kind in kinds {
        let probe = || -> anyhow::Result<()> {
            let fs = LoopFs::make(run.path(), &format!("probe-{kind}"), *kind, PROBE_BYTES)?;
            fs.switch()?.cut()?;
            let image = fs.image().to_owned();
            drop(fs);
            Ok(std::fs::remove_file(image)?)
        };
        if let Err(error) = probe() {
            return Some(format!("cannot create and shut down {kind} on a loop device: {error:#}"));
        }
    }
    None
}

/// Reports a skipped scenario, and returns the exit code for it.
pub fn skipped(scenario: &str, why: &str) -> ExitCode {
    let required = std::env::var_os(REQUIRE).is_some_and(|value| value == "1");
    if required {
        eprintln!("\nchaos-tests {scenario}: FAILED: {why} ({REQUIRE}=1 is set)");
        return ExitCode::FAILURE;
    }
    eprintln!("\nSKIPPED: chaos-tests {scenario}: {why}");
    println!("{scenario}: SKIPPED ({why})");
    ExitCode::SUCCESS
}
