//! What the process tests, the benchmarks and the fault tests need of the local host.
//!
//! - `target`: the directories of the build.
//! - `wait`: polling for a condition.
//! - `tools`, `needs`: external tools, and the prerequisites of a test.
//! - `network`: a loopback subnet for each cluster.
//! - `process`, `qemu`, `sanlock`: child processes.
//! - `scratch`, `mount`: temporary directories, their janitor, and mounts.
//! - `slow_store`: a directory with the latency of network storage.
//! - `loop_mapper`, `slow_device`: loop devices in place of the mapper's devices; a loop device with slow reads.

#![deny(unused_must_use)]

mod loop_mapper;
mod mount;
mod needs;
mod network;
mod process;
mod qemu;
mod sanlock;
mod scratch;
mod slow_device;
mod slow_store;
mod target;
mod tools;
mod wait;

pub use loop_mapper::LoopDevice;
pub use loop_mapper::LoopMapper;
pub use mount::Mount;
pub use mount::format_image;
pub use mount::mount_image;
pub use mount::unmount;
pub use needs::Need;
pub use needs::ready;
pub use network::PORT;
pub use network::free_network;
pub use process::Stopped;
pub use process::children_of;
pub use process::listening_addresses;
pub use process::send;
pub use process::spawn;
pub use process::start_process;
pub use qemu::open_in_qemu;
pub use qemu::qemu_name;
pub use sanlock::NEEDS_SANLOCK;
pub use sanlock::Sanlock;
pub use scratch::Scratch;
pub use slow_device::slow_device;
pub use slow_store::ClosedGate;
pub use slow_store::HeldCalls;
pub use slow_store::SlowStore;
pub use slow_store::StoreCounts;
pub use target::built_program;
pub use target::libvirt_dir;
pub use target::linux_guest_dir;
pub use tools::find_tool;
pub use tools::python;
pub use tools::run;
pub use tools::run_tool;
pub use tools::text;
pub use tools::try_run;
pub use wait::poll;
pub use wait::until;
pub use wait::within;
