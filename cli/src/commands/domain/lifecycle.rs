//! `sdm domain maintenance`, `activate`, `rename`, `detach`, `delete`, `forget` and `attach`.

use super::DomainResult;
use super::devices::parse_devices;
use super::domain_of;
use super::sanlock::LEAVING_PENDING;
use super::sanlock::SanlockOptions;
use super::sanlock::require_sanlock_level;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::disk::disks_in;
use crate::commands::status::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::plural;
use crate::values::parse_absolute_path;
use crate::values::parse_name;
use crate::values::parse_reference;
use crate::values::split_domain_directory;
use crate::views::AttachPlanView;
use crate::views::TransactionText;
use clap::Args;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::names::is_device_path;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use serde::Serialize;
use std::cell::RefCell;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm domain maintenance nfs1 --reason \"new switch\"")]
pub struct MaintainDomain {
    /// Domain name or id
    domain: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct ActivateDomain {
    /// Domain name or id
    domain: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm domain rename nfs1 archive")]
pub struct RenameDomain {
    /// Domain name or id
    domain: String,
    /// New name
    name: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct RemoveDomain {
    /// Domain name or id
    domain: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct ForgetDomain {
    /// Domain name or id
    domain: String,
    /// Repeat the domain's name or id to confirm; this cannot be undone
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm domain attach /mnt/nfs1/6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11 --name archive")]
pub struct AttachDomain {
    /// The domain's directory, PATH/ID, or a PATH that holds only one domain
    #[arg(value_name = "DIR", required_unless_present = "device")]
    directory: Option<String>,
    /// LUN of a block domain, by a path that is the same on every host; repeat it for each LUN
    #[arg(long, value_name = "PATH", conflicts_with = "local")]
    device: Vec<String>,
    /// Allow a path that is not at or beneath a mount point
    #[arg(long)]
    local: bool,
    /// Name of the domain in this cluster [default: its previous name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Add this prefix to the names of all its disks
    #[arg(long, value_name = "TEXT")]
    rename_prefix: Option<String>,
    /// Take a domain that still names this oVirt pool, because its engine is lost; stop the pool's hosts and VMs first
    #[arg(long, value_name = "POOL_UUID")]
    from_pool: Option<String>,
    #[command(flatten)]
    sanlock: SanlockOptions,
    /// Turn SANLock off, even if it was on when the domain was detached
    #[arg(long, conflicts_with = "sanlock")]
    no_sanlock: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct MaintenanceResult {
    transaction: v1::Transaction,
    domain: String,
    /// Operations in the domain that are allowed to finish.
    still_running: Vec<v1::Blocker>,
}

impl Report for MaintenanceResult {
    fn text(&self) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let domain = &self.domain;
        let mark = self.transaction.mark();
        let mut text = format!("domain {domain} is in maintenance and accepts no new operations{mark}\n");

        let next = format!(
            "next: sdm domain detach {domain}; to resume: sdm domain activate {domain}; if the storage is \
                 permanently lost: sdm domain forget {domain} --reason TEXT --confirm {domain}\n"
        );
        if self.still_running.is_empty() {
            return text + "no operations are running in the domain\n" + &next;
        }
        text.push_str("still active (not interrupted):\n");
        for at in &self.still_running {
            text.push_str(&format!("  {} {}: {}\n", at.kind, at.id, crate::output::one_line(&at.description)));
        }
        text + &next
    }
}

#[derive(Serialize)]
struct RemovalResult {
    transaction: v1::Transaction,
    domain: String,
    #[serde(flatten)]
    storage: Storage,
    hint: String,
}

/// Where a domain's data is. It is empty for a repeated request that has already removed the domain.
#[derive(Default, Serialize)]
struct Storage {
    /// A file domain's directory, PATH/ID.
    #[serde(rename = "folder")]
    directory: String,
    /// A block domain's LUNs.
    devices: Vec<String>,
    #[serde(skip)]
    is_local: bool,
    #[serde(skip)]
    has_sanlock: bool,
}

impl Storage {
    async fn of(context: &Context, reference: &str) -> Self {
        let Ok(domain) = domain_of(context, reference).await else { return Self::default() };
        let has_sanlock = domain.sanlock.is_some();
        match domain.block {
            Some(block) => {
                let devices = block.luns.into_iter().map(|lun| lun.path).collect();
                Self { devices, has_sanlock, ..Self::default() }
            }
            None => {
                let directory = format!("{}/{}", domain.path.trim_end_matches('/'), domain.id);
                Self { directory, devices: Vec::new(), is_local: domain.local, has_sanlock }
            }
        }
    }

    fn is_block(&self) -> bool {
        !self.devices.is_empty()
    }
}

impl Report for RemovalResult {
    fn text(&self) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let place = match (self.storage.directory.as_str(), self.storage.is_block()) {
            (_, true) => format!("; it was on {}", self.storage.devices.join(", ")),
            ("", false) => String::new(),
            (directory, false) => format!("; its directory is {directory}"),
        };
        let leaving = if self.storage.has_sanlock { LEAVING_PENDING } else { "" };
        format!(
            "domain {} was removed from this cluster{place}{}\n{leaving}{}\n",
            self.domain,
            self.transaction.mark(),
            self.hint
        )
    }
}

impl MaintainDomain {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        let request = v1::MaintainDomainRequest { header: Some(header.clone()), domain };
        let running = RefCell::new(Vec::new());
        let maintain = async |link| DomainServiceClient::new(link).maintain_domain(request.clone()).await;
        let ask = async {
            let answer = context.cluster.call(maintain).await?;
            running.replace(answer.still_running.clone());
            Ok(answer)
        };
        let label = format!("put {} into maintenance", self.domain);
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        let still_running = running.take();

        context.printer.print(&MaintenanceResult { transaction: txn, domain: self.domain, still_running })
    }
}

impl ActivateDomain {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        let request = v1::ActivateDomainRequest { header: Some(header.clone()), domain: domain.clone() };
        let activate = async |link| DomainServiceClient::new(link).activate_domain(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("activate {}", self.domain), activate).await?;
        DomainResult::print(context, txn, &domain).await
    }
}

impl RenameDomain {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let new_name: String = parse_name("NAME", &self.name)?.into();
        let request = v1::RenameDomainRequest {
            header: Some(header.clone()),
            domain: parse_reference("DOMAIN", &self.domain)?,
            new_name: new_name.clone(),
        };
        let rename = async |link| DomainServiceClient::new(link).rename_domain(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("rename {}", self.domain), rename).await?;
        DomainResult::print(context, txn, &new_name).await
    }
}

impl RemoveDomain {
    pub(crate) async fn detach(self, context: &Context) -> Result<ExitCode, Failure> {
        // At a terminal, the warnings come before the question. A script without --yes is refused without a call.
        if self.confirmed.prompts() {
            self.warn_of_detach(context).await?;
        }
        let (header, domain, storage) = self.begin(context, "detach").await?;
        if !self.confirmed.prompts() {
            self.warn_of_detach(context).await?;
        }
        let request = v1::DetachDomainRequest { header: Some(header.clone()), domain };
        let detach = async |link| DomainServiceClient::new(link).detach_domain(request.clone()).await;
        let label = format!("detach {}", self.domain);
        let Some(txn) = self.change.submit(context, &header, &label, detach).await? else { return Ok(ExitCode::Done) };
        let local = if storage.is_local { " --local" } else { "" };
        let place = if storage.is_block() {
            let options: Vec<_> =
                storage.devices.iter().map(|device| format!("--device {}", shell_word(device))).collect();
            options.join(" ")
        } else {
            format!("{}{local}", shell_word(&storage.directory))
        };
        let hint = format!("to attach it to this or another cluster, run: sdm domain attach {place}");
        context.printer.print(&RemovalResult { transaction: txn, domain: self.domain, storage, hint })
    }

