//! The programs of the host that an I/O process or the mapper runs.
//!
//! - `program`: finds one, and prepares its command.
//! - `lvm`: writes a volume group.

mod lvm;
pub(crate) mod program;

pub use lvm::LvmAction;
pub use lvm::LvmCall;
pub use lvm::LvmCaller;
pub use lvm::LvmError;
pub use program::kill_with_thread;
