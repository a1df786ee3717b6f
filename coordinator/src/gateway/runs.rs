//! Proposes a worker's requests to begin and end runs, and converts its links and runs to wire messages.

use super::delivery::deliver;
use crate::consensus::core::Core;
use crate::consensus::core::Proposed;
use crate::request::call::Call;
use crate::request::stamps;
use futures_util::future::BoxFuture;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::guests::REPORT_ITEMS_MAX;
use sdm_proto::guests::ReserveReport;
use sdm_proto::ids::VolumeId;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::order::wire::decoded;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_proto::text::quoted;
use sdm_proto::vm::FIRMWARE_PARTS;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::MachineLayout;
use sdm_proto::vm::QemuBuild;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::GuestState;
use sdm_proto::wire::internal::v1::begin_run::Kind;
use sdm_proto::wire::internal::v1::run_request::Request;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use sdm_state::plan::vm::admission;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::ChainReport;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::HOST_RUN_DISKS_MAX;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::runs::RunDisk;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::sessions::Holder;
use std::collections::BTreeMap;
use std::str::FromStr;
use uuid::Uuid;

/// Several times as long as the names that distributions give their builds of QEMU.
const PACKAGE_CHARS_MAX: usize = 200;

/// Enough for a begin and an end of every VM of a host. The worker repeats a request that was dropped.
const QUEUED_MAX: usize = 2 * HOST_RUN_DISKS_MAX;

/// The paths of a disk's overlays are stored in its row. This is enough for a hundred default paths.
const OVERLAY_BYTES_MAX: usize = 16 << 10;

/// Longer than any name such as `vdaa`.
const DEVICE_BYTES_MAX: usize = 16;

/// The requests of one worker. They are proposed one at a time by rising sequence, because the state refuses a begin
/// that a later one has overtaken.
#[derive(Debug, Default)]
pub(super) struct RunQueue {
    waiting: BTreeMap<u64, Result<RunRequest, Refusal>>,
    proposing: Option<u64>,
}

impl RunQueue {
    pub(super) fn push(&mut self, message: v1::RunRequest) {
        if self.proposing != Some(message.sequence) && self.waiting.len() < QUEUED_MAX {
            self.waiting.insert(message.sequence, request(message.request));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.proposing.is_none()
    }

    /// The proposal of the next request, unless one is in flight.
    pub(super) fn next_delivery(
        &mut self,
        core: &Core,
        session: SessionRef,
    ) -> Option<BoxFuture<'static, v1::RunReply>> {
        let (sequence, request) = if self.proposing.is_some() { None } else { self.waiting.pop_first() }?;
        self.proposing = Some(sequence);
        let core = core.clone();
        Some(Box::pin(async move {
            let begun = if let Ok(RunRequest::Begin(begin)) = &request { Some(begin.vm) } else { None };
            let answer = match request {
                Ok(request) => {
                    let request = at_level(request, core.view().state.meta.feature_level);
                    match require_current_disks(&core, session, &request).await {
                        Ok(()) => deliver(core.clone(), Command::Run { session, sequence, request }).await,
                        Err(refusal) => Err(refusal),
                    }
                }
                Err(refusal) => Err(refusal),
            };
            let mut message = reply(sequence, answer);
            if let Some(vm) = begun
                && message.refused.is_none()
                && let Err(refusal) = add_firmware(&core, vm, &mut message).await
            {
                return reply(sequence, Err(refusal));
            }
            message
        }))
    }

    pub(super) fn finished(&mut self) {
        self.proposing = None;
    }
}

/// A guest that runs already has its disks.
async fn require_current_disks(core: &Core, session: SessionRef, request: &RunRequest) -> Result<(), Refusal> {
    let RunRequest::Begin(begin) = request else { return Ok(()) };
    if matches!(begin.kind, BeginKind::Found | BeginKind::Incoming) {
        return Ok(());
    }
    let view = core.view();
    let Some(Holder::Worker(host)) = view.state.sessions.get(&session.id).map(|row| &row.holder) else { return Ok(()) };
    let disks: Vec<_> = begin.disks.iter().map(|used| used.disk).collect();
    Box::pin(stamps::require_current(core, &view.state, *host, &disks)).await
}

/// Earlier levels have only one kind of restore.
fn at_level(mut request: RunRequest, level: u32) -> RunRequest {
    if let RunRequest::Begin(begin) = &mut request
        && begin.kind == BeginKind::ManagedRestore
        && level < LEVEL_11
    {
        begin.kind = BeginKind::Restore;
    }
    request
}

