//! `sdm vm clone`: clones the disks of a VM, and defines a VM with an identity of its own on them.
//!
//! - `source`: what is cloned.
//! - `seed`: the disk that configures cloud-init.

mod seed;
mod source;

use super::definitions;
use super::notes;
use super::start;
use crate::commands::ImportDisk;
use crate::commands::common::JobMutation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::txn::remembered_transaction;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_vm_xml as xml;
use seed::Seed;
use seed::SeedOptions;
use serde::Serialize;
use source::Source;
use source::SourceDisk;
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
    #[command(flatten)]
    seed: SeedOptions,
    #[command(flatten)]
    mutation: JobMutation,
}

/// One new VM, which has passed its dry runs.
#[derive(Serialize)]
struct NewVm {
    vm: String,
    /// In the order of the source's disks.
    disks: Vec<String>,
    seed: Option<String>,
    #[serde(skip)]
    request: v1::DefineVmRequest,
}

#[derive(Serialize)]
struct Clones {
    clones: Vec<NewVm>,
    dry_run: bool,
}

impl Report for Clones {
    fn text(&self) -> String {
        let verb = if self.dry_run { "would create" } else { "created" };
        let mut text = String::new();
        for clone in &self.clones {
            let disks: Vec<&str> = clone.disks.iter().chain(&clone.seed).map(String::as_str).collect();
            text += &format!("{verb} VM {} with {}\n", clone.vm, disks.join(", "));
        }
        match self.clones.first() {
            Some(first) if !self.dry_run => {
                format!("{text}next, on the host that is to run it: sdm vm start {}\n", first.vm)
            }
            Some(_) | None => {
                format!("{text}dry run: nothing was changed; the space was checked for each disk, not for their sum\n")
            }
        }
    }
}

impl CloneVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let dry_run = self.mutation.header()?.dry_run;
        let names = self.new_names()?;
        let seed = self.seed.read(names.len())?;
        notes::warn(context, &seed.warnings(names.len()));
        let domain = parse_optional_reference("--to", self.to.as_deref())?;
        require_level(context, "clones of VMs", LEVEL_10).await?;
        let mut source = Source::read(context, &self).await?;
        if source.disks.is_empty() {
            let message = "the VM writes no disk of the catalog, so there is nothing to clone";
            let hint = "name a disk with <disk><source sdm='DISK'/></disk>";
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint).into());
        }
        if !self.has_begun(context, &names[0]).await?
            && let Some(name) = start::vm_name(&self.source)
        {
            source.require_stopped(context, name).await?;
        }
        // With the original's seed, the guest would keep the original's host name and SSH host keys.
        let had_seed = xml::seed_disk(&source.xml).is_some();
        if had_seed {
            source.notes.push("not cloned: the cloud-init seed; each clone has a new one".to_owned());
        }
        let seed = (had_seed || self.seed.is_requested()).then_some(seed);
        let cloner = Cloner { context, options: &self, source, seed, domain };
        let mut clones = Vec::new();
        for name in &names {
            clones.push(cloner.plan(name).await?);
        }
        if !dry_run {
            cloner.create_all(&clones).await?;
        }
        notes::print(context, Some(Clones { clones, dry_run }), cloner.source.notes)
    }

    fn new_names(&self) -> Result<Vec<String>, Refusal> {
        let mut names = Vec::new();
        for (position, name) in self.names.iter().enumerate() {
            if self.names[..position].contains(name) {
                let message = format!("the name {name} is given twice");
                return Err(Refusal::new(Class::Invalid, Reason::BadName, message).hint("give each clone its own name"));
            }
            let name = parse_name("NAME", name)?;
            match self.count {
                Some(count) => names.extend((1..=count).map(|number| format!("{name}-{number}"))),
                None => names.push(name.into()),
            }
        }
        Ok(names)
    }

    /// Whether an earlier command with this request id has begun the clone.
    async fn has_begun(&self, context: &Context, vm: &str) -> Result<bool, Refusal> {
        let id = self.mutation.named_part(&disk_name(vm, 1))?.header()?.request_id;
        Ok(self.mutation.is_repetition() && remembered_transaction(context, &id).await.is_some())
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

struct Cloner<'c> {
    context: &'c Context,
    options: &'c CloneVm,
    /// It has at least one disk.
    source: Source,
    seed: Option<Seed>,
    /// Empty for the domain of each source.
    domain: String,
}

