//! `sdm replica create`, `set`, `hold`, `unhold` and `drop`.

use crate::commands::vm::notes;
use crate::commands::vm::vm_of;
use clap::Args;
use jiff::civil::Time;
use jiff::tz::TimeZone;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::retention::DAY_S;
use sdm_proto::values::retention::Keep;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeSet;

use super::replica_of;
use super::tasks::cleanup_error;
use super::tasks::follow;
use super::tasks::lost_points;
use super::tasks::task_failure;
use super::tasks::warn_of_omissions;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_duration;
use crate::values::parse_name;
use crate::values::parse_rate;
use crate::values::parse_reference;
use crate::values::warn_of_minutes;
use crate::views::TransactionText;
use crate::views::schedule_text;
use sdm_proto::values::points::find_point;

#[derive(Args, Debug)]
pub struct Settings {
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
    /// Have syncs verify each file at this interval, or "never" [default: 1w]
    #[arg(long, value_name = "DURATION")]
    verify_every: Option<String>,
    /// Keep the files that a merge has replaced for this long, so that a running mirror can finish [default: 1d]
    #[arg(long, value_name = "DURATION")]
    keep_replaced: Option<String>,
    /// Leave out these disks, given by their names or by the VM's device names
    #[arg(long, value_name = "DISKS", value_delimiter = ',')]
    pub exclude: Vec<String>,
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
    /// Copy the writable disks that this VM has at each sync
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
    /// Copy these excluded disks again, or add them to a replica that has no VM
    #[arg(long, value_name = "DISKS", value_delimiter = ',')]
    include: Vec<String>,
    /// Copy this VM from now on; a disk that has the name of an earlier one continues its points
    #[arg(long, value_name = "VM")]
    vm: Option<String>,
    /// Copy the present disks from now on, and no VM
    #[arg(long, conflicts_with = "vm")]
    no_vm: bool,
    /// Warn if no mirror has run for two of these intervals, or "never" [default: 1d, or a longer --every]
    #[arg(long, value_name = "DURATION")]
    mirror_every: Option<String>,
    /// Apply the retention now instead of after the next sync, also if the domain is full
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct HoldPoint {
    /// Replica name
    replica: String,
    /// The point, or the start of its name; the newest one that matches is used
    point: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(
    after_help = "A point is destroyed on all its disks, and the expired points are merged too. A mirror keeps it until it expires. To keep its intact data, \
    first run `sdm replica restore` with --allow-damaged.\n\nExample: sdm replica drop web"
)]
pub struct DropPoints {
    /// Replica name
    replica: String,
    /// The points, or the starts of their names [default: all damaged points]
    #[arg(value_name = "POINT")]
    points: Vec<String>,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

pub fn names(typed: &[String]) -> Vec<String> {
    typed.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

fn invalid(message: String, hint: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadReplica, message).hint(hint)
}

fn parse_interval(option: &str, text: &str) -> Result<u64, Refusal> {
    let interval = match text.trim().to_lowercase().as_str() {
        "none" | "never" | "off" => return Ok(0),
        "hour" | "hourly" => "1h",
        "day" | "daily" => "1d",
        "week" | "weekly" => "1w",
        _ => text,
    };
    let seconds = parse_duration(option, interval)?.as_secs();
    if seconds == 0 {
        let message = format!("{option}: {text:?} is shorter than a second");
        return Err(invalid(message, "give a longer interval, or \"none\""));
    }
    Ok(seconds)
}

fn parse_keep_replaced(text: &str) -> Result<u64, Refusal> {
    if text.trim() == "0" { Ok(0) } else { parse_interval("--keep-replaced", text) }
}

/// Seconds after midnight, from `2`, `2:30`, `02:30:15` or `2:30 pm`.
fn parse_time_of_day(text: &str) -> Result<u32, Refusal> {
    let compact = text.to_uppercase().replace(' ', "").replace('.', ":");
    let formats = ["%H:%M:%S", "%H:%M", "%H", "%I:%M%p", "%I%p"];
    let time = formats.into_iter().find_map(|format| Time::strptime(format, &compact).ok());
    time.and_then(|time| u32::try_from(time.duration_since(Time::midnight()).as_secs()).ok())
        .ok_or_else(|| invalid(format!("--at: {text:?} is not a time of day"), "examples: 02:00, 14:30"))
}

/// This host's time zone, unless that is the default.
pub fn own_zone() -> Option<String> {
    TimeZone::system().iana_name().filter(|zone| !zone.ends_with("UTC")).map(str::to_owned)
}

/// Accepts `UTC` in any case.
fn zone_name(typed: &str) -> String {
    let zone = typed.trim();
    if zone.eq_ignore_ascii_case("utc") { "UTC".to_owned() } else { zone.to_owned() }
}

impl Settings {
    pub fn parse(&self, has_schedule: bool) -> Result<v1::ReplicaSettings, Refusal> {
        let daily = (self.at.is_some() && !has_schedule).then_some(DAY_S);
        Ok(v1::ReplicaSettings {
            every_seconds: self.every.as_deref().map(|text| parse_interval("--every", text)).transpose()?.or(daily),
            at_seconds: self.at.as_deref().map(parse_time_of_day).transpose()?,
            time_zone: self.time_zone.as_deref().map(zone_name),
            keep: self.keep.as_deref().map(str::parse::<Keep>).transpose()?.map(|keep| keep.to_string()),
            limit_bytes_per_second: self.limit.as_deref().map(|text| parse_rate("--limit", text)).transpose()?,
            anchor: (self.anchor || self.no_anchor).then_some(self.anchor),
            verify_every_seconds: self
                .verify_every
                .as_deref()
                .map(|text| parse_interval("--verify-every", text))
                .transpose()?,
            keep_replaced_seconds: self.keep_replaced.as_deref().map(parse_keep_replaced).transpose()?,
            mirror_every_seconds: None,
        })
    }

