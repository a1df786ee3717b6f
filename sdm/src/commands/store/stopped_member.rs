//! `sdm offline dump`, `verify` and `replay`: read the data directory of a stopped member, without changing it.

use sdm_cli::commands::common::data_dir::data_dir_error_class;
use sdm_cli::commands::store::DataDirArgs;
use sdm_cli::commands::store::Dump;
use sdm_cli::commands::store::Replay;
use sdm_cli::context::Context;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Report;
use sdm_cli::output::bytes_text;
use sdm_cli::output::plural;
use sdm_proto::human::hex;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::OpenError;
use sdm_raft_store::offline::Inventory;
use sdm_raft_store::offline::ReplayError;
use sdm_raft_store::offline::StoppedDataDir;
use sdm_raft_store::offline::StoppedError;
use sdm_raft_store::offline::rows_of;
use sdm_raft_store::offline::table_counts;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;
use std::io::Write;

#[derive(Serialize)]
struct DumpView {
    #[serde(rename = "folder")]
    directory: String,
    #[serde(flatten)]
    inventory: Inventory,
}

impl Report for DumpView {
    fn text(&self) -> String {
        let Inventory { identity, log, snapshot, voters, members, .. } = &self.inventory;
        let shown = |index: Option<u64>| index.map_or("-".to_owned(), |index| index.to_string());
        let mut text = format!(
            "member {} (id {}) of cluster {}  pool {}  epoch {}\nvote: term {} for {}\nlog: {} to {}  purged up to {}  \
             committed up to {} or more\n",
            identity.name,
            identity.node_id,
            identity.cluster_id,
            identity.pool_id,
            identity.epoch,
            shown(self.inventory.vote_term),
            shown(self.inventory.vote_node),
            shown(log.first),
            shown(log.last),
            shown(log.purged),
            shown(log.committed),
        );
        match snapshot {
            None => text.push_str("no snapshot\n"),
            Some(snapshot) => text.push_str(&format!(
                "snapshot: entry {} (term {}), {}\nstate {}\n",
                snapshot.index,
                snapshot.term,
                bytes_text(snapshot.bytes),
                self.inventory.state_hash
            )),
        }
        for (id, member) in members {
            let role = if voters.contains(id) { "voter" } else { "learner" };
            text.push_str(&format!("  member {id}: {member}, {role}\n"));
        }
        if snapshot.is_some() {
            for (table, rows) in self.inventory.tables.iter() {
                text.push_str(&format!("  {table:<14}{rows:>10}\n"));
            }
        }
        text
    }
}

#[derive(Serialize)]
struct VerdictView {
    #[serde(rename = "folder")]
    directory: String,
    whole: bool,
    /// The last index of each valid snapshot.
    snapshots: Vec<u64>,
    entries: u64,
    last: Option<u64>,
    problems: Vec<String>,
}

impl Report for VerdictView {
    fn text(&self) -> String {
        let last = self.last.map_or("-".to_owned(), |last| last.to_string());
        format!(
            "{} is valid: {}, {} read, last index {last}\n",
            self.directory,
            plural(self.snapshots.len() as u64, "snapshot"),
            entries_text(self.entries)
        )
    }
}

#[derive(Serialize)]
struct ReplayView {
    #[serde(rename = "folder")]
    directory: String,
    index: u64,
    state_hash: String,
    clock_ms: u64,
    cluster_id: String,
    epoch: u64,
    feature_level: u32,
    from_snapshot: Option<u64>,
    entries: u64,
    committed: Option<u64>,
    tables: BTreeMap<&'static str, u64>,
}

impl Report for ReplayView {
    fn text(&self) -> String {
        let base = self.from_snapshot.map_or("the start of the log".to_owned(), |index| format!("snapshot {index}"));
        let mut text = format!(
            "state after entry {}: {}\nfrom {base} and {}; clock {} ms, feature level {}\n",
            self.index,
            self.state_hash,
            entries_text(self.entries),
            self.clock_ms,
            self.feature_level
        );
        if self.committed.is_none_or(|committed| committed < self.index) {
            text.push_str(
                "this is past the member's known commit index: the last entries may have been overwritten by a \
                 later leader\n",
            );
        }
        for (table, rows) in &self.tables {
            text.push_str(&format!("  {table:<14}{rows:>10}\n"));
        }
        text
    }
}

async fn open(source: &DataDirArgs) -> Result<StoppedDataDir, Failure> {
    StoppedDataDir::open(&source.directory, &source.scratch).await.map_err(|error| not_opened(&error))
}

fn directory_text(source: &DataDirArgs) -> String {
    source.directory.display().to_string()
}

pub(super) async fn verify(source: DataDirArgs, context: &Context) -> Result<ExitCode, Failure> {
    let stopped_dir = match open(&source).await {
        Ok(stopped_dir) => stopped_dir,
        // A log that cannot be opened is a finding, not a failure of the check.
        Err(failure) if failure.refusal.reason == Reason::FolderDamaged => {
            return print_verdict(&source, context, Vec::new(), 0, None, vec![failure.refusal.message.into()]);
        }
        Err(failure) => return Err(failure),
    };
    let verdict = stopped_dir.verify().await.map_err(|error| not_opened(&error))?;
    stopped_dir.close().await;
    print_verdict(&source, context, verdict.snapshots, verdict.entries, verdict.last, verdict.problems)
}

