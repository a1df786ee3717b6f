//! `sdm volume`: inspects and repairs single volumes of a disk.

use super::common::submit::Change;
use super::disk::DiskResult;
use super::disk::Verb;
use crate::commands::common::JobMutation;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::volume_service_client::VolumeServiceClient;
use serde::Serialize;
use uuid::Uuid;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum VolumeCommand {
    /// Show a volume, the disks that use it and its locations
    Show {
        /// Volume id (see `sdm disk tree`)
        volume: String,
    },
    /// Mark a volume illegal, so that operations that need it are refused
    SetIllegal(SetLegality),
    /// Mark a volume legal again
    SetLegal(SetLegality),
    /// Record the current hash and size of a volume whose file you changed on purpose
    Accept(AcceptVolume),
    /// Rewrite a disk's oVirt metadata (.meta) files, or its records and leases on a LUN
    Repair(RepairProjection),
}

#[derive(Args, Debug)]
pub struct SetLegality {
    /// Volume id (see `sdm disk tree`)
    volume: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Requires --reason. The transaction's history keeps the old and the new hash.\n\
    Example: sdm volume accept VOLUME --reason \"removed a stale bitmap with qemu-img\"")]
pub struct AcceptVolume {
    /// Volume id (see `sdm disk tree`)
    volume: String,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm volume repair web-01")]
pub struct RepairProjection {
    /// Disk name or id
    disk: String,
    #[command(flatten)]
    change: Change,
}

impl VolumeCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Show { volume } => show(context, &parse_volume(&volume)?).await,
            Self::SetIllegal(set) => set.run(context, false).await,
            Self::SetLegal(set) => set.run(context, true).await,
            Self::Accept(accept) => accept.run(context).await,
            Self::Repair(repair) => repair.run(context).await,
        }
    }
}

fn parse_volume(text: &str) -> Result<String, Refusal> {
    Uuid::try_parse(text).map(|id| id.hyphenated().to_string()).map_err(|_| {
        Refusal::new(Class::Invalid, Reason::BadVolumeId, format!("{text:?} is not a volume id: expected a UUID"))
            .hint("`sdm disk tree DISK` shows a disk's volume ids")
    })
}

impl SetLegality {
    async fn run(self, context: &Context, legal: bool) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        if header.reason.trim().is_empty() {
            let message = "changing a volume's legality requires a reason";
            let refusal = Refusal::new(Class::Invalid, Reason::ReasonMissing, message);
            return Err(refusal.hint("pass --reason TEXT").into());
        }
        let volume = parse_volume(&self.volume)?;
        let request = v1::SetVolumeLegalityRequest { header: Some(header.clone()), volume, legal };
        let set = async |link| VolumeServiceClient::new(link).set_volume_legality(request.clone()).await;
        let label = format!("change volume {}", self.volume);
        let ask = async {
            let response = context.cluster.call(set).await?;
            for warning in &response.warnings {
                context.printer.warn(warning, "");
            }
            Ok::<_, sdm_client::Error>(response)
        };
        let txn = self.change.submit_call(context, &header, &label, ask).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl AcceptVolume {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::AcceptVolumeRequest { header: Some(header.clone()), volume: parse_volume(&self.volume)? };
        let accept = async |link| VolumeServiceClient::new(link).accept_volume(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("accept volume {}", self.volume), accept).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl RepairProjection {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let disk = parse_reference("DISK", &self.disk)?;
        let request = v1::RepairProjectionRequest { header: Some(header.clone()), disk };
        let repair = async |link| VolumeServiceClient::new(link).repair_projection(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("repair {}", self.disk), repair).await?;
        let Some(txn) = txn else { return Ok(ExitCode::Done) };
        if txn.task.is_none() {
            let message = "below feature level 11 the repair is only requested, and a worker does it later";
            context.printer.warn(message, &format!("sdm disk verify {}", shell_word(&request.disk)));
        }
        context.printer.print(&RepairResult(DiskResult::of(context, Verb::Change, txn).await))
    }
}

#[derive(Serialize)]
struct RepairResult(DiskResult);

impl Report for RepairResult {
    fn text(&self) -> String {
        let Self(result) = self;
        let illegal = result.disk.as_ref().and_then(|disk| still_illegal_text(disk, &result.transaction));
        illegal.unwrap_or_else(|| result.text())
    }
}

/// Says what is left to do after a repair. `None` if the disk is legal.
fn still_illegal_text(disk: &v1::Disk, txn: &v1::Transaction) -> Option<String> {
    if disk.volumes.iter().all(|volume| volume.legal) {
        return None;
    }
    let mut text =
        format!("disk {} is still illegal, because a repair only rewrites its metadata{}\n", disk.name, txn.mark());
    for v1::Volume { id, illegal_because, .. } in disk.volumes.iter().filter(|volume| !volume.legal) {
        if !illegal_because.is_empty() {
            text += &format!("volume {id}: {}\n", one_line(illegal_because));
        }
        text += &format!("next, if the volume's data is intact: sdm volume set-legal {id} --reason TEXT\n");
    }
    Some(text)
}

async fn show(context: &Context, volume: &str) -> Result<ExitCode, Failure> {
    let request = v1::GetVolumeRequest { volume: volume.to_owned() };
    let get = async |link| services::volumes(link).get_volume(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing = || Failure::new(Class::NotFound, Reason::VolumeNotFound, format!("there is no volume {volume}"));
    answer.volume.as_ref().ok_or_else(missing)?;
    context.printer.print(&answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_names_the_volumes_that_stay_illegal() {
        let volume = |id: &str, legal| v1::Volume { id: id.to_owned(), legal, ..Default::default() };
        let txn = v1::Transaction::default();
        let mut disk = v1::Disk { volumes: vec![volume("base", true)], ..Default::default() };
        assert_eq!(still_illegal_text(&disk, &txn), None);
        disk.volumes.push(volume("leaf", false));
        let text = still_illegal_text(&disk, &txn).unwrap();
        assert!(text.contains("set-legal leaf") && !text.contains("base"), "{text}");
    }
}
