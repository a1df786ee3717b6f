//! Reads an OVA: a tar archive in which the OVF descriptor names the other files.
//!
//! - `archive`, `descriptor`: the members of the archive, and the descriptor's references to them.
//! - `single_disk`: the only disk of a stream, for `sdm disk import`.
//! - `local_file`: all members of a file, for `sdm vm import`.

mod archive;
mod descriptor;
mod local_file;
mod single_disk;

pub use archive::Member;
pub use descriptor::attribute;
pub use descriptor::disk_file;
pub use local_file::Entry;
pub use local_file::OvaFile;
pub use single_disk::open_disk;
