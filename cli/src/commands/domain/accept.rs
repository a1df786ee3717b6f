//! `sdm domain accept`: surveys changed LUNs, and starts the task that relabels them and reconciles their domain.

use super::devices::parse_devices;
use crate::commands::backup::recovery_view::recovery_text;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::common::task;
use crate::commands::domain::domain_of;
use crate::commands::vm::notes;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::Table;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use sdm_proto::refusal::Class;
use sdm_proto::status::from_status;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the command waits for the first probe of the accepted LUNs.
const REACHED_WITHIN: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The disks that a note names. JSON output has all of them.
const NAMED_MAX: usize = 50;

#[derive(Args, Debug)]
pub struct AcceptLuns {
    /// A block domain of this cluster, or the name that a clone or a lost cluster's domain gets
    domain: String,
    /// A LUN, by a path that is the same on every host; name all of them, or none if the domain keeps its paths
    #[arg(long, value_name = "PATH")]
    device: Vec<String>,
    /// The LUNs are copies, and become a new domain with new ids beside the original
    #[arg(long, requires = "device", conflicts_with = "from_pool")]
    clone: bool,
    /// Take the LUNs from this pool, whose cluster is lost; stop its hosts and VMs first
    #[arg(long, value_name = "POOL_UUID")]
    from_pool: Option<String>,
    /// The LUNs that are not named will never return; the disks that have data on them become illegal for good
    #[arg(long)]
    lost: bool,
    /// Do not use SANLock in a new domain, even if the worker's host runs it
    #[arg(long)]
    no_sanlock: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize, Default)]
struct Accepted {
    dry_run: bool,
    #[serde(flatten)]
    survey: v1::SurveyLunsResponse,
    /// What the reconcile has done with each disk that differed from the catalog.
    recovered: Vec<v1::DiskRecovery>,
    transaction: Option<v1::Transaction>,
    domain: Option<v1::Domain>,
}

fn lun_text(lun: &v1::SurveyedLun) -> String {
    let v1::SurveyedLun { path, wwid, former_path, former_wwid } = lun;
    if path.is_empty() {
        return format!("LUN {former_path} leaves the domain");
    }
    let with_former = |now: &str, former: &str| {
        if now == former || former.is_empty() { now.to_owned() } else { format!("{now} (was {former})") }
    };
    format!("LUN {}   WWID {}", with_former(path, former_path), with_former(wwid, former_wwid))
}

fn is_settled(disk: &v1::DiskRecovery) -> bool {
    disk.state == "adopted" || disk.state == "discarded"
}

impl Accepted {
    fn survey_text(&self) -> String {
        let v1::SurveyLunsResponse { luns, disks, interrupted } = &self.survey;
        let mut text: String = luns.iter().map(|lun| one_line(&lun_text(lun)) + "\n").collect();
        if *interrupted {
            return text
                + "an earlier command was interrupted while it rewrote these LUNs, so their disks are not listed\n";
        }
        let mut table = Table::new(&["DISK", "STATE", "AFTERWARDS", "!NOTE"]);
        for disk in disks {
            let afterwards = if disk.illegal { "illegal" } else { "" };
            table.row(vec![one_line(&disk.name), disk.state.clone(), afterwards.to_owned(), one_line(&disk.note)]);
        }
        text += &table.render();
        let spanning: Vec<String> =
            disks.iter().filter(|disk| disk.spans_luns).map(|disk| one_line(&disk.name)).collect();
        if !spanning.is_empty() {
            let more = if spanning.len() > NAMED_MAX { ", and more (see the JSON output)" } else { "" };
            let names = spanning[..spanning.len().min(NAMED_MAX)].join(", ");
            text += &format!(
                "note: these disks are consistent only if all LUNs are from the same instant: {names}{more}\n"
            );
        }
        text
    }
}

