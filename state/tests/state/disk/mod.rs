//! Tests of disks and their chains.

pub mod attachments;
pub mod chains;
pub mod commits;
pub mod damage;
pub mod exports;
pub mod golden_images;
pub mod guest_data;
pub mod guest_sizes;
pub mod labels;
pub mod measuring;
pub mod merging;
pub mod sharing;
