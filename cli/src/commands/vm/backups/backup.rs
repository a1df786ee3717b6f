//! `sdm vm backup`: makes a point of a VM, or changes the schedule of one VM or of all.

use super::backups_of;
use super::everything;
use super::require_backups;
use crate::commands::common::Mutation;
use crate::commands::common::submit::Change;
use crate::commands::common::wait_for_outcome;
use crate::commands::domain::domain_of;
use crate::commands::replica::settings::Settings;
use crate::commands::replica::settings::names;
use crate::commands::replica::settings::own_zone;
use crate::commands::replica::tasks::SyncReplica;
use crate::commands::vm::definitions;
use crate::commands::vm::notes;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::views::TransactionText;
use crate::views::backup_settings_text;
use crate::views::policy_text;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::time::Duration;

/// How often a command looks for the replica that the leader is about to create.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
#[command(
    after_help = "Without a schedule or another setting, the command makes a point now. A VM with its own settings \
    no longer follows those of all VMs.\n\n\
    Examples: sdm vm backup --all --to nas --at 02:00 --keep 3,7d,4w\n          \
    sdm vm backup web\n          \
    sdm vm backup db --every 1h --keep 24h,7d\n          \
    sdm vm backup scratch --off"
)]
pub struct BackUpVm {
    /// VM name or UUID
    #[arg(required_unless_present = "all", conflicts_with = "all", value_parser = NonEmptyStringValueParser::new())]
    vm: Option<String>,
    /// Every defined VM; with a schedule, also each future one
    #[arg(long)]
    all: bool,
    /// Name or id of the domain for the points [default: that of the VM's backup, or of all VMs]
    #[arg(long, value_name = "DOMAIN", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// End the scheduled backups, and keep their points
    #[arg(long, conflicts_with_all = ["to", "on"])]
    off: bool,
    /// Give the VM the schedule and the settings of all VMs again; with --all, resume that schedule
    #[arg(long, conflicts_with = "to")]
    on: bool,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct Scheduled {
    transaction: v1::Transaction,
    /// Null if the cluster has no policy for all VMs.
    policy: Option<v1::BackupPolicy>,
    /// Those of the VM. Empty for all VMs.
    replicas: Vec<v1::Replica>,
    #[serde(skip)]
    next: String,
}

impl Report for Scheduled {
    fn text(&self) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let mut text = self.transaction.done();
        if self.replicas.is_empty() && self.policy.is_some() {
            text += &policy_text(self.policy.as_ref());
        }
        for replica in &self.replicas {
            text += &format!("backup {} in {}: {}", replica.name, replica.domain, backup_settings_text(replica));
        }
        text + &self.next
    }
}

fn usage(message: impl Into<String>, hint: impl Into<String>) -> Failure {
    Refusal::new(Class::Invalid, Reason::Usage, message.into()).hint(hint.into()).into()
}

