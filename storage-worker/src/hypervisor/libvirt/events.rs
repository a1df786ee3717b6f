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

/// The id by which each event is subscribed, and the procedure as which it arrives.
const IO_ERROR: (u32, u32) = (6, 324);
const THRESHOLD: (u32, u32) = (24, 385);

pub(super) async fn forward(
    mut connection: Connection,
    events: mpsc::Sender<DiskEvent>,
) -> Result<(), HypervisorError> {
    for (id, _) in [IO_ERROR, THRESHOLD] {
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
    let (_subscription, vm) = (body.u32()?, body.domain()?);
    if procedure != THRESHOLD.1 {
        return Ok((procedure == IO_ERROR.1).then_some(DiskEvent::IoError { vm }));
    }
    let _device = body.string()?;
    let volume = if body.u32()? == 0 { None } else { paths::parse_volume(&body.string()?, true) };
    let offset = body.u64()?.saturating_add(body.u64()?);
    Ok(volume.map(|volume| DiskEvent::Threshold { volume, offset }))
}
