//! `sdm gc`: inspects, restores and deletes garbage.
//!
//! - `status`, `show`: summaries and listings.
//! - `run`, `plan`: deletion of everything that is due, or of a reviewed plan.
//! - `hold`, `trash`: holds, and deleted disks that can be restored.
//! - `audit`: finds orphaned and missing files.

mod audit;
mod hold;
mod plan;
mod run;
mod show;
mod status;
mod trash;

pub use show::garbage_of;

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum GcCommand {
    /// Summarize garbage by kind, state and domain, and show what blocks its deletion
    Status,
    /// List garbage items
    List(show::ListGarbage),
    /// Show a garbage item and why it is garbage
    Show {
        /// Garbage id (see `sdm gc list`)
        id: String,
    },
    /// Create a collection plan that lists what would be deleted, without deleting anything
    Plan(plan::MakePlan),
    /// Show a collection plan with the current state of its items
    ShowPlan {
        /// Plan id
        plan: String,
    },
    /// Delete exactly the items of a plan, or nothing if any of them has changed
    Apply(plan::ApplyPlan),
    /// Delete all garbage that is due, and wait for the deletions
    Run(run::RunCollection),
    /// Scan a domain's storage for orphaned, unknown and missing files
    Audit(audit::AuditDomain),
    /// Put a hold on a garbage item so that it is not deleted
    Hold(hold::HoldGarbage),
    /// Release a hold so that the item can be deleted
    Unhold(hold::UnholdGarbage),
    /// List, restore and purge deleted disks
    #[command(subcommand)]
    Trash(trash::TrashCommand),
}

impl GcCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Status => status::show(context).await,
            Self::List(list) => list.run(context).await,
            Self::Show { id } => show::show(context, &id).await,
            Self::Plan(plan) => plan.run(context).await,
            Self::ShowPlan { plan } => plan::show(context, plan::plan_id(&plan)?).await,
            Self::Apply(apply) => apply.run(context).await,
            Self::Run(run) => run.run(context).await,
            Self::Audit(audit) => audit.run(context).await,
            Self::Hold(hold) => hold.run(context).await,
            Self::Unhold(unhold) => unhold.run(context).await,
            Self::Trash(command) => command.run(context).await,
        }
    }
}
