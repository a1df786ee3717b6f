//! Records the git commit that is being built in `SDM_COMMIT`, or "unknown" without git, and chooses how to link.

use std::path::Path;
use std::process::Command;

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn commit() -> Option<String> {
    // A source archive may have been unpacked inside an unrelated repository.
    rev_parse(&["--show-prefix"]).filter(|prefix| prefix == "sdm/")?;
    for name in ["HEAD", "refs/heads", "packed-refs", "reftable"] {
        // Cargo would rerun this script in every build if it watched a missing path.
        if let Some(path) = rev_parse(&["--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    rev_parse(&["--verify", "HEAD"])
}

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=SDM_COMMIT={}", commit().as_deref().unwrap_or("unknown"));
    // The tests start a debug build thousands of times, and relocating it would take half of each start.
    let has = |variable: &str, value: &str| std::env::var(variable).is_ok_and(|found| found == value);
    if has("PROFILE", "debug") && has("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo:rustc-link-arg-bins=-no-pie");
    }
}
