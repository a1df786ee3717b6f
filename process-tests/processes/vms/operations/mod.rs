//! Tests the operations on the disks of a running VM.

mod freezing;
mod growth;
mod merge_properties;
mod merges;
mod moves;
mod snapshots;
