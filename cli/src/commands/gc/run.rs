//! `sdm gc run`: deletes all garbage that is due and waits for the deletions.

use super::show::blocked_text;
use super::show::garbage_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::List;
use crate::views::table_of;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;
use std::time::Instant;

#[derive(Args, Debug)]
pub struct RunCollection {
    /// Filter by domain name or id
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// Return as soon as the deletions are assigned to workers
    #[arg(long)]
    no_wait: bool,
    /// List what is due without deleting anything
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
}

/// How often to poll the garbage list while deletions run.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// After this many failed attempts, the command reports the error instead of waiting.
const FAILED_TRIES_MAX: u32 = 3;

/// How long to wait for a domain that no worker can access; enough for a worker to restart.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait until live workers have released blocked garbage, which normally takes milliseconds.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Serialize)]
struct CollectionResult {
    /// The deleted items; with `--no-wait`, the items being deleted.
    items: Vec<v1::Garbage>,
    waited: bool,
    /// Bytes that the items occupied.
    bytes: u64,
    /// Ids of items that were kept because they are on hold.
    held: Vec<String>,
    /// The items that were kept because a host may still use their extents.
    blocked: Vec<v1::Garbage>,
    revision: u64,
}

impl CollectionResult {
    fn held_text(&self) -> String {
        match self.held.as_slice() {
            [] => String::new(),
            [one] => format!("{one} is on hold and was kept: sdm gc show {one}\n"),
            [first, ..] => {
                format!("{} items are on hold and were kept: sdm gc list; sdm gc show {first}\n", self.held.len())
            }
        }
    }
}

/// Such a directory often holds only hard links, so the name of its kind would wrongly suggest that data is lost.
fn is_old_directory(item: &v1::Garbage) -> bool {
    item.kind == "superseded" && item.domain_type != "block"
}

impl Report for CollectionResult {
    fn text(&self) -> String {
        if self.items.is_empty() {
            let nothing = if self.blocked.is_empty() { "nothing is due" } else { "nothing was deleted" };
            return format!("{nothing}\n{}{}", self.held_text(), blocked_text(&self.blocked));
        }
        let verb = if self.waited { "deleted" } else { "deleting" };
        let count = plural(self.items.len() as u64, "item");
        let mut text = format!("{verb} {count}, {}\n", bytes_text(self.bytes));
        for item in &self.items {
            let kind = if is_old_directory(item) { "old directory" } else { &item.kind };
            // A deleted domain has no name.
            let place = if item.domain.is_empty() { String::new() } else { format!(" on {}", item.domain) };
            text.push_str(&format!("  {kind} {}{place}: {}\n", item.id, item.evidence));
        }
        if self.items.iter().any(is_old_directory) {
            text.push_str("each disk keeps all of its current volumes in its new directory\n");
        }
        text + &self.held_text() + &blocked_text(&self.blocked)
    }
}

#[derive(Serialize)]
struct DueGarbage {
    dry_run: bool,
    items: Vec<v1::Garbage>,
    bytes: u64,
    blocked: Vec<v1::Garbage>,
    revision: u64,
}

impl Report for DueGarbage {
    fn text(&self) -> String {
        let table = table_of(&self.items);
        let count = plural(self.items.len() as u64, "item");
        let end = "nothing was deleted; to delete exactly these items, create a plan: sdm gc plan";
        format!("{}{}{count} due, {}; {end}\n", table.render(), blocked_text(&self.blocked), bytes_text(self.bytes))
    }
}

impl RunCollection {
    fn domain(&self) -> Result<String, Failure> {
        let named = self.domain.as_deref().map(|domain| parse_reference("--domain", domain)).transpose()?;
        Ok(named.unwrap_or_default())
    }

    async fn listed(&self, context: &Context) -> Result<List<v1::Garbage>, Failure> {
        garbage_of(context, &v1::ListGarbageRequest { domain: self.domain()?, ..Default::default() }).await
    }

    async fn show(&self, context: &Context) -> Result<ExitCode, Failure> {
        let List { mut items, revision } = self.listed(context).await?;
        let blocked = blocked_of(&items);
        items.retain(|item| matches!(item.state.as_str(), "due" | "deleting"));
        let bytes = items.iter().map(|item| item.bytes).fold(0, u64::saturating_add);
        context.printer.print(&DueGarbage { dry_run: true, items, bytes, blocked, revision })
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        if self.dry_run {
            return self.show(context).await;
        }
        context.printer.print(&self.collect(context).await?)
    }

