//! Reads a storage domain as vdsm would. This reader follows only oVirt's rules and shares no code with the product.
//! Checksums come from `sha1sum`; sizes, formats and backing chains come from `qemu-img`.
//!
//! - `domain`, `image`, `volume`: verify one level of the layout each.
//! - `catalog`: compares an image with the catalog.
//! - `names`: lists and validates entry names.

mod catalog;
mod domain;
mod image;
mod names;
mod volume;

pub use catalog::check_image;
pub use domain::has_no_file_of_sdm;
pub use domain::nothing_is_left_over;
pub use domain::read_detached;
pub use domain::read_domain;
pub use domain::read_images;
pub use domain::sha1;
pub use image::FoundImage;
