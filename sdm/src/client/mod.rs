//! The command's side of a conversation with the cluster: any member will do, dead ones are passed
//! over, a repetition changes nothing twice, and what waits goes on at another member. What is said
//! to the user is the output's affair.

mod abort;
mod cluster;
mod events;
mod lock_session;
mod lock_stream;
mod mutation_response;
mod pages;
pub(crate) mod retry_policy;
pub(crate) mod watch;

pub use abort::abort;
pub use abort::abort_own;
pub use cluster::Cluster;
pub use cluster::Link;
pub use events::EventWatch;
pub use lock_session::LockSession;
pub use mutation_response::ChangeAnswer;
pub use pages::all_pages;
pub use retry_policy::cause_of;
pub use watch::Told;
pub use watch::TransactionWatch;
pub use watch::outcome_of;

#[cfg(test)]
mod tests;
