//! The hands of sdm: supervisor, I/O processes, domain drivers, formats and the copy engine.

mod convert;
pub mod copy;
pub mod data_dir;
pub mod domain;
pub mod driver;
pub mod execute;
pub mod flatten;
mod gateway;
pub mod merge;
pub mod order;
pub mod process;
mod supervisor;
mod transfer;
pub mod volume;

pub use process::io_process_main;
pub use supervisor::WorkerConfig;
pub use supervisor::WorkerError;
pub use supervisor::run;
pub use supervisor::run_in_folder;