    pub fn warn_of_minutes(&self, context: &Context) {
        // These are common intervals of syncs.
        let every = self.every.as_ref().filter(|text| !["15m", "20m", "30m"].contains(&text.trim()));
        let options = [
            ("--every", every),
            ("--verify-every", self.verify_every.as_ref()),
            ("--keep-replaced", self.keep_replaced.as_ref()),
        ];
        for (option, text) in options {
            warn_of_minutes(context.printer, option, text.map_or("", String::as_str));
        }
        let months = self.keep.as_deref().and_then(|keep| keep.trim().strip_suffix('m')?.parse::<u32>().ok());
        if let Some(months) = months {
            let message = format!("--keep {months}m keeps only one point for each of {months} months");
            context.printer.warn(&message, &format!("to keep recent points too: --keep 3,7d,{months}m"));
        }
    }

    fn needs_level_10(&self) -> bool {
        self.verify_every.is_some() || self.keep_replaced.is_some() || !self.exclude.is_empty()
    }
}

impl CreateReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let mut settings = self.settings.parse(false)?;
        settings.time_zone = settings.time_zone.or_else(own_zone);
        self.settings.warn_of_minutes(context);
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
            exclude: names(&self.settings.exclude),
        };
        require_level(context, "replicas", LEVEL_9).await?;
        if self.settings.needs_level_10() {
            require_level(context, "these settings", LEVEL_10).await?;
        }
        let create = async |link| services::replicas(link).create_replica(request.clone()).await;
        let created = self.change.submit(context, &header, "create the replica", create).await?;
        if !request.vm.is_empty()
            && let Ok(vm) = vm_of(context, &request.vm).await
        {
            notes::warn(context, &notes::left_out(&vm, "not in the replica", |_| true));
        }
        ReplicaResult::print(context, &self.name, created, Prune::NotRequested).await
    }
}

