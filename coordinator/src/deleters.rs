//! Which garbage the workers can delete. The collector and the display of garbage must agree on it.

use sdm_state::State;
use sdm_state::tables::gc::garbage::Garbage;

/// Whether a live worker could delete the garbage.
pub(crate) fn deleter_exists(state: &State, garbage: &Garbage) -> bool {
    let place = &garbage.place;
    state.workers.values().any(|worker| {
        worker.takes_work()
            && if place.whole_domain { worker.owns(&place.location) } else { worker.reaches(place.domain) }
    })
}