fn reply(sequence: u64, answer: Result<Proposed, Refusal>) -> v1::RunReply {
    let empty = v1::RunReply { sequence, ..v1::RunReply::default() };
    match answer {
        Ok(Proposed { reply: Reply::Refused(refusal), .. }) | Err(refusal) => {
            v1::RunReply { refused: Some((&refusal).into()), ..empty }
        }
        Ok(Proposed { index, reply: Reply::Run(token) }) => {
            v1::RunReply { applied_index: index, token: token.to_string(), ..empty }
        }
        Ok(Proposed { index, .. }) => v1::RunReply { applied_index: index, ..empty },
    }
}

/// The state must include the begin, because the previous run has reported its firmware before that.
async fn add_firmware(core: &Core, vm: Uuid, reply: &mut v1::RunReply) -> Result<(), Refusal> {
    let mut view = core.view();
    if view.state.applied_index() < reply.applied_index {
        view = Call::begin(core).read().await?;
    }
    reply.deleted_vms = view.state.meta.deleted_vms.iter().map(Uuid::to_string).collect();
    if let Some(row) = view.state.definitions.get(&vm) {
        let host = view.state.runs.get(&vm).and_then(|run| run.sides.last()).map(|side| side.worker);
        reply.firmware = row.firmware.to_wire();
        reply.is_own_firmware = host.is_some() && host == row.firmware_host;
    }
    Ok(())
}

fn bad(message: String) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadMessage, message).hint("run the same sdm release on workers and members")
}

fn parse<T: FromStr>(what: &str, text: &str) -> Result<T, Refusal> {
    text.parse().map_err(|_| bad(format!("the worker's request has an invalid {what}: {}", quoted(text))))
}

fn request(request: Option<Request>) -> Result<RunRequest, Refusal> {
    let unknown = || bad("this member does not know the worker's request".to_owned());
    let begin = match request.ok_or_else(unknown)? {
        Request::Begin(begin) => begin,
        Request::Firmware(report) => {
            let token = parse("token", &report.token)?;
            let firmware = Firmware::new(report.parts)?;
            let is_fresh = |part: &String| report.fresh_parts.contains(part);
            let fresh_parts = FIRMWARE_PARTS.map(str::to_owned).into_iter().filter(is_fresh).collect();
            return Ok(RunRequest::ReportFirmware { token, firmware, fresh_parts, is_withheld: report.is_withheld });
        }
        Request::Chain(report) => return chain_report(report).map(RunRequest::ReportChain),
        Request::Qemu(report) => return qemu_report(&report),
        Request::Devices(report) => return devices_report(&report),
        Request::MissingDisk(token) => {
            return Ok(RunRequest::ReportMissingDisk { attachment: parse("attachment", &token)?, unix_ms: unix_ms() });
        }
        Request::Reserve(encoded) => return reserve_report(&encoded).map(RunRequest::ReportReserve),
        Request::ConfirmLeases(token) => return Ok(RunRequest::ConfirmLeases(parse("token", &token)?)),
        Request::ReportGuest(report) => {
            let halt = match report.state() {
                GuestState::Unrecorded => return Err(unknown()),
                GuestState::Running => None,
                GuestState::Suspended => Some(Halt::Suspended),
                GuestState::NoSpace => Some(Halt::NoSpace),
                GuestState::IoError => Some(Halt::IoError),
                GuestState::Paused => Some(Halt::Paused),
                GuestState::Frozen => Some(Halt::Frozen),
                GuestState::NeedsRestart => Some(Halt::NeedsRestart),
            };
            return Ok(RunRequest::ReportGuest { token: parse("token", &report.token)?, halt });
        }
        Request::End(v1::EndRun { token, locks_free, saved }) => {
            return Ok(RunRequest::End(EndRun { token: parse("token", &token)?, locks_free, saved }));
        }
    };
    let kind = match Kind::try_from(begin.kind).map_err(|_| unknown())? {
        Kind::Start => BeginKind::Start,
        Kind::Incoming => BeginKind::Incoming,
        Kind::Restore if begin.is_managed_save => BeginKind::ManagedRestore,
        Kind::Restore => BeginKind::Restore,
        Kind::Found => BeginKind::Found,
    };
    let disks = begin.disks.iter().map(run_disk).collect::<Result<_, _>>()?;
    let named = begin.disks.into_iter().filter(|disk| (1..=DEVICE_BYTES_MAX).contains(&disk.device.len()));
    let devices = named.filter_map(|disk| Some((disk.disk_id.parse().ok()?, disk.device))).collect();
    let begin = BeginRun { vm: parse("UUID", &begin.vm_id)?, name: begin.vm_name, kind, disks, devices };
    // An oversized request must not reach the log.
    admission::check_definition(&begin)?;
    Ok(RunRequest::Begin(begin))
}

