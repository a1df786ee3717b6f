//! Reads, creates and replaces small files, so that no crash leaves one incomplete.

pub(super) mod atomic_replace;
pub(super) mod lease_files;
pub(super) mod new_files;
pub(super) mod whole_file;
