//! Storage domains in oVirt's version 5 file layout, and the placements in them.
//!
//! ```text
//! <path>/<domain>/dom_md/{metadata,ids,leases,xleases,inbox,outbox,.sdm}
//!                /images/.sdm-<token>/                      being built, or being deleted
//!                /images/<placement>/{<volume>,<volume>.meta,<volume>.lease,.sdm,.sdm.switch}
//! ```
//!
//! This module owns the names, the small files, and the call sequences that keep them consistent after a power failure.
//! It derives no names or tokens. A mark that does not match an order is an error.
//!
//! - `create`, `rename`, `attach`, `detach`, `adopt`, `format`, `delete_domain`: a domain's life cycle.
//! - `ovirt_checks`, `ovirt_survey`, `ovirt_image`, `id_replacement`: adopt a domain and the disks that oVirt created.
//! - `attempt`, `write_meta`, `delete`: create, describe and delete a placement.
//! - `lease_files`, `template`, `handback`: sanlock's files; a template's files in its clones; `images/` for oVirt.
//! - `open`, `inspect`, `check`, `ownership_check`, `measure`, `writers`, `catalog_comparison`: read and check a domain.
//! - `switch_mark`: records whether a running guest has switched to a placement.
//! - `probe`: tests the features of its storage.
//! - `metadata`, `location`, `volume_metadata`, `identity`, `placement_mark`, `stored_catalog`, `names`: file formats.
//! - `small_file`, `atomic_replace`, `new_files`, `error`: shared helpers.

mod adopt;
mod atomic_replace;
mod attach;
mod attempt;
mod catalog_comparison;
mod check;
mod create;
mod delete;
mod delete_domain;
mod detach;
mod error;
mod format;
mod handback;
mod id_replacement;
mod identity;
mod inspect;
mod lease_files;
mod location;
mod measure;
mod metadata;
mod names;
mod new_files;
mod open;
mod ovirt_checks;
mod ovirt_image;
mod ovirt_survey;
mod ownership_check;
mod placement_mark;
mod probe;
mod rename;
mod small_file;
mod stored_catalog;
mod switch_mark;
mod template;
mod volume_metadata;
mod write_meta;
mod writers;

pub use adopt::adopt_domain;
pub use attach::attach_domain;
pub use attempt::Attempt;
pub use check::check_placements;
pub use create::create_domain;
pub use delete::delete_placement;
pub use delete_domain::delete_domain;
pub use detach::detach_domain;
pub use detach::read_catalog_piece;
pub use detach::write_catalog_piece;
pub use error::DomainError;
pub use format::format_domain;
pub use identity::DomainIdentity;
pub use inspect::inspect_domain;
pub use lease_files::ensure_domain_leases;
pub use lease_files::ensure_volume_lease;
pub use location::Location;
pub use measure::measure_leaves;
pub use metadata::Checksum;
pub use metadata::DomainMetadata;
pub use metadata::InvalidMetadata;
pub use names::DotName;
pub use names::InvalidDotName;
pub use open::Domain;
pub use ovirt_survey::adopt_images;
pub use placement_mark::PlacementMark;
pub use probe::probe_storage;
pub use rename::rename_domain;
pub use switch_mark::SwitchMark;
pub use switch_mark::Winner;
pub use volume_metadata::InvalidVolumeMetadata;
pub use volume_metadata::Legality;
pub use volume_metadata::VolumeMetadata;
pub use write_meta::MetaTarget;
pub use write_meta::project_placement;
pub use writers::require_no_writer;

/// The default mode of files, as vdsm makes them. The driver applies the domain's own mode instead.
pub const FILE_MODE: u32 = 0o660;
/// The default mode of directories.
pub const DIRECTORY_MODE: u32 = 0o755;