impl Cloner<'_> {
    async fn plan(&self, name: &str) -> Result<NewVm, Failure> {
        let disks: Vec<String> = (1..=self.source.disks.len()).map(|number| disk_name(name, number)).collect();
        let mut seed_name = None;
        if let Some(seed) = &self.seed {
            seed.hostname(name)?;
            seed_name = Some(format!("{name}-seed"));
        }
        let new_names = self.source.disks.iter().map(|own| own.reference.clone()).zip(disks.clone()).collect();
        let xml =
            xml::clone_definition(&self.source.xml, name, &new_names, seed_name.as_deref()).map_err(Refusal::from)?;
        let request = v1::DefineVmRequest { header: None, xml, only_new: true, firmware: self.source.firmware.clone() };
        let clone = NewVm { vm: name.to_owned(), disks, seed: seed_name, request };
        // A repetition finds the names taken by its first run.
        if !self.options.has_begun(self.context, name).await? {
            self.check(&clone).await.map_err(with_name_hint)?;
        }
        Ok(clone)
    }

    async fn check(&self, clone: &NewVm) -> Result<(), Failure> {
        // If another VM has a disk of the same name, the dry run of that disk has the better hint.
        if let Err(failure) = definitions::check_new(self.context, &clone.request).await
            && failure.refusal.reason != Reason::DiskInDefinition
        {
            return Err(failure);
        }
        let dry_run = v1::MutationHeader { dry_run: true, ..self.options.mutation.header()? };
        for (source, name) in self.source.disks.iter().zip(&clone.disks) {
            self.send(source, name, dry_run.clone()).await?;
        }
        if let Some(seed) = &clone.seed {
            definitions::check_new_disk(self.context, seed, self.seed_domain()).await?;
        }
        Ok(())
    }

    fn seed_domain(&self) -> &str {
        if self.domain.is_empty() { &self.source.disks[0].disk.domain_id } else { &self.domain }
    }

    /// After a failure, the complete clones stay.
    async fn create_all(&self, clones: &[NewVm]) -> Result<(), Failure> {
        for (position, clone) in clones.iter().enumerate() {
            let mut created = Vec::new();
            let Err(failure) = self.create(clone, &mut created).await else { continue };
            definitions::discard_disks(self.context, created, "the clone of its VM failed").await;
            if position > 0 {
                let names: Vec<&str> = clones[..position].iter().map(|done| done.vm.as_str()).collect();
                self.context.printer.warn(&format!("only these VMs were created: {}", names.join(", ")), "");
            }
            return Err(failure);
        }
        Ok(())
    }

    /// `created` gets the id of each new disk. It lacks those of an earlier command with the same request id, which may
    /// have been written since.
    async fn create(&self, clone: &NewVm, created: &mut Vec<String>) -> Result<(), Failure> {
        let mutation = &self.options.mutation;
        for (source, name) in self.source.disks.iter().zip(&clone.disks) {
            let part = mutation.named_part(name)?;
            let is_new = !definitions::has_committed(self.context, &part).await?;
            let header = part.header()?;
            let label = format!("clone {} to {name}", source.disk.disk);
            let ask = self.send(source, name, header.clone());
            let txn = <Change>::default().submit_call(self.context, &header, &label, ask).await?;
            if is_new && let Some(outcome) = txn.and_then(|txn| txn.outcome) {
                created.push(outcome.disk_id);
            }
        }
        let header = mutation.named_part(&format!("vm/{}", clone.vm))?.header()?;
        if let (Some(seed), Some(name)) = (&self.seed, &clone.seed) {
            let part = mutation.named_part(name)?;
            let is_new = !definitions::has_committed(self.context, &part).await?;
            let image = seed.image(&clone.vm, &header.request_id)?;
            let import = ImportDisk::raw(image.path().to_owned(), name, self.seed_domain()).with_mutation(part);
            let imported = import.import(self.context).await?;
            if is_new && let Some(outcome) = imported.and_then(|imported| imported.transaction.outcome) {
                created.push(outcome.disk_id);
            }
        }
        let header = v1::MutationHeader { limit_bytes_per_second: 0, ..header };
        definitions::define(self.context, &Change::default(), &clone.request, header).await.map(drop)
    }

    async fn send(
        &self,
        source: &SourceDisk,
        name: &str,
        header: v1::MutationHeader,
    ) -> Result<v1::CloneDiskResponse, sdm_client::Error> {
        let cluster = &self.context.cluster;
        let header = Some(header);
        let disk = source.disk.disk_id.clone();
        let name = name.to_owned();
        let snapshot = source.snapshot.clone();
        if self.domain.is_empty() {
            let kind = self.options.kind().into();
            let request = v1::CloneDiskRequest { header, disk, name, snapshot, kind, ..Default::default() };
            return cluster.call(async |link| services::disks(link).clone_disk(request.clone()).await).await;
        }
        let to_domain = self.domain.clone();
        let request =
            v1::CopyDiskRequest { header, disk, name, snapshot, to_domain, collapse: true, ..Default::default() };
        let copy = cluster.call(async |link| services::disks(link).copy_disk(request.clone()).await).await?;
        Ok(v1::CloneDiskResponse { transaction: copy.transaction, plan: copy.plan, ..Default::default() })
    }
}

fn disk_name(vm: &str, number: usize) -> String {
    format!("{vm}-disk{number}")
}

fn with_name_hint(mut failure: Failure) -> Failure {
    if failure.refusal.reason == Reason::DiskExists {
        failure.refusal.hint = "choose another name for the VM, or rename that disk: sdm disk rename DISK NAME".into();
    } else if failure.refusal.reason == Reason::VmExists {
        failure.refusal.hint = "choose another name; to add to a series, list the new names instead of --count".into();
    }
    failure
}
