//! The golden logs, and the scenario from which they are recorded.

mod completeness;
pub mod recordings;
mod scenario;
