//! Validates, creates and changes qcow2 images.
//!
//! - `header`, `extensions`: the header checks.
//! - `check`: the full check, with `tables`, `refcounts`, `snapshots` and `cluster_usage`.
//! - `used_bytes`: which bytes of a file belong to its image.
//! - `map`, `table_cache`, `decompress`: locate and decode guest data.
//! - `create`, `new_image`, `encode`: write new images.
//! - `in_place`: changes an existing image.
//! - `bitmaps`: checks, chooses and writes dirty bitmaps.
//! - `image`, `be`, `error`: shared helpers.
//!
//! ```text
//!  header gate ─► refcount table, L1, snapshots, bitmaps, L2 tables: claimed as metadata, each cluster once
//!              ─► clusters that L2 entries refer to: inside the file, never metadata, counted
//!              ─► counted references against stored refcounts: too low is refused, too high is a leak
//! ```
//! Images are untrusted input. Every size that an image states is bounded before memory is allocated, every offset is
//! checked before it is read, and no table is walked twice for the same question.

mod backing_name;
mod be;
mod bitmaps;
mod check;
mod cluster_usage;
mod create;
mod decompress;
mod encode;
mod error;
mod extensions;
mod header;
mod image;
mod in_place;
mod map;
mod new_image;
mod refcounts;
mod snapshots;
mod table_cache;
mod tables;
mod used_bytes;

pub use backing_name::read_backing_format;
pub use backing_name::read_foreign_header;
pub use backing_name::rename_backing;
pub use bitmaps::set::BitmapSet;
pub use bitmaps::set::LayerBitmaps;
pub use check::check;
pub use check::check_layer;
pub use check::check_layer_for_reading;
pub use create::create_empty;
pub use decompress::decompress;
pub use encode::BackingFile;
pub use error::Qcow2Error;
pub use error::counted;
pub use extensions::INCREMENT_HEAD_BYTES;
pub use extensions::increment_in;
pub use header::Backing;
pub use header::Compression;
pub use header::HEAD_BYTES;
pub use header::Header;
pub use header::has_snapshots_in;
pub use header::read_virtual_bytes;
pub use header::virtual_bytes_in;
pub use image::FileImage;
pub use image::HeadImage;
pub use image::Image;
pub use in_place::allocate::ClusterAllocator;
pub use in_place::allocate::StoredCluster;
pub use in_place::grow::grow;
pub use in_place::rebase::check_rebase;
pub use in_place::rebase::names_backing;
pub use in_place::rebase::rebase;
pub use in_place::repair::is_dirty;
pub use in_place::repair::rebuild_refcounts;
pub use map::Map;
pub use map::Mapped;
pub use new_image::NewImage;
pub use new_image::NewRefcounts;
pub use refcounts::allocated_end;
pub use used_bytes::leaked_clusters;
pub use used_bytes::used_ranges;
