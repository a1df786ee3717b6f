//! Compares an imported image with the capacity that its VM's descriptor declares.

use crate::human::bytes_text;
use std::cmp::Ordering;

/// The cluster rounds sizes up to this.
const SIZE_UNIT_BYTES: u64 = 4096;

/// Says how the sizes differ, if they do. A smaller image grows.
#[must_use]
pub fn capacity_note(disk: &str, image_bytes: u64, capacity: u64) -> Option<String> {
    let actual = bytes_text(image_bytes);
    let declared = bytes_text(capacity);
    match capacity.div_ceil(SIZE_UNIT_BYTES).cmp(&image_bytes.div_ceil(SIZE_UNIT_BYTES)) {
        Ordering::Equal => None,
        Ordering::Less => Some(format!("{disk} has {actual}, more than its declared capacity of {declared}")),
        Ordering::Greater => Some(format!("{disk} grows from {actual} to its declared capacity of {declared}")),
    }
}
