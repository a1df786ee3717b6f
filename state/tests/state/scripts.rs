//! Runs the golden scripts in `scripts/`. Each covers a family of operations and their refusals. `SDM_BLESS=1` rewrites
//! them; review the diff afterwards.

use crate::script;
use script::Script;
use std::path::PathBuf;

fn check(family: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("scripts").join(format!("{family}.script"));
    let text = std::fs::read_to_string(&path).expect("a script");
    let now = Script::run(&text);
    if std::env::var_os("SDM_BLESS").is_some() {
        std::fs::write(&path, now).expect("a writable script");
        return;
    }
    for (at, (was, is)) in text.lines().zip(now.lines()).enumerate() {
        assert_eq!(was, is, "{family}.script, line {}", at + 1);
    }
    assert_eq!(text.lines().count(), now.lines().count(), "{family}.script");
}

#[test]
fn disks_script() {
    check("disks");
}

#[test]
fn snapshots_script() {
    check("snapshots");
}

#[test]
fn certificate_issuers_script() {
    check("certificate_issuers");
}

#[test]
fn certificates_script() {
    check("certificates");
}

#[test]
fn sanlock_script() {
    check("sanlock");
}

#[test]
fn block_domains_script() {
    check("block_domains");
}

#[test]
fn clones_script() {
    check("clones");
}

#[test]
fn golden_images_script() {
    check("golden_images");
}

#[test]
fn flatten_script() {
    check("flatten");
}

#[test]
fn sizes_and_formats_script() {
    check("sizes_and_formats");
}

#[test]
fn volumes_script() {
    check("volumes");
}

#[test]
fn aborts_script() {
    check("aborts");
}

#[test]
fn audits_script() {
    check("audits");
}

#[test]
fn attachments_script() {
    check("attachments");
}

#[test]
fn workers_script() {
    check("workers");
}

#[test]
fn domains_script() {
    check("domains");
}

#[test]
fn collections_script() {
    check("collections");
}

#[test]
fn locks_script() {
    check("locks");
}

#[test]
fn holders_script() {
    check("holders");
}

#[test]
fn reports_script() {
    check("reports");
}

#[test]
fn requests_script() {
    check("requests");
}

#[test]
fn limits_script() {
    check("limits");
}

#[test]
fn jobs_script() {
    check("jobs");
}