    async fn collect(&self, context: &Context) -> Result<CollectionResult, Failure> {
        let mut seen: BTreeMap<String, v1::Garbage> = BTreeMap::new();
        let mut progress = Progress::begin("collect", context.printer.format);
        let (mut revision, mut blocked);
        let mut held: Vec<String>;
        let mut release_deadline = None;
        loop {
            let listed = self.listed(context).await?;
            held = listed.items.iter().filter(|item| item.state == "held").map(|item| item.id.clone()).collect();
            blocked = blocked_of(&listed.items);
            let request = v1::RunCollectionRequest { domain: self.domain()? };
            context.in_flight.set(Begun::Collection);
            let ask = async |link| services::garbage(link).run_collection(request.clone()).await;
            let assigned = context.cluster.call(ask).await?;
            revision = assigned.revision;
            let ids: BTreeSet<String> = assigned.garbage_ids.into_iter().collect();
            seen.extend(
                listed.items.into_iter().filter(|item| ids.contains(&item.id)).map(|item| (item.id.clone(), item)),
            );
            // An item may have been released since it was listed.
            blocked.retain(|item| !ids.contains(&item.id));
            if self.no_wait {
                break;
            }
            if !ids.is_empty() {
                self.wait(context, &ids, &mut progress).await?;
                continue;
            }
            let deadline = *release_deadline.get_or_insert_with(|| Instant::now() + RELEASE_TIMEOUT);
            if assigned.awaiting_release == 0 || Instant::now() >= deadline {
                break;
            }
            progress.state(&format!("waiting for workers to release {}", plural(assigned.awaiting_release, "item")));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        progress.end();
        for id in blocked.iter().map(|item| &item.id).chain(&held) {
            seen.remove(id);
        }
        let items: Vec<_> = seen.into_values().collect();
        let bytes = items.iter().map(|item| item.bytes).fold(0, u64::saturating_add);
        Ok(CollectionResult { items, waited: !self.no_wait, bytes, held, blocked, revision })
    }

    async fn wait(&self, context: &Context, ids: &BTreeSet<String>, progress: &mut Progress) -> Result<(), Failure> {
        let begun = Instant::now();
        loop {
            // An item that was put on hold in the meantime will not be deleted. The next round handles a blocked one.
            let is_awaited =
                |item: &v1::Garbage| ids.contains(&item.id) && !matches!(item.state.as_str(), "held" | "blocked");
            let left: Vec<_> = self.listed(context).await?.items.into_iter().filter(is_awaited).collect();
            if left.is_empty() {
                return Ok(());
            }
            let timed_out = begun.elapsed() >= UNREACHABLE_TIMEOUT;
            if left.iter().all(|item| is_stuck(item, timed_out)) {
                return Err(failing(&left));
            }
            progress.state(&format!("{} of {} left", left.len(), plural(ids.len() as u64, "item")));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn blocked_of(items: &[v1::Garbage]) -> Vec<v1::Garbage> {
    items.iter().filter(|item| item.state == "blocked").cloned().collect()
}

/// Whether to stop waiting for a deletion, because it keeps failing or no worker can run it.
fn is_stuck(item: &v1::Garbage, timed_out: bool) -> bool {
    let fails = item.attempts >= FAILED_TRIES_MAX;
    let unassigned = item.worker.is_empty() && timed_out;
    !item.last_error.is_empty() && (fails || unassigned)
}

fn failing(left: &[v1::Garbage]) -> Failure {
    let message = format!("{} cannot be deleted", plural(left.len() as u64, "item"));
    let refusal = Refusal::new(Class::Aborted, Reason::CollectionFailed, message).hint(
        "each error is from the last attempt, and the collector retries after a pause of up to a minute; `sdm gc \
            list` shows what is left; to collect one domain: sdm gc run --domain NAME; only if a domain's storage \
            is permanently lost: sdm domain forget NAME",
    );
    let blocked = left.iter().fold(refusal, |refusal, item| {
        let description =
            format!("on {}, after {}: {}", item.domain, plural(item.attempts.into(), "attempt"), item.last_error);
        refusal.blocker("garbage", &item.id, description)
    });
    blocked.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(attempts: u32, worker: &str, last_error: &str) -> v1::Garbage {
        v1::Garbage { attempts, worker: worker.into(), last_error: last_error.into(), ..Default::default() }
    }

    #[test]
    fn a_deletion_is_stuck_when_it_keeps_failing_or_has_no_worker() {
        assert!(!is_stuck(&item(0, "", ""), true), "it was not tried yet");
        assert!(!is_stuck(&item(1, "a", "busy"), true));
        assert!(is_stuck(&item(3, "a", "busy"), false));
        assert!(!is_stuck(&item(0, "", "no live worker reaches domain nfs1"), false));
        assert!(is_stuck(&item(0, "", "no live worker reaches domain nfs1"), true));
    }

    #[test]
    fn a_replaced_directory_is_not_described_as_lost_data() {
        let mut old = item(0, "a", "");
        (old.id, old.domain) = ("g1".into(), "nfs1".into());
        (old.kind, old.evidence) = ("superseded".into(), "a snapshot was created".into());
        let result = CollectionResult {
            items: vec![old],
            waited: true,
            bytes: 0,
            held: Vec::new(),
            blocked: Vec::new(),
            revision: 1,
        };
        let lines = "  old directory g1 on nfs1: a snapshot was created\n\
                     each disk keeps all of its current volumes in its new directory\n";
        assert!(result.text().ends_with(lines), "{}", result.text());
        assert_eq!(serde_json::to_value(&result).unwrap()["items"][0]["kind"], "superseded");
    }

    #[test]
    fn undeletable_garbage_is_listed_with_the_cause() {
        let failure = failing(&[item(3, "a", "stale file handle")]);
        assert_eq!((failure.refusal.reason.as_str(), failure.exit_code.number()), ("COLLECTION_FAILED", 8));
        assert!(failure.refusal.blockers[0].description.as_str().contains("stale file handle"));
    }

    #[test]
    fn blocked_items_are_summed_by_their_cause() {
        let (state, blocked_by) = ("blocked".into(), "worker b is lost".into());
        let item = v1::Garbage { state, blocked_by, bytes: 1 << 20, ..Default::default() };
        let blocked = vec![item.clone(), item];
        let result =
            CollectionResult { items: Vec::new(), waited: true, bytes: 0, held: Vec::new(), blocked, revision: 1 };
        assert_eq!(result.text(), "nothing was deleted\nblocked: 2 items, 2.0 MiB: worker b is lost\n");
    }
}
