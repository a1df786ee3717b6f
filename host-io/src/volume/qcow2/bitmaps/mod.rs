//! Persistent dirty bitmaps.
//!
//! - `directory`: parses and checks those of an image.
//! - `set`, `writer`: choose and write those of a new, merged or grown layer.

pub(super) mod directory;
pub(super) mod set;
pub(super) mod writer;
