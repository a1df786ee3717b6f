//! `sdm events`: lists or follows cluster events.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::views::ClusterEventView;
use crate::views::List;
use clap::Args;
use sdm_client::EventWatch;
use sdm_proto::wire::v1::WatchEventsRequest;

#[derive(Args, Debug)]
pub struct EventsCommand {
    /// Show events after this log index [default: all retained events]
    #[arg(long, value_name = "INDEX")]
    since: Option<u64>,
    /// Keep printing new events, failing over to another member if needed
    #[arg(long)]
    follow: bool,
    /// Filter by kind prefix, such as txn, disk or worker-lost
    #[arg(long, value_name = "KIND")]
    kind: Option<String>,
}

impl EventsCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let request = WatchEventsRequest {
            since_index: self.since,
            kind: self.kind.clone().unwrap_or_default(),
            once: !self.follow,
        };
        let one_by_one = self.follow || context.printer.format != Format::Json;
        let mut watch = EventWatch::new(&context.cluster, request);
        let mut list = List { items: Vec::new(), revision: 0 };
        while let Some(batch) = watch.next().await? {
            list.revision = batch.index;
            for event in batch.events {
                let event = ClusterEventView::new(event, batch.clock_ms);
                if !one_by_one {
                    list.items.push(event);
                } else if !context.printer.print_next(&event)? {
                    return Ok(ExitCode::Done);
                }
            }
        }
        if one_by_one { Ok(ExitCode::Done) } else { context.printer.print(&list) }
    }
}
