//! Reads the only disk of an OVA. The archive is read once from its start, so it can be a stream.

use super::archive::Archive;
use super::archive::MEMBERS_MAX;
use super::archive::Member;
use super::archive::Role;
use super::descriptor;
use super::manifest::Hashes;
use super::manifest::Manifest;
use super::manifest::lacks_sum;
use super::manifest::unchecked_signature;
use crate::output::Printer;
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
use std::io::Write;

/// The descriptor and the manifest are kept in memory.
const TEXT_BYTES_MAX: u64 = 16 << 20;

const EXTRACT_HINT: &str = "for a whole VM, use `sdm vm import FILE`; or \
                            list the files with `tar -tf FILE`, and import each disk: \
                            tar -xOf FILE DISK_FILE | sdm disk import - --name NAME --domain DOMAIN";

/// Returns the disk's file and a reader of it. The reader then reads the archive to its end, so that all sums are
/// verified and a truncation is noticed.
pub fn open_disk(name: &str, reader: Reader, printer: Printer) -> Result<(Member, Reader), Error> {
    let archive = Archive::new(name, reader);
    let mut stream = Stream { archive, manifest: None, hashes: Vec::new(), notes: Vec::new() };
    let disk = stream.find_disk().map_err(|error| read_error(name, error))?;
    let disk_name = disk.name.clone();
    let mut is_finished = false;
    let reader = reader_of(move |buffer| {
        if is_finished {
            return Ok(0);
        }
        let read = stream.read(buffer)?;
        if read == 0 {
            stream.finish(&disk_name)?;
            for note in &stream.notes {
                printer.warn(note, "--checksum verifies the whole archive");
            }
            is_finished = true;
        }
        Ok(read)
    });
    Ok((disk, reader))
}

/// An archive whose members are hashed as they pass.
struct Stream {
    archive: Archive<Reader>,
    manifest: Option<Manifest>,
    /// Of each member so far. The last is the current one.
    hashes: Vec<(String, Hashes)>,
    notes: Vec<String>,
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.archive.read(buffer)?;
        if let Some((_, hashes)) = self.hashes.last_mut() {
            hashes.write_all(&buffer[..read])?;
        }
        Ok(read)
    }
}

impl Stream {
    fn next_member(&mut self) -> io::Result<Option<Member>> {
        io::copy(self, &mut io::sink())?;
        let Some(member) = self.archive.next_member()? else { return Ok(None) };
        if self.hashes.len() == MEMBERS_MAX {
            return Err(self.unsupported(&format!("has more than {MEMBERS_MAX} files")));
        }
        let hashes = match &self.manifest {
            Some(manifest) => manifest.hashes_for(&member.name),
            None => Hashes::of_all_algorithms(),
        };
        self.hashes.push((member.name.clone(), hashes));
        match Role::of(&member.name) {
            Role::Manifest if self.manifest.is_none() => self.manifest = Some(Manifest::parse(&self.text()?)),
            Role::Manifest => self.notes.push(format!("the second manifest, {:?}, is not verified", member.name)),
            Role::Certificate => self.notes.push(unchecked_signature(&member.name)),
            Role::Descriptor | Role::Attributes | Role::Data => {}
        }
        Ok(Some(member))
    }

    fn text(&mut self) -> io::Result<String> {
        let mut bytes = Vec::new();
        self.take(TEXT_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(descriptor::text_of(&bytes))
    }

    fn finish(&mut self, disk: &str) -> io::Result<()> {
        while self.next_member()?.is_some() {}
        self.archive.read_trailer()?;
        let Some(manifest) = &mut self.manifest else { return Ok(()) };
        if !manifest.has_sum_of(disk) {
            self.notes.push(lacks_sum(disk));
        }
        for (name, hashes) in self.hashes.drain(..) {
            manifest.verify(&name, hashes).map_err(io_error)?;
        }
        self.notes.extend(manifest.notes());
        Ok(())
    }

    fn find_disk(&mut self) -> io::Result<Member> {
        self.find_descriptor()?;
        let wanted = self.read_disk_reference()?;
        while let Some(member) = self.next_member()? {
            if descriptor::refers_to(&wanted, &member.name) {
                if !member.is_plain {
                    return Err(self.unsupported(&format!("stores {wanted:?} as a link or a sparse file")));
                }
                return Ok(member);
            }
        }
        Err(self.archive.damaged(&format!("is truncated or incomplete: it lacks the disk {wanted:?}")))
    }

    /// A stream cannot go back, so the descriptor must come before all data.
    fn find_descriptor(&mut self) -> io::Result<()> {
        while let Some(member) = self.next_member()? {
            if member.size == 0 {
                continue;
            }
            match Role::of(&member.name) {
                Role::Descriptor => return Ok(()),
                Role::Manifest | Role::Certificate | Role::Attributes => {}
                Role::Data => {
                    return Err(self.unsupported(&format!("starts with {:?}, not with an OVF descriptor", member.name)));
                }
            }
        }
        Err(self.unsupported("has no OVF descriptor"))
    }

    /// Reads the descriptor, which is the current member, and returns the name of the disk's file.
    fn read_disk_reference(&mut self) -> io::Result<String> {
        let files = descriptor::disk_files(&self.text()?)
            .map_err(|cause| self.unsupported(&format!("has an OVF descriptor that cannot be used: {cause}")))?;
        match files.as_slice() {
            [file] => Ok(file.clone()),
            [] => Err(self.unsupported("contains no disk")),
            _ => {
                Err(self.unsupported(&format!("contains {} disks, but an import creates one: {files:?}", files.len())))
            }
        }
    }

    fn unsupported(&self, what: &str) -> io::Error {
        let message = format!("the archive {} {what}", self.archive.name);
        let hint = format!("{EXTRACT_HINT}; if this is raw guest data, add --format raw");
        io_error(Refusal::new(Class::Invalid, Reason::ImageUnsupported, message).hint(hint))
    }
}