impl SetReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let exclude = names(&self.settings.exclude);
        let include = names(&self.include);
        let changes_subject = self.vm.is_some() || self.no_vm;
        let changes_disks = !exclude.is_empty() || !include.is_empty() || changes_subject;
        let mirror_every_seconds =
            self.mirror_every.as_deref().map(|text| parse_interval("--mirror-every", text)).transpose()?;
        let changes_settings =
            self.settings.parse(true)? != v1::ReplicaSettings::default() || mirror_every_seconds.is_some();
        if !changes_settings && !self.prune && !changes_disks {
            return Err(invalid("no setting was given".to_owned(), "sdm replica set --help").into());
        }
        if changes_disks || self.settings.needs_level_10() {
            require_level(context, "these settings", LEVEL_10).await?;
        }
        if changes_subject {
            require_level(context, "changes of a replica's VM", LEVEL_11).await?;
        }
        if mirror_every_seconds.is_some() {
            require_level(context, "intervals of mirrors", LEVEL_12).await?;
        }
        self.settings.warn_of_minutes(context);
        warn_of_minutes(context.printer, "--mirror-every", self.mirror_every.as_deref().unwrap_or_default());
        if self.vm.as_deref().is_some_and(|vm| vm.trim().is_empty()) {
            return Err(invalid("--vm is empty".to_owned(), "name a VM, or pass --no-vm").into());
        }
        let before = replica_of(context, &self.replica).await?;
        let request = v1::SetReplicaRequest {
            replica: before.name.clone(),
            settings: Some(v1::ReplicaSettings {
                mirror_every_seconds,
                ..self.settings.parse(before.next_sync_in_ms.is_some())?
            }),
            prune: self.prune,
            exclude,
            include,
            vm: self.vm.clone().unwrap_or_default(),
            no_vm: self.no_vm,
            ..Default::default()
        };
        change_replica(context, &before, &request, &header, &self.confirmed, &self.change).await
    }
}

impl DropPoints {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        require_level(context, "drops of points", LEVEL_11).await?;
        let before = replica_of(context, &self.replica).await?;
        let names: Vec<&str> = before.points.iter().map(|point| point.name.as_str()).collect();
        let mut drop = BTreeSet::new();
        for typed in &self.points {
            drop.insert(names[find_point(&before.name, typed, &names)?].to_owned());
        }
        if self.points.is_empty() {
            drop.extend(before.points.iter().filter(|point| point.damaged).map(|point| point.name.clone()));
        }
        if drop.is_empty() {
            let message = format!("replica {} has no point that is known to be damaged", before.name);
            return Err(Refusal::new(Class::NotFound, Reason::PointNotFound, message)
                .hint(format!("sdm replica verify {}", before.name))
                .into());
        }
        let drop = drop.into_iter().collect();
        let request = v1::SetReplicaRequest { replica: before.name.clone(), prune: true, drop, ..Default::default() };
        change_replica(context, &before, &request, &header, &self.confirmed, &self.change).await
    }
}

/// Has a prune confirmed, and waits for it.
async fn change_replica(
    context: &Context,
    before: &v1::Replica,
    request: &v1::SetReplicaRequest,
    header: &v1::MutationHeader,
    confirmed: &Confirmation,
    change: &Change,
) -> Result<ExitCode, Failure> {
    let send = async |header| send_settings(context, request, header).await;
    if request.prune {
        confirmed.review(header, &send).await?;
    }
    let changed = change.submit_call(context, header, "change the replica", send(header.clone())).await?;
    let Some(txn) = changed else { return Ok(ExitCode::Done) };
    let prune = if !request.prune {
        Prune::NotRequested
    } else if change.waits() {
        Prune::Ended(await_prune(context, before, &txn).await?)
    } else {
        Prune::Started
    };
    ReplicaResult::print(context, &before.name, Some(txn), prune).await
}

async fn send_settings(
    context: &Context,
    request: &v1::SetReplicaRequest,
    header: v1::MutationHeader,
) -> Result<v1::SetReplicaResponse, sdm_client::Error> {
    let request = v1::SetReplicaRequest { header: Some(header), ..request.clone() };
    context.cluster.call(async |link| services::replicas(link).set_replica(request.clone()).await).await
}

