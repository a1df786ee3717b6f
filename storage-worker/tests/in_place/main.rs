//! Tests in-place changes (`merge`, `properties`, `repair`, `resize`) on real files, verified with QEMU's tools. They are a separate
//! binary because of the locks that they take: see [`ALONE`].

#[path = "../worker/fixture/mod.rs"]
mod fixture;
mod merge;
mod properties;
mod repair;
mod resize;

/// Held by each test on real files. Between fork and exec, a tool that another test starts holds every open file, and
/// so keeps the lock on an image that was just closed.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
