//! `sdm explain`: shows an object's state, its holders, its blockers and the next commands to run.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::views::ExplanationView;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1::ExplainRequest;
use sdm_proto::wire::v1::ExplainResponse;

#[derive(Args, Debug)]
pub struct ExplainCommand {
    /// Name or id of a member, worker, domain, disk (including trash), volume, snapshot, placement (including garbage),
    /// transaction, job, lock, session, garbage item, collection plan, attachment, VM, replica, token or event. If the name is
    /// ambiguous, add its type: disk/web-01, lock/812, gc-plan/812, event/812, user/backup
    object: String,
}

impl ExplainCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        explain(context, &self.object).await
    }
}

/// Prints the explanation of an object. An ambiguous name is refused with the candidates.
pub async fn explain(context: &Context, object: &str) -> Result<ExitCode, Failure> {
    let request = ExplainRequest { object: object.to_owned() };
    let answer: ExplainResponse =
        context.cluster.call(async |link| services::explain(link).explain(request.clone()).await).await?;
    let clock_ms = answer.clock_ms;
    if let Some(explanation) = answer.explanation {
        return context.printer.print(&ExplanationView { explanation, clock_ms });
    }
    let names: Vec<&str> = answer.candidates.iter().map(|link| link.name.as_str()).collect();
    let message = format!("{object} is ambiguous; it matches {}", names.join(", "));
    let first = names.first().copied().unwrap_or_default();
    let mut refusal = Refusal::new(Class::Conflict, Reason::Ambiguous, message)
        .hint(format!("add the object's type, for example: sdm explain {first}"));
    for link in &answer.candidates {
        refusal = refusal.blocker(&link.kind, link.name.clone(), link.text.clone());
    }
    Err(refusal.into())
}
