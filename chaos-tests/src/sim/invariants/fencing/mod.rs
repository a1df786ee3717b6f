//! Checks fencing at the storage. Each change is checked against the order that made it, when it takes effect:
//!
//! - An attempt writes only under its own temporary name, and publishes once, under its own placement id.
//! - It takes files only from the attempt that it resumes.
//! - Only orders meant for it write or unlink anything in a published placement.
//! - A deletion renames its placement before it empties it, unless the storage has no space for that rename.
//! - Only an order that carries a new stamp changes the stamps of that placement, apart from a detach or an attach.
//! - A missing `.lease` may be added to a published placement, but none is changed, replaced or removed there.
//! - Nothing is written through a hard link to another placement.
//! - No attempt writes a volume in place after a later attempt has opened it for that.

mod journal;
mod label;
mod rules;

pub use journal::Journal;
pub use label::OrderLabel;

/// A change to the storage, with full paths.
#[derive(Clone, Debug)]
pub enum Change {
    Create(String),
    Link(String),
    Write(String),
    Rename(String, String),
    Remove(String),
}

/// Splits a path into the directory under `images/` and the rest.
fn place(path: &str) -> Option<(&str, &str)> {
    let (_, beneath) = path.split_once("/images/")?;
    Some(beneath.split_once('/').unwrap_or((beneath, "")))
}
