//! `sdm events`: lists or follows cluster events.

use crate::commands::common::history::Coverage;
use crate::commands::common::history::HistoryFilter;
use crate::commands::common::history::HistoryList;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::values::parse_time;
use crate::views::ClusterEventView;
use crate::views::List;
use clap::Args;
use sdm_client::EventWatch;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1::WatchEventsRequest;

#[derive(Args, Debug)]
pub struct EventsCommand {
    /// Show events after this log index, or from this date, time or duration on, such as 2026-12-01 or 2h
    #[arg(long, value_name = "INDEX|TIME", value_parser = parse_since)]
    since: Option<Since>,
    /// Keep printing new events, failing over to another member if needed
    #[arg(long, conflicts_with = "until")]
    follow: bool,
    #[command(flatten)]
    filter: HistoryFilter,
}

#[derive(Clone, Copy, Debug)]
enum Since {
    Index(u64),
    UnixMs(u64),
}

fn parse_since(text: &str) -> Result<Since, String> {
    text.trim().parse().map(Since::Index).or_else(|_| match parse_time("--since", text) {
        Ok(period) => Ok(Since::UnixMs(period.start)),
        Err(refusal) => Err(format!("expected a log index, a date, a time or a duration; {}", refusal.hint)),
    })
}

impl EventsCommand {
    fn request(&self, format: Format) -> Result<WatchEventsRequest, Refusal> {
        let (since_index, since_unix_ms) = match self.since {
            Some(Since::Index(index)) => (Some(index), 0),
            Some(Since::UnixMs(unix_ms)) => (None, unix_ms),
            None => (None, 0),
        };
        let limit = self.filter.limit(self.since.is_some() || self.follow, format);
        Ok(WatchEventsRequest {
            since_index,
            kind: self.filter.kind(),
            once: !self.follow,
            since_unix_ms,
            until_unix_ms: self.filter.until_unix_ms(since_unix_ms)?,
            limit,
            object: self.filter.object.clone().unwrap_or_default(),
            actor: self.filter.actor.clone().unwrap_or_default(),
            // A program that resumes at an index, or only follows, relies on an error if it misses events.
            allow_gaps: since_index.is_none() && (!self.follow || since_unix_ms > 0 || limit > 0),
        })
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let request = self.request(context.printer.format)?;
        let filter = &self.filter;
        let printer = context.printer;
        let has_new_filters = request.since_unix_ms > 0
            || filter.limit.is_some_and(|limit| limit > 0)
            || [&filter.until, &filter.object, &filter.actor].iter().any(|option| option.is_some());
        let one_by_one = self.follow || printer.format != Format::Json;
        let mut watch = EventWatch::new(&context.cluster, request);
        let mut list = List { items: Vec::new(), revision: 0 };
        let mut coverage = Coverage::default();
        let mut is_empty = true;
        while let Some(batch) = watch.next().await? {
            list.revision = batch.index;
            is_empty &= batch.events.is_empty();
            coverage.add(batch.coverage, has_new_filters)?;
            for event in batch.events {
                let event = ClusterEventView { event, clock_ms: batch.clock_ms };
                if !one_by_one {
                    list.items.push(event);
                } else if !printer.print_next(&event)? {
                    return Ok(ExitCode::Done);
                }
            }
            if self.follow {
                coverage.warn_of_gaps(printer, self.since.is_some());
            }
        }
        coverage.warn_of_gaps(printer, self.since.is_some() || is_empty);
        coverage.warn_of_default_limit(printer, filter);
        if one_by_one { Ok(ExitCode::Done) } else { printer.print(&HistoryList { list, coverage }) }
    }
}
