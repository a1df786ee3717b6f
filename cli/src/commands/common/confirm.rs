//! Confirmation of destructive commands.
//!
//! A command that removes a domain or a worker always needs its typed name or `--yes`. A command that deletes data
//! permanently asks only at a terminal, so scripts need no flag.

use super::submit::plan_of;
use crate::commands::disk::disk_of;
use crate::commands::domain::domain_of;
use crate::context::Context;
use crate::output::Failure;
use crate::output::humanize_sizes;
use crate::output::one_line;
use sdm_client::MutationResponse;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1::MutationHeader;
use std::io::IsTerminal;
use std::io::Write;
use std::path::Path;

#[derive(clap::Args, Debug, Clone, Default)]
pub struct Confirmation {
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

#[derive(PartialEq)]
pub struct Question {
    pub action: String,
    pub details: Vec<String>,
}

impl Question {
    /// The plan of a repeated request has no log entries, because the request changes nothing.
    pub fn unless_repeated(log_entries: u32, action: String, details: Vec<String>) -> Option<Self> {
        (log_entries > 0).then_some(Self { action, details })
    }
}

impl Confirmation {
    /// Asks the user to type `name`, unless `--yes` was given. `action` is a verb phrase such as "remove worker h1".
    pub async fn require(&self, action: &str, name: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Refusal::new(
                Class::Invalid,
                Reason::ConfirmationNeeded,
                format!("refusing to {action} without confirmation: stdin is not a terminal"),
            )
            .hint("pass --yes to confirm")
            .into());
        }
        if answer_to(&format!("This will {}. Type its name to confirm: ", one_line(action))).await == name {
            return Ok(());
        }
        let message = format!("refusing to {action}: the name did not match; nothing was changed");
        Err(Failure::new(Class::Invalid, Reason::NotConfirmed, message))
    }

    /// Whether to prompt. The user must be able to see the question and to answer it.
    pub fn prompts(&self) -> bool {
        !self.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
    }

    /// At a terminal, asks whether to carry out `action`, and lists `details` below it.
    pub async fn ask(&self, action: &str, details: &[String]) -> Result<(), Failure> {
        if !self.prompts() {
            return Ok(());
        }
        let details: String = details.iter().map(|line| format!("  - {}\n", one_line(line))).collect();
        let question = format!("This will {}.\n{details}This cannot be undone. Continue? [y/N] ", one_line(action));
        if matches!(answer_to(&humanize_sizes(&question)).await.to_lowercase().as_str(), "y" | "yes") {
            return Ok(());
        }
        let message = format!("refusing to {action}: it was not confirmed; nothing was changed");
        Err(Refusal::new(Class::Invalid, Reason::NotConfirmed, message).hint("answer y, or pass --yes").into())
    }

    /// At a terminal, makes a dry run with `send` and asks about its plan. The question therefore names the objects as
    /// the cluster resolved them, and a request that would be refused fails without a question.
    pub async fn review<A: MutationResponse>(
        &self,
        header: &MutationHeader,
        send: impl AsyncFn(MutationHeader) -> Result<A, sdm_client::Error>,
    ) -> Result<(), Failure> {
        let question = async |dry_run| {
            let plan = plan_of(send(dry_run).await?)?;
            Ok(Question::unless_repeated(plan.log_entries, plan.summary, plan.warnings))
        };
        self.review_with(header, question).await
    }

    /// Like `review`, with a question that `question` derives from dry runs with the given header.
    pub async fn review_with(
        &self,
        header: &MutationHeader,
        question: impl AsyncFn(MutationHeader) -> Result<Option<Question>, Failure>,
    ) -> Result<(), Failure> {
        if !self.prompts() || header.dry_run {
            return Ok(());
        }
        // More can be at stake by the time that the user answers, such as another disk in the trash, so plan again.
        let mut confirmed = None;
        while let Some(current) = question(MutationHeader { dry_run: true, ..header.clone() }).await? {
            if confirmed.as_ref() == Some(&current) {
                break;
            }
            if confirmed.is_some() {
                _ = writeln!(std::io::stderr(), "The effect of the command changed while you were asked.");
            }
            self.ask(&current.action, &current.details).await?;
            confirmed = Some(current);
        }
        Ok(())
    }

    /// Like `review`, for the deletion of a disk. It does not ask if the disk goes to the trash.
    pub async fn review_deletion<A: MutationResponse>(
        &self,
        context: &Context,
        disk: &str,
        header: &MutationHeader,
        send: impl AsyncFn(MutationHeader) -> Result<A, sdm_client::Error>,
    ) -> Result<(), Failure> {
        if !self.prompts() {
            return Ok(());
        }
        // If a lookup fails, the dry run reports the cause.
        let Ok(asked) = disk_of(context, disk).await else { return self.review(header, send).await };
        if domain_of(context, &asked.domain_id).await.is_ok_and(|domain| domain.retention_ms > 0) {
            return Ok(());
        }
        self.review(header, send).await?;
        // The plan has only the name.
        if disk_of(context, disk).await?.id != asked.id {
            let message = format!("another disk was named {} while you were asked; nothing was changed", asked.name);
            return Err(Refusal::new(Class::Invalid, Reason::NotConfirmed, message).hint("sdm disk list").into());
        }
        Ok(())
    }

    /// At a terminal, shows why a text was refused, and asks whether to edit it again.
    pub async fn offer_edit(&self, refusal: &Refusal) -> bool {
        let question = format!("error: {}\nEdit it again? [y/N] ", one_line(refusal.message.as_str()));
        self.prompts() && matches!(answer_to(&question).await.to_lowercase().as_str(), "y" | "yes")
    }

    /// At a terminal, asks before an existing file or device is overwritten.
    pub async fn ask_to_overwrite(&self, path: &Path) -> Result<(), Failure> {
        if self.prompts() && path.exists() {
            self.ask(&format!("overwrite {}", path.display()), &[]).await?;
        }
        Ok(())
    }
}

/// Reads on another thread, so that Ctrl-C ends the command. The answer is empty if the terminal is gone.
async fn answer_to(question: &str) -> String {
    _ = std::io::stderr().write_all(question.as_bytes());
    let line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    line.ok().flatten().and_then(Result::ok).unwrap_or_default().trim().to_owned()
}
