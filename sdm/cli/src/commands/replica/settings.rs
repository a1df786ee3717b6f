//! `sdm replica create` and `set`.

use clap::Args;
use jiff::civil::Time;
use jiff::tz::TimeZone;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::feature_level::LEVEL_9;
use sdm_state::tables::retention::DAY_S;
use sdm_state::tables::retention::Keep;
use serde::Serialize;

use super::replica_of;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::require_level;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_duration;
use crate::values::parse_name;
use crate::values::parse_rate;
use crate::values::parse_reference;
use crate::views::TransactionText;
use crate::views::schedule_text;

#[derive(Args, Debug)]
struct Settings {
    /// Sync at this interval, such as 1d or 6h; "none" ends the schedule
    #[arg(long, value_name = "DURATION")]
    every: Option<String>,
    /// The time of day from which the intervals count, such as 02:00; without a schedule, it implies --every 1d [default: 00:00]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// The time zone of --at, of the days of --keep and of the points' names [default: this host's]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Keep the newest point of so many hours, days, weeks, months and years, such as 7d,4w,6m; a bare number keeps the newest points [default: 14,14d]
    #[arg(long, value_name = "COUNTS")]
    keep: Option<String>,
    /// Limit each copy to this many bytes per second, such as 200M, or "none"
    #[arg(long, value_name = "RATE")]
    limit: Option<String>,
    /// Keep no snapshot on the source between syncs, so that every sync compares all data
    #[arg(long)]
    no_anchor: bool,
    /// Keep a snapshot on the source, so that a sync reads only the changes [default]
    #[arg(long, conflicts_with = "no_anchor")]
    anchor: bool,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Examples: sdm replica create web --to nas --disks web-root,web-data --at 02:00 --keep 7d,4w,6m\n          \
    sdm replica create db --vm db --to nas --every 1h --keep 24h"
)]
pub struct CreateReplica {
    /// Name of the replica
    name: String,
    /// Names or ids of the source disks
    #[arg(
        long,
        alias = "disk",
        value_name = "DISKS",
        value_delimiter = ',',
        required_unless_present = "vm",
        conflicts_with = "vm"
    )]
    disks: Vec<String>,
    /// Use the disks that this running VM writes now
    #[arg(long, value_name = "VM")]
    vm: Option<String>,
    /// Name or id of the domain for the points, which holds no source disk
    #[arg(long, value_name = "DOMAIN")]
    to: String,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(
    after_help = "A new retention applies after the next successful sync.\n\nExample: sdm replica set web --keep 14d"
)]
pub struct SetReplica {
    /// Replica name
    replica: String,
    #[command(flatten)]
    settings: Settings,
    /// Apply the retention now instead of after the next sync, for example because the domain is full
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    change: Change,
}

fn invalid(message: String, hint: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadReplica, message).hint(hint)
}

fn parse_interval(text: &str) -> Result<u64, Refusal> {
    let interval = match text.trim().to_lowercase().as_str() {
        "none" | "never" | "off" => return Ok(0),
        "hour" | "hourly" => "1h",
        "day" | "daily" => "1d",
        "week" | "weekly" => "1w",
        _ => text,
    };
    Some(parse_duration("--every", interval)?.as_secs()).filter(|seconds| *seconds > 0).ok_or_else(|| {
        invalid(format!("--every: {text:?} is shorter than a second"), "give a longer interval, or \"none\"")
    })
}

/// Seconds after midnight, from `2`, `2:30`, `02:30:15` or `2:30 pm`.
fn parse_time_of_day(text: &str) -> Result<u32, Refusal> {
    let compact = text.to_uppercase().replace(' ', "").replace('.', ":");
    let formats = ["%H:%M:%S", "%H:%M", "%H", "%I:%M%p", "%I%p"];
    let time = formats.into_iter().find_map(|format| Time::strptime(format, &compact).ok());
    time.and_then(|time| u32::try_from(time.duration_since(Time::midnight()).as_secs()).ok())
        .ok_or_else(|| invalid(format!("--at: {text:?} is not a time of day"), "examples: 02:00, 14:30"))
}

impl Settings {
    fn parse(&self, has_schedule: bool) -> Result<v1::ReplicaSettings, Refusal> {
        let daily = (self.at.is_some() && !has_schedule).then_some(DAY_S);
        Ok(v1::ReplicaSettings {
            every_seconds: self.every.as_deref().map(parse_interval).transpose()?.or(daily),
            at_seconds: self.at.as_deref().map(parse_time_of_day).transpose()?,
            time_zone: self
                .time_zone
                .as_deref()
                .map(|zone| if zone.trim().eq_ignore_ascii_case("utc") { "UTC" } else { zone.trim() }.to_owned()),
            keep: self.keep.as_deref().map(str::parse::<Keep>).transpose()?.map(|keep| keep.to_string()),
            limit_bytes_per_second: self.limit.as_deref().map(|text| parse_rate("--limit", text)).transpose()?,
            anchor: (self.anchor || self.no_anchor).then_some(self.anchor),
        })
    }
}

impl CreateReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let (header, mut settings) = (self.change.mutation.header()?, self.settings.parse(false)?);
        let own_zone = TimeZone::system().iana_name().filter(|zone| !zone.ends_with("UTC")).map(str::to_owned);
        settings.time_zone = settings.time_zone.or(own_zone);
        let disks = self
            .disks
            .iter()
            .filter(|disk| !disk.trim().is_empty())
            .map(|disk| parse_reference("--disks", disk.trim()));
        let request = v1::CreateReplicaRequest {
            header: Some(header.clone()),
            name: parse_name("NAME", &self.name)?.into(),
            disks: disks.collect::<Result<_, _>>()?,
            vm: self.vm.unwrap_or_default(),
            to_domain: parse_reference("--to", &self.to)?,
            settings: Some(settings),
        };
        require_level(context, "replicas", LEVEL_9).await?;
        let create = async |link| services::replicas(link).create_replica(request.clone()).await;
        ReplicaResult::print(
            context,
            &self.name,
            self.change.submit(context, &header, "create the replica", create).await?,
        )
        .await
    }
}

impl SetReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        if self.settings.parse(true)? == v1::ReplicaSettings::default() && !self.prune {
            return Err(invalid("no setting was given".to_owned(), "sdm replica set --help").into());
        }
        let replica = replica_of(context, &self.replica).await?;
        let settings = Some(self.settings.parse(replica.next_sync_in_ms.is_some())?);
        let request =
            v1::SetReplicaRequest { header: Some(header.clone()), replica: replica.name, settings, prune: self.prune };
        let set = async |link| services::replicas(link).set_replica(request.clone()).await;
        ReplicaResult::print(
            context,
            &self.replica,
            self.change.submit(context, &header, "change the replica", set).await?,
        )
        .await
    }
}

#[derive(Serialize)]
struct ReplicaResult {
    transaction: v1::Transaction,
    replica: Option<v1::Replica>,
}

impl ReplicaResult {
    async fn print(context: &Context, name: &str, txn: Option<v1::Transaction>) -> Result<ExitCode, Failure> {
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        context.printer.print(&Self { transaction, replica: replica_of(context, name).await.ok() })
    }
}

impl Report for ReplicaResult {
    fn text(&self) -> String {
        let Some(replica) = &self.replica else { return self.transaction.done() };
        let next = if replica.points.is_empty() {
            format!("sdm replica sync {}", replica.name)
        } else {
            format!("sdm replica show {}", replica.name)
        };
        format!("{}schedule: {}\nnext: {next}\n", self.transaction.done(), schedule_text(replica))
    }
}
