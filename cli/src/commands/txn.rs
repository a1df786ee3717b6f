//! `sdm txn`: lists, shows, watches, retries and aborts transactions.

use crate::commands::common::wait_for_outcome;
use crate::commands::txn_list::TxnFilter;
use crate::commands::txn_list::list;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::values::parse_request_id;
use crate::views::TransactionDetail;
use clap::Subcommand;
use sdm_client::abort_transaction;
use sdm_client::initiator;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id::id_prefix;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::AbortTransactionRequest;
use sdm_proto::wire::v1::GetTransactionRequest;
use sdm_proto::wire::v1::GetTransactionResponse;
use sdm_proto::wire::v1::RetryTransactionRequest;
use serde::Serialize;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum TxnCommand {
    /// List transactions, newest last
    ///
    /// The list includes the history archive, which keeps a year by default. A warning names each period that no member
    /// has. A time without an offset is local time.
    List {
        /// Show only unfinished transactions
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        filter: TxnFilter,
    },
    /// Print the audit log: transactions with their history, oldest first
    ///
    /// With -o jsonl, each transaction is one line of JSON. The history archive keeps a year by default.
    Log {
        #[command(flatten)]
        filter: TxnFilter,
    },
    /// Follow a transaction's progress and exit with its result
    Watch {
        /// Transaction id (the id of its request), or its first 8 or more characters
        id: String,
    },
    /// Retry a transaction now, skipping the backoff
    ///
    /// Workers that failed earlier become eligible again. The attempt limit is unchanged. If the transaction is waiting
    /// for something other than a retry, the command is refused and says what it is waiting for.
    Retry {
        /// Transaction id (the id of its request), or its first 8 or more characters
        id: String,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Show a transaction's details and history
    Show {
        /// Transaction id (the id of its request), or its first 8 or more characters
        id: String,
    },
    /// Abort an unfinished transaction, releasing its locks and marking its files as garbage
    ///
    /// If the transaction changes a disk or domain in place, the abort is only recorded (ABORT_RECORDED, exit code 5).
    /// It takes effect when the worker's attempt fails or the worker is fenced, and has no effect if the change
    /// completes first.
    ///
    /// Aborting an aborted or refused transaction succeeds and changes nothing. Aborting a committed transaction is
    /// refused (TXN_COMMITTED).
    Abort {
        /// Transaction id (the id of its request), or its first 8 or more characters
        id: String,
        /// Reason for the abort, recorded in the transaction's history
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// The result of `--dry-run`.
#[derive(Serialize)]
struct DryRunResult {
    dry_run: bool,
    would: Vec<String>,
}

impl Report for DryRunResult {
    fn text(&self) -> String {
        self.would
            .iter()
            .map(|line| format!("{}\n", one_line(line)))
            .chain(["dry run: nothing was changed\n".to_owned()])
            .collect()
    }
}

#[derive(Serialize)]
#[serde(transparent)]
struct Retried(v1::Transaction);

impl Report for Retried {
    fn text(&self) -> String {
        format!("retrying transaction {} now: {}\nnext: sdm txn watch {0}\n", self.0.id, one_line(&self.0.phase_reason))
    }
}

#[derive(Serialize)]
#[serde(transparent)]
struct Aborted(v1::Transaction);

impl Report for Aborted {
    fn text(&self) -> String {
        let Self(txn) = self;
        let why = txn.refusal.as_ref().map(|refusal| format!(": {}", one_line(&refusal.message))).unwrap_or_default();
        let by_request = txn.refusal.as_ref().is_none_or(|refusal| refusal.reason == Reason::Aborted);
        let before = if by_request { "" } else { " already, so there was nothing to abort" };
        format!("transaction {} is {}{before}{why}\nnext: sdm txn show {0}\n", txn.id, txn.phase)
    }
}

impl TxnCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::List { open, filter } => list(context, &filter, open, false).await,
            Self::Log { filter } => list(context, &filter, false, true).await,
            Self::Show { id } => show(context, &resolve_id(context, &id).await?).await,
            Self::Watch { id } => watch(context, &resolve_id(context, &id).await?).await,
            Self::Retry { id, dry_run } => retry(context, resolve_id(context, &id).await?, dry_run).await,
            Self::Abort { id, reason, dry_run } => {
                abort(context, resolve_id(context, &id).await?, reason.unwrap_or_default(), dry_run).await
            }
        }
    }
}

