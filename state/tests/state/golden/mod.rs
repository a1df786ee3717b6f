//! The golden logs and the scenario from which they are recorded, and the recorded random histories.

mod completeness;
mod histories;
mod history_sources;
pub mod recordings;
mod scenario;
