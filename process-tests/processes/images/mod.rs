//! Disk images for import tests, built with mkfs.ext4 and qemu-img.
//!
//! - `tree`, `forms`: a file system with realistic files, in every supported image format.
//! - `noise`: incompressible files.
//! - `spoilt`: qcow2 files that an import must refuse.

mod forms;
mod noise;
mod spoilt;
mod tree;

pub use forms::Form;
pub use forms::Images;
pub use forms::TOOLS;
pub use forms::check_export;
pub use forms::differing_bytes;
pub use noise::noise;
pub use noise::noise_with_holes;
pub use spoilt::Spoilt;
pub use spoilt::spoilt_images;
