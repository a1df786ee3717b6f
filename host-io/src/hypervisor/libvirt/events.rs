//! Receives libvirt's events about disks, on a connection of their own.

use super::connection::Connection;
use super::connection::broken;
use super::requests::Procedure;
use super::xdr::Arguments;
use super::xdr::Values;
use crate::hypervisor::DiskEvent;
use crate::hypervisor::HypervisorError;
use crate::hypervisor::paths;
use std::io;
use tokio::sync::mpsc;

struct EventKind {
    /// The id by which the event is subscribed.
    id: u32,
    /// The procedure as which it arrives.
    procedure: u32,
}

const IO_ERROR: EventKind = EventKind { id: 6, procedure: 324 };
const THRESHOLD: EventKind = EventKind { id: 24, procedure: 385 };

pub(super) async fn forward(
    mut connection: Connection,
    events: mpsc::Sender<DiskEvent>,
) -> Result<(), HypervisorError> {
    for id in [IO_ERROR.id, THRESHOLD.id] {
        // The second argument says that no VM is named.
        connection.call(Procedure::RegisterEvents, Arguments::default().u32(id).u32(0)).await.map_err(broken)??;
    }
    loop {
        let ([procedure, ..], body) = connection.receive().await.map_err(broken)?;
        if let Some(event) = decode(procedure, Values(&body)).map_err(broken)?
            && events.send(event).await.is_err()
        {
            return Ok(());
        }
    }
}

fn decode(procedure: u32, mut body: Values<'_>) -> io::Result<Option<DiskEvent>> {
    let _subscription = body.u32()?;
    let vm = body.domain()?;
    if procedure != THRESHOLD.procedure {
        return Ok((procedure == IO_ERROR.procedure).then_some(DiskEvent::IoError { vm }));
    }
    let _device = body.string()?;
    let volume = if body.u32()? == 0 { None } else { paths::parse_volume(&body.string()?, true) };
    let threshold = body.u64()?;
    let excess = body.u64()?;
    let offset = threshold.saturating_add(excess);
    Ok(volume.map(|volume| DiskEvent::Threshold { volume, offset }))
}