impl Report for Accepted {
    fn text(&self) -> String {
        let mut text = self.survey_text();
        if self.dry_run {
            return text + "dry run: nothing was changed\n";
        }
        let Some(v1::Domain { name, state, .. }) = &self.domain else {
            return text + &self.transaction.as_ref().and_then(TransactionText::unfinished).unwrap_or_default();
        };
        let surveyed: BTreeSet<&str> = self.survey.disks.iter().map(|disk| disk.name.as_str()).collect();
        for disk in &self.recovered {
            if !is_settled(disk) {
                text += &recovery_text(disk);
            } else if disk.state == "adopted" && !surveyed.contains(disk.name.as_str()) {
                text += &format!("a new disk has the name {}\n", disk.name);
            }
        }
        let has_held =
            |disk: &&v1::DiskRecovery| disk.state == "discarded" || (is_settled(disk) && disk.candidates.len() > 1);
        let held = self.recovered.iter().filter(has_held).map(|disk| &disk.disk_id).collect::<BTreeSet<_>>().len();
        if held > 0 {
            let disks = plural(held as u64, "disk");
            text += &format!("note: other placements of {disks} are held garbage: sdm gc list --domain {name}\n");
        }
        text += &format!("domain {name} has accepted the LUNs\n");
        if state == "maintenance" {
            text += &format!("next: sdm domain activate {name}\n");
        }
        if self.survey.disks.iter().any(|disk| disk.state == "new") {
            text += "note: new disks have no checksums, so sdm cannot verify their data\n";
        }
        text + &format!(
            "next: verify the known checksums, which clones and merges need: sdm domain check {name} --hash\n"
        )
    }
}

impl AcceptLuns {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::AcceptLunsRequest {
            header: Some(header.clone()),
            domain: parse_reference("DOMAIN", &self.domain)?,
            devices: parse_devices(context.printer, &self.device)?,
            clone: self.clone,
            lost: self.lost,
            from_pool_id: self.from_pool.unwrap_or_default(),
            no_sanlock: self.no_sanlock,
            reconcile: true,
        };
        task::require_tasks(context, "changes of LUNs").await?;
        let survey = match survey(context, &request).await {
            // The LUNs of a repeated request have their new identity by now.
            Err(_) if self.change.mutation.is_repetition() && !header.dry_run => v1::SurveyLunsResponse::default(),
            result => result?,
        };
        let mut accepted = Accepted { dry_run: header.dry_run, survey, ..Accepted::default() };
        let accept = async |link| DomainServiceClient::new(link).accept_luns(request.clone()).await;
        if header.dry_run {
            plan_of(context.cluster.call(accept).await?)?;
            return context.printer.print(&accepted);
        }
        accepted.transaction = self.change.submit(context, &header, &format!("accept {}", self.domain), accept).await?;
        let Some(outcome) = accepted.transaction.as_ref().and_then(|txn| txn.outcome.clone()) else {
            return context.printer.print(&accepted);
        };
        let task = accepted.transaction.as_mut().and_then(|txn| txn.task.as_mut());
        if let Some(task) = task {
            notes::warn(context, &task.notes);
            accepted.recovered = std::mem::take(&mut task.recovered);
        }
        context.in_flight.set(Begun::Change(format!("sdm domain show {}", shell_word(&self.domain))));
        accepted.domain = Some(await_probe(context, &outcome.domain_id).await?);
        context.printer.print(&accepted)?;
        let is_complete = accepted.recovered.iter().all(is_settled);
        Ok(if is_complete { ExitCode::Done } else { ExitCode::from(Class::Precondition) })
    }
}

async fn survey(context: &Context, accept: &v1::AcceptLunsRequest) -> Result<v1::SurveyLunsResponse, Failure> {
    let request = v1::SurveyLunsRequest { accept: Some(accept.clone()) };
    let ask = async |link| DomainServiceClient::new(link).survey_luns(request.clone()).await;
    let mut stream = context.cluster.call(ask).await?;
    let mut survey = v1::SurveyLunsResponse::default();
    while let Some(page) = stream.message().await.map_err(|status| Failure::from(from_status(&status)))? {
        survey.luns.extend(page.luns);
        survey.disks.extend(page.disks);
        survey.interrupted |= page.interrupted;
    }
    Ok(survey)
}

/// The next command needs a worker that reaches the domain.
async fn await_probe(context: &Context, id: &str) -> Result<v1::Domain, Failure> {
    let deadline = tokio::time::Instant::now() + REACHED_WITHIN;
    loop {
        let domain = domain_of(context, id).await?;
        if !domain.workers.is_empty() || tokio::time::Instant::now() >= deadline {
            return Ok(domain);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