    /// Shows the warnings of a dry run, which name the VMs that lose disks, and the disks that oVirt could not use.
    async fn warn_of_detach(&self, context: &Context) -> Result<(), Failure> {
        let header = self.change.mutation.header()?;
        if header.dry_run {
            return Ok(());
        }
        let header = Some(v1::MutationHeader { dry_run: true, ..header });
        let request = v1::DetachDomainRequest { header, domain: parse_reference("DOMAIN", &self.domain)? };
        let plan = async |link| DomainServiceClient::new(link).detach_domain(request.clone()).await;
        // The detach itself reports a refusal. The plan of a repeated request has no log entries.
        let plan = context.cluster.call(plan).await.ok().and_then(|answer| answer.plan);
        let warnings = plan.filter(|plan| plan.log_entries > 0).map(|plan| plan.warnings).unwrap_or_default();
        let hint = "this matters only if the domain goes to oVirt; run these commands while it is attached and active";
        for (number, warning) in (1..).zip(&warnings) {
            let is_last_for_ovirt = number == warnings.len() && warning.contains("oVirt");
            context.printer.warn(warning, if is_last_for_ovirt { hint } else { "" });
        }
        Ok(())
    }

    pub(crate) async fn delete(self, context: &Context) -> Result<ExitCode, Failure> {
        let (header, domain, storage) = self.begin(context, "delete").await?;
        let request = v1::DeleteDomainRequest { header: Some(header.clone()), domain };
        let delete = async |link| DomainServiceClient::new(link).delete_domain(request.clone()).await;
        let label = format!("delete {}", self.domain);
        let Some(txn) = self.change.submit(context, &header, &label, delete).await? else { return Ok(ExitCode::Done) };
        let what = if storage.is_block() { "volume group, without erasing old data" } else { "directory" };
        let hint = format!("garbage collection will delete the {what}; to delete it now, run: sdm gc run");
        context.printer.print(&RemovalResult { transaction: txn, domain: self.domain, storage, hint })
    }

