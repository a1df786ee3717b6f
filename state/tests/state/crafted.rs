//! Builds states from snapshot rows, for cases that no log of this build can produce.

use sdm_state::State;
use sdm_state::encoding::envelope::encode_row;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::state_hashes::HashPoint;
use sdm_state::tables::forgotten_domains::Forgotten;
use sdm_state::tables::shared_storage::extents::DomainAllocation;
use serde::Serialize;

/// A row under the name that it has in a snapshot.
#[derive(Serialize)]
pub enum Row {
    Allocation(DomainAllocation),
    Disk(Disk),
    Domain(Domain),
    Placement(Placement),
    Volume(Volume),
    HashPoint(HashPoint),
    Forgotten(Forgotten),
}

/// Returns `state` with `rows` added. A row replaces an existing row with the same key.
pub fn with_rows(state: &State, rows: &[Row]) -> State {
    let crafted = rows.iter().map(|row| encode_row(1, row));
    State::from_rows(state.to_rows().chain(crafted)).expect("rows of this build")
}