pub(super) async fn abort(context: &Context, id: String, reason: String, dry_run: bool) -> Result<ExitCode, Failure> {
    if dry_run {
        let request = AbortTransactionRequest { id, reason, dry_run };
        let answer =
            context.cluster.call(async |link| services::transactions(link).abort_transaction(request.clone()).await);
        return context.printer.print(&DryRunResult { dry_run, would: answer.await?.would });
    }
    context.in_flight.set(Begun::Change(format!("sdm txn show {id}")));
    let txn = abort_transaction(&context.cluster, &id, &reason).await?;
    match txn.phase.as_str() {
        "aborted" | "refused" => context.printer.print(&Aborted(txn)),
        _ => Err(abort_recorded(txn)),
    }
}

/// A recorded abort may take effect later or never, so it must not be reported as a success.
fn abort_recorded(txn: v1::Transaction) -> Failure {
    let id = txn.id;
    let status = txn.standing.unwrap_or_default();
    let message = format!(
        "the abort of transaction {id} was recorded but has not taken effect yet: it is waiting for {}",
        status.awaits
    );
    let mut hints = vec![format!("watch it: sdm txn watch {id}")];
    hints.extend(status.next_commands.into_iter().filter(|command| !command.starts_with("sdm txn watch")));
    let refusal = Refusal::new(Class::Precondition, Reason::AbortRecorded, message).hint(hints.join("; "));
    Failure::from(refusal).of_request(&id)
}

pub(super) async fn watch(context: &Context, id: &str) -> Result<ExitCode, Failure> {
    let answer = transaction_of(context, id).await?;
    let txn = answer.transaction.ok_or_else(|| not_found(id))?;
    context.in_flight.set(Begun::Transaction(id.to_owned()));
    let label = txn.summary.clone();
    let ended = wait_for_outcome(&context.cluster, txn, &label, context.printer.format).await?;
    context.printer.print(&Watched(ended))
}

#[derive(Serialize)]
#[serde(transparent)]
struct Watched(v1::Transaction);

impl Report for Watched {
    fn text(&self) -> String {
        format!("transaction {} is {}: {}\n", self.0.id, self.0.phase, one_line(&self.0.summary))
    }
}

const RUNS: Reason = Reason::TxnRunning;

async fn retry(context: &Context, id: String, dry_run: bool) -> Result<ExitCode, Failure> {
    let request = RetryTransactionRequest { id: id.clone(), initiator: initiator(), dry_run, ..Default::default() };
    context.in_flight.set(Begun::Change(format!("sdm txn show {id}")));
    let retry = async |link| services::transactions(link).retry_transaction(request.clone()).await;
    let answer = context.cluster.call_without_id(RUNS, dry_run, retry).await;
    let Some(answer) = answer.map_err(|failure| failure.of_request(&id))? else {
        // An earlier attempt of this command already triggered the retry.
        return show(context, &id).await;
    };
    match answer.transaction {
        _ if dry_run => context.printer.print(&DryRunResult { dry_run, would: answer.would }),
        Some(txn) => context.printer.print(&Retried(txn)),
        None => {
            Err(Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no transaction"))
        }
    }
}

/// Accepts an id or its start, also in the form `txn/ID` that other commands and the status page print.
async fn resolve_id(context: &Context, text: &str) -> Result<String, Failure> {
    let bare = text.strip_prefix("txn/").unwrap_or(text);
    if let Ok(id) = parse_request_id(bare) {
        return Ok(id);
    }
    let prefix = id_prefix(bare).ok_or_else(|| {
        let message = format!("{text:?} is not a transaction id: expected a UUID, or at least its first 8 characters");
        Refusal::new(Class::Invalid, Reason::BadTransactionId, message).hint("`sdm txn list --verbose` shows the ids")
    })?;
    Ok(transaction_of(context, &prefix).await?.transaction.map_or(prefix, |txn| txn.id))
}

async fn show(context: &Context, id: &str) -> Result<ExitCode, Failure> {
    let answer = transaction_of(context, id).await?;
    let txn = answer.transaction.ok_or_else(|| not_found(id))?;
    context.printer.print(&TransactionDetail { transaction: txn, clock_ms: answer.clock_ms })
}

fn not_found(id: &str) -> Failure {
    Failure::new(Class::NotFound, Reason::TransactionNotFound, format!("there is no transaction {id}"))
}

/// Gets a transaction with its history.
async fn transaction_of(context: &Context, id: &str) -> Result<GetTransactionResponse, Failure> {
    let request = GetTransactionRequest { id: id.to_owned() };
    let answer = context.cluster.call(async |link| services::transactions(link).get_transaction(request.clone()).await);
    Ok(answer.await?)
}

/// The transaction of a request id that the cluster still remembers. A request with any other id runs again.
pub async fn remembered_transaction(context: &Context, id: &str) -> Option<v1::Transaction> {
    transaction_of(context, id).await.ok().filter(|answer| !answer.archived)?.transaction
}