    /// Asks for confirmation. Returns the header, the domain reference, and the domain's storage.
    async fn begin(&self, context: &Context, verb: &str) -> Result<(v1::MutationHeader, String, Storage), Failure> {
        let header = self.change.mutation.header()?;
        let reference = parse_reference("DOMAIN", &self.domain)?;
        // Prompt before connecting, because a member closes idle connections.
        if !header.dry_run && !self.change.mutation.is_repetition() {
            self.confirmed.require(&format!("{verb} domain {}", self.domain), &self.domain).await?;
        }
        let storage = Storage::of(context, &reference).await;
        Ok((header, reference, storage))
    }
}

impl ForgetDomain {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        let name = &self.domain;
        if !header.dry_run && self.confirm.as_ref() != Some(name) {
            let message = match &self.confirm {
                None => format!(
                    "refusing to forget domain {name} and its disks without confirmation: this cannot be undone"
                ),
                Some(other) => {
                    format!("refusing to forget domain {name}: --confirm names {other} instead; nothing was changed")
                }
            };
            return Err(Refusal::new(Class::Invalid, Reason::ConfirmationNeeded, message)
                .hint(format!(
                    "to see what would be removed, run: sdm domain forget {name} --dry-run; then run: sdm \
                         domain forget {name} --reason TEXT --confirm {name}"
                ))
                .into());
        }
        let storage = Storage::of(context, &domain).await;
        let request = v1::ForgetDomainRequest { header: Some(header.clone()), domain };
        let forget = async |link| DomainServiceClient::new(link).forget_domain(request.clone()).await;
        let label = format!("forget {name}");
        let Some(txn) = self.change.submit(context, &header, &label, forget).await? else { return Ok(ExitCode::Done) };
        let cleanup = if storage.is_block() {
            "wipe the LUNs before you use them again"
        } else {
            "remove the directory manually once you need none of its data"
        };
        let hint = format!("the storage was not touched; if it comes back, this cluster ignores it, so {cleanup}");
        context.printer.print(&RemovalResult { transaction: txn, domain: self.domain, storage, hint })
    }
}

impl AttachDomain {
    /// The directory or the first LUN, as it was typed.
    fn place(&self) -> &str {
        self.directory.as_ref().or(self.device.first()).map_or("", String::as_str)
    }

