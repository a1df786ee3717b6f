//! Reads an image as an import would, for a dry run that must find the same faults.

use super::Conversion;
use super::Entry;
use super::ImageFormat;
use super::Input;
use super::InputOptions;
use super::Location;
use super::blocking;
use crate::output::Progress;
use sdm_client::Error;
use sdm_client::transfer::read_error;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::volume::qcow2;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;

/// The image that the import would send to a worker.
pub struct Inspection {
    pub is_qcow2: bool,
    pub virtual_bytes: u64,
    pub allocated_bytes: u64,
}

impl Inspection {
    pub async fn of(mut entry: Entry, options: InputOptions) -> Result<Self, Error> {
        let progress = Progress::begin(&format!("check {:?}", entry.name), options.printer.format);
        let mut input = Input::open(Location::Entry(entry.clone()), options).await?;
        if input.needs_conversion() {
            let raw = Conversion::open(input, progress).await?.run().await?;
            return Ok(Self { is_qcow2: false, virtual_bytes: raw.size(), allocated_bytes: raw.allocated_bytes() });
        }
        blocking(move || {
            let name = &input.origin.name;
            if input.format == ImageFormat::Raw {
                let bytes = io::copy(&mut input.reader, &mut io::sink()).map_err(|error| read_error(name, error))?;
                return Ok(Self { is_qcow2: false, virtual_bytes: bytes, allocated_bytes: bytes });
            }
            if input.compression.is_some() || input.member.is_some() {
                entry = Entry::saved(name, input.reader)?;
            }
            let facts = qcow2::check(&entry, &CancelFlag::default()).map_err(|error| {
                let reason = error.code().unwrap_or(Reason::TransferFailed);
                Refusal::new(Class::Invalid, reason, format!("{name}: {error}")).hint(error.hint())
            })?;
            Ok(Self { is_qcow2: true, virtual_bytes: facts.virtual_bytes, allocated_bytes: entry.size() })
        })
        .await
    }
}
