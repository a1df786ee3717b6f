//! Orders and reports as the protobuf messages that workers and members of releases 0.1 and 0.2 read and write. It is
//! frozen: a new order or report gets no form here, and an old peer must receive exactly what it always did.
//!
//! Delete this directory, its callers and the messages that only it uses when a cluster can no longer be upgraded
//! from 0.2. A hello or welcome without `encoded_orders` must then be refused.
//!
//! - `write_order`: a member's assignment for an old worker.
//! - `read_order`: an old member's assignment for a worker.
//! - `report`: reports, in both directions.

mod read_order;
mod report;
#[cfg(test)]
mod tests;
mod write_order;

pub use read_order::read_assignment;
pub use report::read_report;
pub use report::report;
pub use write_order::assignment;