    fn resolve(&self, context: &Context, header: &v1::MutationHeader) -> Result<v1::AttachDomainRequest, Failure> {
        let is_block = !self.device.is_empty() || is_device_path(self.place());
        let devices: Vec<_> =
            if is_block { self.directory.iter().chain(&self.device).cloned().collect() } else { Vec::new() };
        let directory = if is_block { String::new() } else { parse_absolute_path("DIR", self.place())? };
        let (path, id) = split_domain_directory(&directory);
        let io_timeout_s = self.sanlock.resolve()?;
        Ok(v1::AttachDomainRequest {
            header: Some(header.clone()),
            devices: parse_devices(context.printer, &devices)?,
            path,
            domain_id: id,
            local: self.local,
            name: self
                .name
                .as_deref()
                .map(|name| parse_name("--name", name))
                .transpose()?
                .map_or_else(String::new, Into::into),
            rename_prefix: self.rename_prefix.clone().unwrap_or_default(),
            sanlock: if self.no_sanlock { Some(false) } else { io_timeout_s.map(|_| true) },
            io_timeout_s: io_timeout_s.unwrap_or_default(),
            from_pool_id: self.from_pool.as_deref().unwrap_or_default().trim().to_owned(),
        })
    }

    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        self.attach(context).await.map_err(|mut failure| {
            // The member recognizes a LUN only by a path under /dev.
            let kind = Path::new(self.place()).metadata().map(|metadata| metadata.file_type());
            let is_about_path =
                failure.refusal.class != Class::Unavailable && self.device.is_empty() && !is_device_path(self.place());
            if is_about_path && kind.is_ok_and(|kind| kind.is_file() || kind.is_block_device()) {
                let hint = "on this host the path is a file or a device; name the LUNs of a block domain with --device";
                failure.refusal.hint = hint.into();
            }
            failure
        })
    }

    async fn attach(&self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = self.resolve(context, &header)?;
        if !request.devices.is_empty() {
            require_level(context, "block domains", LEVEL_9).await?;
        }
        if request.sanlock == Some(true) {
            require_sanlock_level(context).await?;
        }
        let attach = async |link| DomainServiceClient::new(link).attach_domain(request.clone()).await;
        let label = format!("attach {}", self.place());
        let ask = context.cluster.call(attach);
        if header.dry_run && status_of(context).await?.feature_level >= LEVEL_8 {
            let plan = plan_of(ask.await?)?;
            // The plan for a request id that was already used has no steps.
            let images = if plan.steps.is_empty() { Vec::new() } else { survey(context, &request).await? };
            return context.printer.print(&AttachPlanView::new(plan, images));
        }
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        let id = txn.outcome.as_ref().map_or(&request.domain_id, |outcome| &outcome.domain_id);
        let domain = domain_of(context, id).await.ok();
        if let Some(domain) = &domain {
            warn_of_illegal_disks(context, &domain.id).await;
        }
        context.printer.print(&DomainResult { transaction: txn, domain })
    }
}

async fn survey(context: &Context, attach: &v1::AttachDomainRequest) -> Result<Vec<v1::SurveyedImage>, Failure> {
    let request = v1::SurveyDomainRequest { attach: Some(attach.clone()) };
    let ask = async |link| DomainServiceClient::new(link).survey_domain(request.clone()).await;
    let mut stream = context.cluster.call(ask).await?;
    let mut images = Vec::new();
    while let Some(page) = stream.message().await.map_err(|status| Failure::from(from_status(&status)))? {
        images.extend(page.images);
    }
    Ok(images)
}

/// An attach marks each disk illegal that oVirt left incomplete, or whose change it cannot adopt.
async fn warn_of_illegal_disks(context: &Context, domain: &str) {
    let Ok(disks) = disks_in(context, domain, &[]).await else { return };
    let illegal: Vec<_> = disks.items.iter().filter(|disk| !disk.is_legal()).collect();
    if let Some(first) = illegal.first() {
        let what = format!("the domain has {} that cannot be used", plural(illegal.len() as u64, "illegal disk"));
        let hint = format!("`sdm disk list --domain {domain}` lists them, and `sdm explain {}` says why", first.id);
        context.printer.warn(&what, &hint);
    }
}
