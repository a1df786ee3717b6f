//! Merges a layer into its child in place, so that the layer can be dropped from the chain. It needs space only for the
//! clusters that the child lacks.
//!
//! ```text
//!  parent ◄── gone ◄── child        each cluster that `gone` holds and `child` does not ──► into `child`
//!  parent ◄─────────── child        the header of `child` names `parent` (another order: volume/qcow2/in_place/rebase.rs)
//! ```
//! The first step (`pull`) never changes the guest data, however often it is interrupted and restarted. When it is
//! complete, `child` reads the same over `parent` as over `gone`.
//!
//! `commit` copies in the other direction, from a layer into its parent. Both directions read through `run_reader`, and
//! write through `cluster_writer`.

mod cluster_writer;
mod commit;
mod pull;
mod run_reader;

pub(crate) use commit::Commit;
pub use pull::MergeContext;
pub use pull::check_pull;
pub use pull::pull;
pub use pull::pull_and_free;
