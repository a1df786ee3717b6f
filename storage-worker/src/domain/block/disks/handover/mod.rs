//! Turns an ordinary volume group with oVirt's tags into a domain, and back. No data moves.
//!
//! ```text
//! attach:  LVM checks ──▶ keep the text ──▶ records, marks, header ──▶ commit the group ──▶ owner ──▶ pages of disks and maps
//! detach:  .meta, oVirt's volumes, catalog ──▶ LVM checks ──▶ owner: released ──▶ commit the group ──▶ remove the labels
//! ```
//!
//! Until the commit, an attach writes only where oVirt stores nothing. Every later step derives from the kept text, so it can
//! be repeated, and an abort restores that text.
//!
//! - `store`: the catalog and the kept text.
//! - `adopted_layout`: the layout of a volume group.
//! - `inventory`, `entry_writer`: read the disks of a volume group; write their records.
//! - `attach`, `detach`, `ovirt_volumes`: the orders; the logical volumes that only oVirt uses.

mod adopted_layout;
mod attach;
mod detach;
mod entry_writer;
mod inventory;
mod ovirt_volumes;
mod store;

pub use store::former_group;
pub use store::keep_group;