fn chain_report(report: v1::ChainReport) -> Result<ChainReport, Refusal> {
    let ids = |ids: &[String]| -> Result<Vec<VolumeId>, Refusal> {
        ids.iter().take(admission::LAYERS_MAX).map(|id| parse("volume id", id)).collect()
    };
    let fits = report.overlays.iter().map(|path| path.len() + 1).sum::<usize>() <= OVERLAY_BYTES_MAX;
    Ok(ChainReport {
        token: parse("token", &report.token)?,
        disk: parse("disk id", &report.disk_id)?,
        expected: ids(&report.expected)?,
        volumes: ids(&report.volumes)?,
        // A partial list would commit only some of the writes.
        overlays: if fits { report.overlays } else { vec![String::new()] },
        at_end: report.at_end,
    })
}

fn qemu_report(report: &v1::QemuReport) -> Result<RunRequest, Refusal> {
    let qemu = QemuBuild {
        release: report.release.parse().ok(),
        package: report.package.chars().filter(|letter| !letter.is_control()).take(PACKAGE_CHARS_MAX).collect(),
        // A later release may know more faults.
        faults: report.faults.iter().filter_map(|name| name.parse().ok()).collect(),
    };
    Ok(RunRequest::ReportQemu { token: parse("token", &report.token)?, qemu })
}

fn devices_report(report: &v1::DevicesReport) -> Result<RunRequest, Refusal> {
    let shorten =
        |device: &String| device.chars().filter(|letter| !letter.is_control()).take(DEVICE_BYTES_MAX).collect();
    let foreign_devices = report.foreign_devices.iter().take(RUN_DISKS_MAX).map(shorten).collect();
    // A VM with an oversized layout works as one that has none.
    let layout = decoded(&report.layout).ok().filter(MachineLayout::is_within_limits).unwrap_or_default();
    Ok(RunRequest::ReportDevices { token: parse("token", &report.token)?, foreign_devices, layout })
}

fn reserve_report(encoded: &[u8]) -> Result<ReserveReport, Refusal> {
    let report: ReserveReport = decoded(encoded).map_err(|error| bad(format!("the report on a reserve: {error}")))?;
    if report.extensions.len().max(report.returned.runs().len()) > REPORT_ITEMS_MAX {
        return Err(bad("the report on a reserve is too long".to_owned()));
    }
    Ok(report)
}

fn run_disk(disk: &v1::RunDisk) -> Result<RunDisk, Refusal> {
    let format = |qcow2| if qcow2 { Format::Qcow2 } else { Format::Raw };
    let chain = disk.chain.iter().map(|layer| Ok((parse("volume id", &layer.volume_id)?, format(layer.qcow2))));
    Ok(RunDisk {
        domain: parse("domain id", &disk.domain_id)?,
        disk: parse("disk id", &disk.disk_id)?,
        chain: chain.collect::<Result<_, Refusal>>()?,
        access: if disk.read_only { Access::Read } else { Access::Write },
        leased: disk.leased,
    })
}

pub(super) fn link(link: &runs::Link) -> v1::DiskLink {
    v1::DiskLink {
        domain_id: link.domain.to_string(),
        path: link.path.clone(),
        disk_id: link.disk.to_string(),
        placement_id: link.placement.to_string(),
        volume_placements: link.volume_placements.iter().map(|(id, at)| (id.to_string(), at.to_string())).collect(),
    }
}

pub(super) fn host_run(run: &runs::HostRun) -> v1::HostRun {
    let layer = |(volume, format): &(VolumeId, Format)| v1::ChainLayer {
        volume_id: volume.to_string(),
        qcow2: *format == Format::Qcow2,
    };
    let disk = |disk: &RunDisk| v1::RunDisk {
        domain_id: disk.domain.to_string(),
        disk_id: disk.disk.to_string(),
        chain: disk.chain.iter().map(layer).collect(),
        read_only: disk.access == Access::Read,
        leased: disk.leased,
        has_foreign_chain: run.foreign_chains.contains(&disk.disk),
        device: run.devices.get(&disk.disk).cloned().unwrap_or_default(),
        attachment: run.expected_disks.get(&disk.disk).map(ToString::to_string).unwrap_or_default(),
    };
    let guest_state = match run.halt {
        None if !run.records_halts => GuestState::Unrecorded,
        None => GuestState::Running,
        Some(Halt::Suspended) => GuestState::Suspended,
        Some(Halt::NoSpace) => GuestState::NoSpace,
        Some(Halt::IoError) => GuestState::IoError,
        Some(Halt::Paused) => GuestState::Paused,
        Some(Halt::Frozen) => GuestState::Frozen,
        Some(Halt::NeedsRestart) => GuestState::NeedsRestart,
    };
    v1::HostRun {
        guest_state: guest_state.into(),
        token: run.token.to_string(),
        vm_id: run.vm.to_string(),
        vm_name: run.name.clone(),
        disks: run.disks.iter().map(disk).collect(),
        migrating: run.migrating,
        is_defined: run.is_defined,
        is_level_11: run.is_level_11,
        records_loader: run.records_loader,
        leases_confirmed: run.leases_confirmed,
        needs_registration: run.needs_registration,
    }
}