/// The VM's backups, once the policy for all VMs has created its replica or cannot.
pub(super) async fn settled_backups(context: &Context, vm: &str) -> Result<v1::GetVmBackupsResponse, Failure> {
    loop {
        let backups = backups_of(context, vm).await?;
        if backups.vm_id.is_empty() {
            let message = format!("VM {vm} was deleted, and only its backup is left");
            let hint = format!("sdm vm restore {}", shell_word(vm));
            return Err(Refusal::new(Class::NotFound, Reason::VmNotDefined, message).hint(hint).into());
        }
        if !backups.awaits_replica || backups.obstacle.is_some() {
            return Ok(backups);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The settings of a VM's first replica: the given ones, and otherwise those of all VMs.
fn with_defaults(given: v1::ReplicaSettings, shared: v1::ReplicaSettings) -> v1::ReplicaSettings {
    v1::ReplicaSettings {
        every_seconds: given.every_seconds.or(shared.every_seconds),
        at_seconds: given.at_seconds.or(shared.at_seconds),
        time_zone: given.time_zone.or(shared.time_zone).or_else(own_zone),
        keep: given.keep.or(shared.keep),
        limit_bytes_per_second: given.limit_bytes_per_second.or(shared.limit_bytes_per_second),
        anchor: given.anchor.or(shared.anchor),
        verify_every_seconds: given.verify_every_seconds.or(shared.verify_every_seconds),
        keep_replaced_seconds: given.keep_replaced_seconds.or(shared.keep_replaced_seconds),
        mirror_every_seconds: None,
    }
}

impl BackUpVm {
    pub(in crate::commands::vm) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let has_settings =
            self.settings.parse(true)? != v1::ReplicaSettings::default() || !self.settings.exclude.is_empty();
        if has_settings && (self.on || self.off) {
            return Err(usage("--on and --off take no other setting", "sdm vm backup --help"));
        }
        if self.all && !self.settings.exclude.is_empty() {
            return Err(usage("--exclude names disks of one VM", "to leave out a VM: sdm vm backup VM --off"));
        }
        self.settings.warn_of_minutes(context);
        require_backups(context).await?;
        match &self.vm {
            _ if self.on || self.off => self.change_policy(context, None).await,
            None if has_settings || self.to.is_some() => {
                let is_new = backups_of(context, "").await?.policy.is_none();
                if is_new && self.to.is_none() {
                    return Err(usage(
                        "the backups of all VMs need a domain",
                        "add --to DOMAIN; see `sdm domain list`",
                    ));
                }
                let mut settings = self.settings.parse(!is_new)?;
                if is_new {
                    settings.time_zone = settings.time_zone.or_else(own_zone);
                }
                self.change_policy(context, Some(settings)).await
            }
            None => everything::back_up(context, &self.change).await,
            Some(vm) => self.back_up_one(context, vm, has_settings).await,
        }
    }

    async fn change_policy(
        &self,
        context: &Context,
        settings: Option<v1::ReplicaSettings>,
    ) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::SetBackupPolicyRequest {
            header: None,
            to_domain: self.to.clone().unwrap_or_default(),
            settings,
            off: self.off,
            vm: self.vm.clone().unwrap_or_default(),
        };
        let send = async |header| {
            let request = v1::SetBackupPolicyRequest { header: Some(header), ..request.clone() };
            context.cluster.call(async |link| services::replicas(link).set_backup_policy(request.clone()).await).await
        };
        notes::warn(context, &definitions::warnings(&header, &send).await);
        let txn = self.change.submit_call(context, &header, "change the backups", send(header.clone())).await?;
        self.print(context, txn).await
    }

    async fn print(&self, context: &Context, txn: Option<v1::Transaction>) -> Result<ExitCode, Failure> {
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        let vm = self.vm.as_deref();
        let v1::GetVmBackupsResponse { policy, replicas, .. } = backups_of(context, vm.unwrap_or_default()).await?;
        let target = vm.map_or_else(|| "--all".to_owned(), |vm| shell_word(vm).to_string());
        let next = if self.off { String::new() } else { format!("for a backup now: sdm vm backup {target}\n") };
        context.printer.print(&Scheduled { transaction, policy, replicas, next })
    }

    /// The replica that the command means. `None` if it must create one.
    async fn replica<'b>(
        &self,
        context: &Context,
        backups: &'b v1::GetVmBackupsResponse,
    ) -> Result<Option<&'b v1::Replica>, Failure> {
        if let Some(to) = &self.to {
            let domain = domain_of(context, to).await?.name;
            return Ok(backups.replicas.iter().find(|replica| replica.domain == domain));
        }
        if let [first, _, ..] = &backups.replicas[..] {
            let message = format!("the VM has several backups, and this command uses the one in {}", first.domain);
            context.printer.warn(&message, "select another one with --to DOMAIN");
        }
        Ok(backups.replicas.first())
    }

    async fn back_up_one(&self, context: &Context, vm: &str, has_settings: bool) -> Result<ExitCode, Failure> {
        let backups = settled_backups(context, vm).await?;
        let header = self.change.mutation.header()?;
        let name = match (self.replica(context, &backups).await?, has_settings) {
            (Some(replica), true) => return self.change_settings(context, replica, header).await,
            (Some(replica), false) => replica.name.clone(),
            (None, _) if has_settings || header.dry_run => {
                let request = self.creation(&backups, header.clone(), has_settings)?;
                let create = async |link| services::replicas(link).create_replica(request.clone()).await;
                let txn = self.change.submit(context, &header, "create the backup", create).await?;
                return self.print(context, txn).await;
            }
            (None, _) => {
                // The command's request id belongs to its sync.
                let request = self.creation(&backups, Mutation::default().header()?, false)?;
                let create = async |link| services::replicas(link).create_replica(request.clone()).await;
                let txn = context.cluster.call(create).await?.transaction.unwrap_or_default();
                wait_for_outcome(&context.cluster, txn, "create the backup", context.printer.format).await?;
                if !backups.awaits_replica {
                    let hint = format!("to repeat it each night: sdm vm backup {} --at 02:00", shell_word(vm));
                    context.printer.warn("this backup has no schedule", &hint);
                }
                request.name
            }
        };
        SyncReplica { replica: name, compare: false, change: self.change.clone() }.run(context).await
    }

    fn creation(
        &self,
        backups: &v1::GetVmBackupsResponse,
        header: v1::MutationHeader,
        has_settings: bool,
    ) -> Result<v1::CreateReplicaRequest, Failure> {
        let policy = backups.policy.clone().unwrap_or_default();
        let to_domain = self.to.clone().unwrap_or(policy.domain);
        if to_domain.is_empty() {
            let hint = "add --to DOMAIN; or, for all VMs: sdm vm backup --all --to DOMAIN --at 02:00";
            return Err(usage(format!("VM {} has no backup yet, so it needs a domain", backups.vm), hint));
        }
        let mut shared = policy.settings.unwrap_or_default();
        // A single point starts no schedule, unless this replica takes the place of the one that the policy cannot create.
        if !has_settings && !backups.awaits_replica {
            shared.every_seconds = None;
        }
        Ok(v1::CreateReplicaRequest {
            header: Some(header),
            name: backups.new_replica_name.clone(),
            vm: backups.vm_id.clone(),
            to_domain,
            settings: Some(with_defaults(self.settings.parse(false)?, shared)),
            exclude: names(&self.settings.exclude),
            disks: Vec::new(),
        })
    }

    async fn change_settings(
        &self,
        context: &Context,
        replica: &v1::Replica,
        header: v1::MutationHeader,
    ) -> Result<ExitCode, Failure> {
        let request = v1::SetReplicaRequest {
            header: Some(header.clone()),
            replica: replica.name.clone(),
            settings: Some(self.settings.parse(replica.next_sync_in_ms.is_some())?),
            exclude: names(&self.settings.exclude),
            ..Default::default()
        };
        let set = async |link| services::replicas(link).set_replica(request.clone()).await;
        let txn = self.change.submit(context, &header, "change the backup", set).await?;
        self.print(context, txn).await
    }
}