fn print_verdict(
    source: &DataDirArgs,
    context: &Context,
    snapshots: Vec<u64>,
    entries: u64,
    last: Option<u64>,
    problems: Vec<String>,
) -> Result<ExitCode, Failure> {
    if problems.is_empty() {
        let view = VerdictView { directory: directory_text(source), whole: true, snapshots, entries, last, problems };
        return context.printer.print(&view);
    }
    let count = plural(problems.len() as u64, "problem");
    let message = format!("{} is corrupt: {count}, {} read", directory_text(source), entries_text(entries));
    let failure = damaged(message);
    let refusal = problems.iter().zip(1..).fold(*failure.refusal, |refusal, (problem, number)| {
        refusal.blocker("problem", number.to_string(), problem.as_str())
    });
    Err(refusal.into())
}

pub(super) async fn dump(command: Dump, context: &Context) -> Result<ExitCode, Failure> {
    let stopped_dir = open(&command.source).await?;
    let done = if command.from.is_some() || command.to.is_some() {
        let from = command.from.unwrap_or(0);
        let to = command.to.unwrap_or(u64::MAX);
        let mut out = io::stdout().lock();
        // Stop quietly if the pipe is closed (`| head`).
        let mut shown = false;
        let show = |entry: serde_json::Value| {
            shown = true;
            writeln!(out, "{entry}").is_ok()
        };
        match stopped_dir.entries(from, to, show).await {
            Ok(()) if shown => Ok(ExitCode::Done),
            Ok(()) => {
                let message = format!("the log has no entry from {from} to {to}");
                Err(out_of_reach(message.trim_end_matches(&format!(" to {}", u64::MAX)).to_owned()))
            }
            Err(error) => Err(not_opened(&error)),
        }
    } else {
        match stopped_dir.inventory().await {
            Ok(inventory) => context.printer.print(&DumpView { directory: directory_text(&command.source), inventory }),
            Err(error) => Err(not_opened(&error)),
        }
    };
    stopped_dir.close().await;
    done
}

pub(super) async fn replay(command: Replay, context: &Context) -> Result<ExitCode, Failure> {
    let stopped_dir = open(&command.source).await?;
    let replayed = stopped_dir.replay(command.to).await.map_err(|error| not_replayed(&error));
    stopped_dir.close().await;
    let replayed = replayed?;
    let state = &replayed.state;
    if let Some(rows) = command.dump.as_deref().and_then(|table| rows_of(state, &table.to_ascii_lowercase())) {
        let mut out = io::BufWriter::new(io::stdout().lock());
        for row in rows {
            if writeln!(out, "{row}").is_err() {
                break;
            }
        }
        _ = out.flush();
        return Ok(ExitCode::Done);
    }
    let view = ReplayView {
        directory: directory_text(&command.source),
        index: replayed.index,
        state_hash: hex(&state.hash()),
        clock_ms: state.meta.clock_ms,
        cluster_id: state.cluster_id().to_string(),
        epoch: state.meta.epoch,
        feature_level: state.meta.feature_level,
        from_snapshot: replayed.from_snapshot,
        entries: replayed.entries,
        committed: replayed.committed,
        tables: table_counts(state),
    };
    context.printer.print(&view)
}

fn entries_text(count: u64) -> String {
    format!("{count} {}", if count == 1 { "entry" } else { "entries" })
}

fn damaged(message: String) -> Failure {
    Refusal::new(Class::Aborted, Reason::FolderDamaged, message)
        .hint(
            "nothing was changed; keep the directory for analysis, and replace the member: sdm member replace \
             OLD --with NEW",
        )
        .into()
}

pub(super) fn not_opened(error: &StoppedError) -> Failure {
    let message = error.to_string();
    let (class, reason, hint) = match error {
        StoppedError::NoMember { .. } => (Class::NotFound, Reason::NoMember, "pass the data directory of a member"),
        StoppedError::Running { .. } => (
            Class::Precondition,
            Reason::MemberRunning,
            "stop the member first; for a running member, use `sdm status`",
        ),
        StoppedError::Files { source, .. } if is_damage(source) => return damaged(message),
        StoppedError::Files { .. } => {
            (data_dir_error_class(error), Reason::FolderUnusable, "check the path, and the free space in --scratch")
        }
        StoppedError::Folder { .. } => return damaged(message),
        StoppedError::Content { source: OpenError::NoIdentity, .. } => {
            (Class::NotFound, Reason::NoMember, "pass the data directory of a member")
        }
        StoppedError::Content { source, .. } if source.is_newer() => (
            Class::Unsupported,
            Reason::NewerVersion,
            "nothing was changed; use the newer version of sdm to inspect it",
        ),
        StoppedError::Content { source, .. } if source.is_older() => {
            (Class::Unsupported, Reason::LogUnusable, "nothing was changed; use the build that wrote it to inspect it")
        }
        StoppedError::Content { .. } => return damaged(message),
    };
    Refusal::new(class, reason, message).hint(hint).into()
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

fn not_replayed(error: &ReplayError) -> Failure {
    match error {
        ReplayError::Stopped(error) => not_opened(error),
        ReplayError::Snapshot(_) => damaged(error.to_string()),
        ReplayError::OutOfReach { .. } => out_of_reach(error.to_string()),
    }
}

fn out_of_reach(message: String) -> Failure {
    Refusal::new(Class::NotFound, Reason::OutOfReach, message)
        .hint("`sdm offline dump` shows which entries the data directory holds")
        .into()
}
