//! `sdm vm adopt`: copies a stopped VM of this host's libvirt into the cluster, with the task of an import.
//!
//! - `original`: reads and checks the VM, and guards it against a start.
//! - `disks`: finds the files of its disks.

mod disks;
mod original;

use super::build;
use super::definitions;
use super::import::firmware;
use super::notes;
use super::vm_of;
use crate::commands::common::JobMutation;
use crate::commands::common::submit::plan_of;
use crate::commands::common::task;
use crate::commands::common::task::UploadStep;
use crate::commands::common::wait_for_outcome;
use crate::commands::disk::target_domain;
use crate::commands::domain::domain_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use clap::Args;
use disks::AdoptedDisk;
use original::NEEDED_BY_HOSTS;
use original::Original;
use sdm_host_io::runs::adoption::guard_path;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_vm_xml as xml;
use sdm_vm_xml::Omission;
use serde::Serialize;

const OVERSIZED_HINT: &str =
    "copy the disks with `sdm disk import`, and define the VM with an <nvram> on shared storage: sdm vm define FILE";

#[derive(Args, Debug)]
#[command(
    after_help = "Run it as root on the VM's host. The original keeps its definition and its files, but no longer \
    starts.\n\nExample: sdm vm adopt web --domain nfs1"
)]
pub struct AdoptVm {
    /// The VM's name or UUID in libvirt
    vm: String,
    /// Name or id of the domain for the disks [default: the only domain]
    #[arg(long, alias = "to")]
    domain: Option<String>,
    /// Convert the disks to qcow2, so that a block domain stores only their data; this needs room for that data in TMPDIR
    #[arg(long)]
    thin: bool,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Serialize)]
struct Adopted {
    /// Null after a dry run.
    task_id: Option<String>,
    vm: String,
    disks: Vec<String>,
    firmware: Vec<String>,
    /// The file that keeps the original from starting.
    guard: String,
}

impl Report for Adopted {
    fn text(&self) -> String {
        let mut parts = self.disks.clone();
        parts.extend(self.firmware.iter().map(|part| format!("the {part} state")));
        let what = one_line(&format!("VM {} with {}", self.vm, parts.join(", ")));
        if self.task_id.is_none() {
            return format!("would adopt {what}\ndry run: nothing was changed\n");
        }
        let next = build::start_hint(&one_line(&shell_word(&self.vm)));
        format!("adopted {what}\nthe original is unchanged, and does not start while {} exists\n{next}", self.guard)
    }
}

impl AdoptVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.mutation.header()?;
        task::require_tasks(context, "adoptions of VMs").await?;
        let domain = target_domain(context, self.domain.as_deref()).await?;
        let original = Original::read(&self.vm).await?;
        let mut notes = original.notes().await?;
        let disks = disks::find(context, &original, self.thin, &mut notes).await?;
        let names = disks.iter().map(|disk| (disk.device.clone(), disk.request.name.clone())).collect();
        let text = xml::adopted_definition(&original.xml, &names).map_err(Refusal::from)?;
        require_startable(&text, domain_of(context, &domain).await?.block.is_some())?;
        notes.extend(xml::omissions(&text).iter().map(host_note));
        let files = original.firmware(&mut notes)?;
        let request = v1::ImportVmRequest {
            source_fingerprint: String::new(),
            header: None,
            xml: text,
            firmware: firmware::encode(&files).map_err(|refusal| refusal.hint(OVERSIZED_HINT))?.to_wire(),
            domain,
            disks: disks.iter().map(|disk| disk.request.clone()).collect(),
        };
        let send = async |header| {
            context.cluster.import_vm(&v1::ImportVmRequest { header: Some(header), ..request.clone() }).await
        };
        let plan = send(v1::MutationHeader { dry_run: true, ..header.clone() }).await;
        notes::warn(context, &plan_of(plan.map_err(|error| with_name_hint(error.into()))?)?.warnings);

        let mut task_id = None;
        if !header.dry_run {
            let is_new_guard = original.guard()?;
            let copied = async {
                original.require_unchanged(&files).await?;
                self.copy(context, &header, send(header.clone()), &disks).await
            };
            match copied.await {
                Ok(txn) => task_id = Some(txn.id),
                Err(failure) if is_new_guard => return Err(release(context, &original, failure).await),
                Err(failure) => return Err(failure),
            }
        }
        definitions::warn_of_own_paths(context, &request.xml);
        let parts = request.firmware.iter().filter(|(_, text)| !text.is_empty()).map(|(part, _)| part.clone());
        let mut firmware: Vec<String> = parts.collect();
        firmware.sort();
        let guard = guard_path(original.id).display().to_string();
        let disks = request.disks.iter().map(|disk| disk.name.clone()).collect();
        notes::print(context, Some(Adopted { task_id, vm: original.name, disks, firmware, guard }), notes)
    }

    async fn copy(
        &self,
        context: &Context,
        header: &v1::MutationHeader,
        call: impl Future<Output = Result<v1::ImportVmResponse, sdm_client::Error>>,
        disks: &[AdoptedDisk],
    ) -> Result<v1::Transaction, Failure> {
        let txn = task::start(context, header, call).await?;
        let upload = async |step: UploadStep| disks[step.upload.position as usize].import().upload(context, step).await;
        task::upload_disks(context, &self.mutation, &txn, upload).await?;
        wait_for_outcome(&context.cluster, txn, "define the VM", context.printer.format).await
    }
}

/// Makes the checks of a start on the copy's definition, before anything blocks the original.
fn require_startable(definition: &str, is_block_domain: bool) -> Result<(), Refusal> {
    let filled = xml::Template::parse(definition)?.fill_with_placeholders(is_block_domain);
    xml::check_disks(&filled).map_err(|error| {
        let hint = format!("change the original with `virsh edit`: {}", error.hint);
        Refusal::from(error).hint(hint)
    })
}

fn host_note(omission: &Omission) -> String {
    format!("{NEEDED_BY_HOSTS}: {omission}")
}

fn with_name_hint(mut failure: Failure) -> Failure {
    if failure.refusal.reason == Reason::DiskExists {
        failure.refusal.hint = "rename that disk: sdm disk rename DISK NAME".into();
    } else if failure.refusal.reason == Reason::VmExists {
        failure.refusal.hint = "unless it is this VM, rename one of the two: virsh domrename VM NAME".into();
    }
    failure
}

/// Lets the original start again after a failure, unless the cluster may have its copy.
async fn release(context: &Context, original: &Original, mut failure: Failure) -> Failure {
    let guard = guard_path(original.id);
    let may_continue = matches!(failure.refusal.class, Class::Unavailable | Class::Timeout);
    let is_absent = async || {
        vm_of(context, &original.id.to_string()).await.is_err_and(|failure| failure.refusal.class == Class::NotFound)
    };
    if may_continue || !is_absent().await || std::fs::remove_file(&guard).is_err() {
        let hint = &failure.refusal.hint;
        failure.refusal.hint = format!("{hint}; the original does not start while {} exists", guard.display()).into();
    }
    failure
}
