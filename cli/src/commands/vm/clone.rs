//! `sdm vm clone`: starts the task that clones the disks of a VM, and defines VMs with identities of their own on them.

use super::build;
use super::build::BuildOutcome;
use super::build::Built;
use super::build::NewVm;
use super::notes;
use super::seed;
use super::seed::SeedOptions;
use super::seed_warnings;
use super::settings::SettingOptions;
use super::settings::parse_amount;
use super::start;
use crate::commands::common::JobMutation;
use crate::commands::common::submit::Change;
use crate::commands::common::task;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Seed;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(
    after_help = "Snapshots and templates get linked clones, and other disks full ones.\n\nExample: sdm vm clone golden \
    web --count 3 --linked --ssh-key id_ed25519.pub"
)]
pub struct CloneVm {
    /// The name or UUID of a defined VM; or a file with a definition, whose disks may be templates
    #[arg(value_name = "VM_OR_FILE")]
    source: PathBuf,
    /// Name of each new VM; its disks are named NAME-disk1 and so on
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Create NAME-1 to NAME-N instead of NAME
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    count: Option<u16>,
    /// Clone the VM as it was at this snapshot; it may run meanwhile
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Clone this template instead of the VM's disk; can be repeated
    #[arg(long, value_name = "[DISK=]TEMPLATE")]
    template: Vec<String>,
    /// Share the source's volumes; a writable source gets one more layer
    #[arg(long, conflicts_with_all = ["full", "to"])]
    linked: bool,
    /// Copy all data and share nothing
    #[arg(long)]
    full: bool,
    /// Make full clones in this domain [default: each disk's own domain]
    #[arg(long, alias = "domain", value_name = "DOMAIN")]
    to: Option<String>,
    /// Copy the TPM with its keys, instead of creating a new one
    #[arg(long)]
    keep_tpm: bool,
    /// Grow the disk from which a clone boots to this size; a number without a unit means GiB
    #[arg(long, alias = "size", value_name = "SIZE", help_heading = "Hardware")]
    disk_size: Option<String>,
    #[command(flatten)]
    settings: SettingOptions,
    #[command(flatten)]
    seed: SeedOptions,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Serialize)]
struct Clones {
    /// Null after a dry run.
    task_id: Option<String>,
    clones: Vec<NewVm>,
    dry_run: bool,
    /// The space that the new disks would take; null unless this is a dry run.
    bytes: Option<u64>,
}

impl Report for Clones {
    fn text(&self) -> String {
        let text = build::text_of(&self.clones, self.bytes);
        match self.clones.first() {
            Some(first) if !self.dry_run => text + &build::start_hint(&first.vm),
            Some(_) | None => text,
        }
    }
}

impl CloneVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let names = self.new_names()?;
        let seed = self.seed.read(names.len())?;
        notes::warn(context, &seed_warnings::find(&seed, names.len()));
        let request = self.request(context, names, &seed).await?;
        task::require_tasks(context, "clones of VMs").await?;
        let send = async |header| {
            context.cluster.clone_vm(&v1::CloneVmRequest { header: Some(header), ..request.clone() }).await
        };
        let upload = async |step| seed::upload(context, &seed, step).await;
        let outcome = build::run(context, &self.change, send, |response| response.preview, upload).await;
        match outcome.map_err(|failure| self.with_series_hint(failure))? {
            BuildOutcome::Open(txn) => task::print_started(context, &txn),
            BuildOutcome::Ended(Built { task_id, vms, bytes, notes }) => {
                let dry_run = task_id.is_none();
                notes::print(context, Some(Clones { task_id, clones: vms, dry_run, bytes }), notes)
            }
        }
    }

    fn with_series_hint(&self, mut failure: Failure) -> Failure {
        if failure.refusal.reason == Reason::VmExists && self.count.is_some() {
            failure.refusal.hint =
                "choose another name; to add to a series, list the new names instead of --count".into();
        }
        failure
    }

    async fn request(&self, context: &Context, names: Vec<String>, seed: &Seed) -> Result<v1::CloneVmRequest, Refusal> {
        let (vm, xml) = match start::vm_name(&self.source) {
            Some(name) => (name.to_owned(), String::new()),
            None => (String::new(), start::read_file(&self.source).await?),
        };
        Ok(v1::CloneVmRequest {
            header: None,
            vm,
            xml,
            names,
            snapshot: self.snapshot.clone().unwrap_or_default(),
            templates: self.template.clone(),
            kind: self.kind().into(),
            to_domain: parse_optional_reference("--to", self.to.as_deref())?,
            keep_tpm: self.keep_tpm,
            seed: self.seed.is_requested().then(|| seed::request(seed)),
            settings: self.settings.read(context.printer)?,
            disk_size: parse_amount(context.printer, "--disk-size", self.disk_size.as_deref(), "G")?,
        })
    }

    fn new_names(&self) -> Result<Vec<String>, Refusal> {
        let mut names = Vec::new();
        for name in &self.names {
            let name = parse_name("NAME", name)?;
            match self.count {
                Some(count) => names.extend((1..=count).map(|number| format!("{name}-{number}"))),
                None => names.push(name.into()),
            }
        }
        Ok(names)
    }

    fn kind(&self) -> v1::CloneKind {
        if self.linked {
            v1::CloneKind::Linked
        } else if self.full {
            v1::CloneKind::Full
        } else {
            v1::CloneKind::Unspecified
        }
    }
}
