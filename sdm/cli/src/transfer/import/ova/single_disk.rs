//! Reads the only disk of an OVA. The archive is read once from its start, so it can be a stream.

use super::archive::Archive;
use super::archive::Member;
use super::archive::Role;
use super::descriptor;
use crate::transfer::import::io_error;
use crate::transfer::import::reader_of;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;

/// The descriptor is kept in memory.
const DESCRIPTOR_BYTES_MAX: u64 = 16 << 20;

const EXTRACT_HINT: &str = "for a whole VM, use `sdm vm import FILE`; or \
                            list the files with `tar -tf FILE`, and import each disk: \
                            tar -xOf FILE DISK_FILE | sdm disk import - --name NAME --domain DOMAIN";

/// Returns the disk's file and a reader of it. The reader then reads the archive to its end, so that a checksum is
/// verified and a truncation is noticed.
pub fn open_disk(name: &str, reader: Reader) -> Result<(Member, Reader), Error> {
    let mut archive = Archive::new(name, reader);
    let disk = find_disk(&mut archive).map_err(|error| read_error(name, error))?;
    let mut is_finished = false;
    let reader = reader_of(move |buffer| {
        if is_finished {
            return Ok(0);
        }
        let read = archive.read(buffer)?;
        if read == 0 {
            archive.finish()?;
            is_finished = true;
        }
        Ok(read)
    });
    Ok((disk, reader))
}

fn find_disk(archive: &mut Archive<Reader>) -> io::Result<Member> {
    find_descriptor(archive)?;
    let wanted = read_disk_reference(archive)?;
    while let Some(member) = archive.next_member()? {
        if descriptor::refers_to(&wanted, &member.name) {
            if !member.is_plain {
                return Err(unsupported(archive, &format!("stores {wanted:?} as a link or a sparse file")));
            }
            return Ok(member);
        }
    }
    Err(archive.damaged(&format!("is truncated or incomplete: it lacks the disk {wanted:?}")))
}

/// A stream cannot go back, so the descriptor must come before all data.
fn find_descriptor(archive: &mut Archive<Reader>) -> io::Result<()> {
    while let Some(member) = archive.next_member()? {
        if member.size == 0 {
            continue;
        }
        match Role::of(&member.name) {
            Role::Descriptor => return Ok(()),
            Role::Manifest | Role::Certificate | Role::Attributes => {}
            Role::Data => {
                return Err(unsupported(
                    archive,
                    &format!("starts with {:?}, not with an OVF descriptor", member.name),
                ));
            }
        }
    }
    Err(unsupported(archive, "has no OVF descriptor"))
}

/// Reads the descriptor, which is the current member, and returns the name of the disk's file.
fn read_disk_reference(archive: &mut Archive<Reader>) -> io::Result<String> {
    let mut bytes = Vec::new();
    archive.by_ref().take(DESCRIPTOR_BYTES_MAX).read_to_end(&mut bytes)?;
    let files = descriptor::disk_files(&descriptor::text_of(&bytes))
        .map_err(|cause| unsupported(archive, &format!("has an OVF descriptor that cannot be used: {cause}")))?;
    match files.as_slice() {
        [file] => Ok(file.clone()),
        [] => Err(unsupported(archive, "contains no disk")),
        _ => {
            Err(unsupported(archive, &format!("contains {} disks, but an import creates one: {files:?}", files.len())))
        }
    }
}

fn unsupported(archive: &Archive<Reader>, what: &str) -> io::Error {
    let message = format!("the archive {} {what}", archive.name);
    let hint = format!("{EXTRACT_HINT}; if this is raw guest data, add --format raw");
    io_error(Refusal::new(Class::Invalid, Reason::ImageUnsupported, message).hint(hint))
}
