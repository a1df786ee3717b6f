//! Tests in-place changes (`merge`, `repair`, `resize`) on real files, verified with QEMU's tools. They are a separate
//! binary because of the locks that they take: see [`ALONE`].

#[path = "../worker/fixture/mod.rs"]
mod fixture;
mod merge;
mod repair;
mod resize;

/// Held by each test on real files: a tool that another one starts has, from its fork to its exec, every file that is
/// open here, and with it the lock on an image that was just closed.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
