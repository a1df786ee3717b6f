//! `sdm gc plan`, `show-plan` and `apply`: record what would be deleted, then delete exactly that.

use super::hold::print_done;
use super::show::blocked_text;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::submit;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::clock_text;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_reference;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::gc_service_client::GcServiceClient;

#[derive(Args, Debug)]
pub struct MakePlan {
    /// Filter by domain name or id
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// Filter by kind: closed-attempt, superseded, deleted, orphan
    #[arg(long, value_name = "KIND")]
    kind: Option<String>,
    /// Include trash whose retention period has not ended
    #[arg(long)]
    trash: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct ApplyPlan {
    /// Plan id (see `sdm gc plan`)
    plan: String,
    /// Skip items that have changed since the plan was created, and delete the rest
    #[arg(long)]
    skip_changed: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

impl Report for v1::CollectionPlan {
    fn text(&self) -> String {
        let mut table = Table::new(&["GARBAGE", "KIND", "DOMAIN", ">BYTES", "!NAMES", "!EVIDENCE", "CHANGED"]);
        for item in &self.items {
            let row = item.garbage.clone().unwrap_or_default();
            let changed = if item.gone { "no longer exists" } else { &item.changed };
            table.row([
                row.id,
                row.kind,
                row.domain,
                bytes_text(row.bytes),
                row.names.join(" "),
                row.evidence,
                one_line(changed),
            ]);
        }
        let mut text = table.render() + &blocked_text(self.items.iter().flat_map(|item| &item.garbage));
        let count = plural(self.items.len() as u64, "item");
        text.push_str(&format!("plan {}: {count}, {}", self.id, bytes_text(self.bytes)));
        if self.left_out > 0 {
            let least = if self.cut { "at least " } else { "" };
            text.push_str(&format!("; {least}{} more left for another plan", self.left_out));
        } else if self.cut {
            text.push_str(
                "; the scan was incomplete: apply this plan or narrow it (--domain, --kind), then plan again",
            );
        }
        match self.applied_by.as_str() {
            "" if self.items.is_empty() => text.push_str("; there is nothing to delete\n"),
            "" => text.push_str(&format!(
                "; NOTHING WAS DELETED\nthe plan expires {}; to apply it, run: sdm gc apply {}\n",
                clock_text(self.expires_ms, self.clock_ms),
                self.id
            )),
            txn => text.push_str(&format!("; applied in transaction {txn}\n")),
        }
        text
    }
}

impl MakePlan {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = self.domain.as_deref().map(|domain| parse_reference("--domain", domain)).transpose()?;
        let request = v1::PlanCollectionRequest {
            header: Some(header.clone()),
            domain: domain.unwrap_or_default(),
            kind: self.kind.clone().unwrap_or_default(),
            trash: self.trash,
        };
        let ask = async |link| services::garbage(link).plan_collection(request.clone()).await;

        let begun = crate::context::Begun::Transaction(header.request_id.clone());
        let Some(txn) = submit::begin(context, &header, begun, context.cluster.call(ask)).await? else {
            return Ok(ExitCode::Done);
        };
        let made = plan_of_transaction(context, &txn).await?;
        context.printer.print(&made)
    }
}

/// Parses a plan id.
pub(super) fn plan_id(text: &str) -> Result<u64, Refusal> {
    text.parse().map_err(|_| {
        let message = format!("{text:?} is not a plan id: plan ids are numbers");
        Refusal::new(Class::Invalid, Reason::BadPlan, message).hint("to create a plan and get its id, run: sdm gc plan")
    })
}

/// Gets the plan that a transaction created.
async fn plan_of_transaction(context: &Context, txn: &v1::Transaction) -> Result<v1::CollectionPlan, Failure> {
    collection(context, v1::GetCollectionPlanRequest { id: 0, transaction_id: txn.id.clone() }).await
}

async fn collection(context: &Context, request: v1::GetCollectionPlanRequest) -> Result<v1::CollectionPlan, Failure> {
    let ask = async |link| services::garbage(link).get_collection_plan(request.clone()).await;
    let missing = || Failure::new(Class::NotFound, Reason::PlanNotFound, "the plan does not exist");
    context.cluster.call(ask).await?.collection.ok_or_else(missing)
}

pub(super) async fn show(context: &Context, id: u64) -> Result<ExitCode, Failure> {
    let made = collection(context, v1::GetCollectionPlanRequest { id, ..Default::default() }).await?;
    context.printer.print(&made)
}

impl ApplyPlan {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let id = plan_id(&self.plan)?;
        let skip_changed = self.skip_changed;
        if self.confirmed.prompts() && !header.dry_run {
            let plan = collection(context, v1::GetCollectionPlanRequest { id, ..Default::default() }).await?;
            let disks = plan.items.iter().flat_map(|item| &item.garbage).filter(|item| item.restorable).count();
            if disks > 0 && plan.applied_by.is_empty() {
                let action = format!("permanently delete {} from the trash", plural(disks as u64, "disk"));
                self.confirmed.ask(&action, &[format!("to list the items, run: sdm gc show-plan {id}")]).await?;
            }
        }
        let request = v1::ApplyCollectionPlanRequest { header: Some(header.clone()), id, skip_changed };
        let ask = async |link| GcServiceClient::new(link).apply_collection_plan(request.clone()).await;
        let label = format!("apply plan {id}");
        let Some(txn) = self.change.submit(context, &header, &label, ask).await? else { return Ok(ExitCode::Done) };
        let bytes = txn.outcome.as_ref().map_or(0, |outcome| outcome.bytes);
        let done = format!("applied plan {id}: deleting {} (for progress: sdm gc show-plan {id})", bytes_text(bytes));
        print_done(context, txn, done)
    }
}
