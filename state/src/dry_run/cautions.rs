//! The warnings that a real request gets, and not only its dry run.

use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::state::State;
use crate::tables::txn::Spec;

#[must_use]
pub fn cautions(state: &State, spec: &Spec, intent: Intent) -> Vec<String> {
    conditions::warnings(state, spec, intent)
}
