//! Changes of images in place, on real files and judged by QEMU's own tools. A program beside the other tests of a
//! worker, because of the locks that such a change takes: see [`ALONE`].

#[path = "../worker/fixture/mod.rs"]
mod fixture;
mod merge;
mod repair;
mod resize;

/// Held by each test on real files: a tool that another one starts has, from its fork to its exec, every file that is
/// open here, and with it the lock on an image that was just closed.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