/// Returns the points that the prune has destroyed. It fails if a merge has failed and no point has gone.
async fn await_prune(context: &Context, before: &v1::Replica, txn: &v1::Transaction) -> Result<Vec<String>, Failure> {
    let Some(after) = follow(context, &before.name, txn).await? else { return Ok(Vec::new()) };
    let gone = lost_points(before, &after);
    let kept: Vec<&str> = after.points.iter().filter(|point| point.expired).map(|point| point.name.as_str()).collect();
    if let Some(error) = cleanup_error(&after, &txn.id) {
        if gone.is_empty() {
            return Err(task_failure(error).of_request(&txn.id));
        }
        context.printer.warn(&format!("a merge failed: {}", error.message), &error.hint);
    }
    if let Some(damage) = &after.damage {
        context
            .printer
            .warn("the points that need a damaged file cannot be merged, and keep their space", &damage.hint);
    }
    if !kept.is_empty() {
        context.printer.warn(&format!("these expired points stay until they can be merged: {}", kept.join(", ")), "");
    }
    Ok(gone)
}

impl HoldPoint {
    pub(super) async fn run(self, context: &Context, holds: bool) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        require_level(context, "holds", LEVEL_10).await?;
        let replica = replica_of(context, &self.replica).await?;
        let names: Vec<&str> = replica.points.iter().map(|point| point.name.as_str()).collect();
        let point = names[find_point(&replica.name, &self.point, &names)?].to_owned();
        let mut request = v1::SetReplicaRequest { replica: replica.name.clone(), ..Default::default() };
        if holds {
            request.hold.push(point);
        } else {
            request.unhold.push(point);
        }
        let send = send_settings(context, &request, header.clone());
        let changed = self.change.submit_call(context, &header, "change the hold", send).await?;
        ReplicaResult::print(context, &self.replica, changed, Prune::NotRequested).await
    }
}

/// The transaction of a prune only starts the task that destroys the points.
enum Prune {
    NotRequested,
    Started,
    /// With the points that it has destroyed.
    Ended(Vec<String>),
}

#[derive(Serialize)]
struct ReplicaResult {
    transaction: v1::Transaction,
    replica: Option<v1::Replica>,
    /// The points that a prune has destroyed.
    expired: Vec<String>,
    #[serde(skip)]
    is_pruning: bool,
}

impl ReplicaResult {
    async fn print(
        context: &Context,
        name: &str,
        txn: Option<v1::Transaction>,
        prune: Prune,
    ) -> Result<ExitCode, Failure> {
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        let replica = replica_of(context, name).await.ok();
        if let Some(replica) = &replica {
            warn_of_omissions(context, replica);
        }
        let (expired, is_pruning) = match prune {
            Prune::NotRequested => (Vec::new(), false),
            Prune::Started => (Vec::new(), true),
            Prune::Ended(expired) => (expired, false),
        };
        context.printer.print(&Self { transaction, replica, expired, is_pruning })
    }
}

impl Report for ReplicaResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        if let Some(unfinished) = txn.unfinished().filter(|_| !self.is_pruning || txn.phase != "running") {
            return unfinished;
        }
        let headline = if self.is_pruning {
            format!("started: {}{}\nthe points stay until the prune has removed them\n", txn.summary, txn.mark())
        } else {
            txn.done()
        };
        let Some(replica) = &self.replica else { return headline };
        let next = if replica.points.is_empty() {
            format!("sdm replica sync {}", replica.name)
        } else {
            format!("sdm replica show {}", replica.name)
        };
        let expired: String = self.expired.iter().map(|name| format!("point {name} is gone\n")).collect();
        let schedule = schedule_text(replica);
        format!("{headline}{expired}schedule: {schedule}\nnext: {next}\n")
    }
}
