//! The columns of the table: the conditions that a disk can be in.

use super::by_disk;
use super::by_domain;
use super::by_user;
use super::cell::Cell;
use super::usage::Use;
use strum::VariantArray;

/// If several refuse, the first one gives the reason code, so their order is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Condition {
    OvfStore,
    DamagedReplica,
    Replica,
    Template,
    Migrating,
    Paused,
    Running,
    Written,
    Read,
    Illegal,
    Defined,
    Saved,
    LongChain,
    FullChain,
    Damaged,
    Shared,
    BesideBackup,
    Maintenance,
    Draining,
    Unconfirmed,
    RestoredLuns,
    MissingLun,
}

impl Condition {
    #[must_use]
    pub fn cell(self, kind: Use) -> Cell {
        match self {
            Self::OvfStore => by_disk::ovf_store(kind),
            Self::DamagedReplica => by_disk::damaged_replica(kind),
            Self::Replica => by_disk::replica(kind),
            Self::Template => by_disk::template(kind),
            Self::Migrating => by_user::migrating(kind),
            Self::Paused => by_user::paused(kind),
            Self::Running => by_user::running(kind),
            Self::Written => by_user::written(kind),
            Self::Read => by_user::read(kind),
            Self::Illegal => by_disk::illegal(kind),
            Self::Defined => by_user::defined(kind),
            Self::Saved => by_user::saved(kind),
            Self::LongChain => by_user::long_chain(kind),
            Self::FullChain => by_user::full_chain(kind),
            Self::Damaged => by_disk::damaged(kind),
            Self::Shared => by_disk::shared(kind),
            Self::BesideBackup => by_domain::beside_backup(kind),
            Self::Maintenance => by_domain::maintenance(kind),
            Self::Draining => by_domain::draining(kind),
            Self::Unconfirmed => by_domain::unconfirmed(kind),
            Self::RestoredLuns => by_domain::restored_luns(kind),
            Self::MissingLun => by_domain::missing_lun(kind),
        }
    }
}
