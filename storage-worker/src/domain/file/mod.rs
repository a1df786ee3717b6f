//! File domains in oVirt's version 5 file layout, and the placements in them.
//!
//! ```text
//! <path>/<domain>/dom_md/{metadata,ids,leases,xleases,inbox,outbox,.sdm}
//!                /images/.sdm-<token>/                      being built, or being deleted
//!                /images/<placement>/{<volume>,<volume>.meta,<volume>.lease,.sdm,.sdm.switch}
//!                /replicas/<replica>/<disk>/                the stable names of a replica's files
//! ```
//!
//! This module owns the names, the small files, and the call sequences that keep them consistent after a power failure.
//! It derives no names or tokens. A mark that does not match an order is an error.
//!
//! - `open`: finds a domain and verifies its owner.
//! - `disks`: implements the traits through which orders work on disks.
//! - `lifecycle`, `ovirt`: what only file domains do, from their creation to their return to oVirt.
//! - `placement`, `audit`: the directories of placements; listings and checks.
//! - `formats`, `small_files`: names and file formats; atomic writes.

mod audit;
mod disks;
mod formats;
mod lifecycle;
mod open;
mod ovirt;
mod placement;
mod small_files;

pub(super) use audit::catalog_comparison::Catalog;
pub(super) use audit::catalog_comparison::Contents;
pub(super) use audit::catalog_comparison::ListedDisk;
pub use audit::inspect::inspect_domain;
pub use formats::identity::DomainIdentity;
pub use formats::location::Location;
pub use formats::metadata::Checksum;
pub use formats::metadata::DomainMetadata;
pub use formats::metadata::InvalidMetadata;
pub(super) use formats::metadata::edited as edited_metadata;
pub(super) use formats::metadata::value as metadata_value;
pub(super) use formats::metadata::without as metadata_without;
pub use formats::names::InvalidTemporaryName;
pub use formats::names::TemporaryName;
pub(super) use formats::names::is_plain_uuid;
pub(super) use formats::stored_catalog::StoredCatalog;
pub use formats::volume_metadata::InvalidVolumeMetadata;
pub use formats::volume_metadata::Legality;
pub use formats::volume_metadata::VolumeMetadata;
pub use lifecycle::adopt::adopt_domain;
pub use lifecycle::attach::attach_domain;
pub use lifecycle::create::create_domain;
pub use lifecycle::delete::delete_domain;
pub use lifecycle::detach::detach_domain;
pub(super) use lifecycle::detach::hash_of as catalog_hash;
pub use lifecycle::detach::read_catalog_section;
pub use lifecycle::detach::write_catalog_section;
pub use lifecycle::format::format_domain;
pub use lifecycle::probe::probe_storage;
pub use lifecycle::rename::rename_domain;
pub use open::FileDomain;
pub(super) use ovirt::checks::TIMEOUTS_WATCHED_IN_POOL;
pub(super) use ovirt::scan::PAGE_BYTES;
pub use ovirt::scan::adopt_images;
pub(super) use ovirt::scan::cost as image_cost;
pub(super) use ovirt::scan::mark as adopted_mark;
pub use small_files::lease_files::ensure_domain_leases;

/// The default mode of files, as vdsm makes them. The driver applies the domain's own mode instead.
pub const FILE_MODE: u32 = 0o660;
/// The default mode of directories.
pub const DIRECTORY_MODE: u32 = 0o755;
