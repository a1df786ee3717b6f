//! Reads an OVF package: a descriptor and the files that it names. An OVA is a tar archive of them.
//!
//! - `archive`, `descriptor`, `manifest`: the members of an archive, the references to them, and their sums.
//! - `single_disk`: the only disk of a stream, for `sdm disk import`.
//! - `entry`, `package`: all files of an archive, a directory or a server, for `sdm vm import`.

mod archive;
mod descriptor;
mod entry;
mod manifest;
mod package;
mod single_disk;

pub use archive::Member;
pub use entry::Entry;
pub use package::Package;
pub use package::invalid_package;
pub use single_disk::open_disk;
