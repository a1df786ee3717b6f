//! Checks that the backing file of an increment has the data to which the increment applies. The header has only that
//! file's name, which next week's export may have too.

use super::blocking;
use super::local_file::LocalFile;
use crate::output::Printer;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sdm_client::Error;
use sdm_client::transfer::read_error;
use sdm_host_io::volume::qcow2;
use sdm_proto::digest::Digester;
use sdm_proto::order::FileHash;
use sdm_proto::order::Increment;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const CHUNK_BYTES: u64 = 1 << 20;

/// The header extension of a qcow2 image, if sdm has exported it as an increment.
pub fn increment_of(image: &LocalFile) -> Result<Option<Increment>, Error> {
    let head = image.bytes_at(0, qcow2::INCREMENT_HEAD_BYTES)?;
    Ok(qcow2::increment_in(&head).and_then(|text| serde_json::from_slice(text).ok()))
}

/// `below` is the header extension of `base`.
pub async fn check_base(
    increment: &Increment,
    base: &LocalFile,
    below: Option<&Increment>,
    printer: Printer,
) -> Result<(), Error> {
    let name = base.path.display().to_string();
    let is_right = if let Some(below) = below {
        below.snapshot_id == increment.base_id
    } else if increment.base_digests.is_empty() {
        let message = format!("{name} is not verified, because its increment was exported before it");
        printer.warn(&message, &format!("make sure that it has snapshot {}", increment.base_id));
        true
    } else {
        let (base, name) = (base.clone(), name.clone());
        let digest = blocking(move || digest_of(&base).map_err(|error| read_error(&name, error))).await?;
        increment.base_digests.contains(&digest)
    };
    if is_right {
        return Ok(());
    }
    let Increment { base_name, base_id, snapshot_name, .. } = increment;
    let message = format!(
        "the increment {snapshot_name} applies to snapshot {base_name} ({base_id}), but {name} is no unchanged export of it"
    );
    let hint = "put the right file there; if you know that this one has the same data, use `qemu-img convert` on the increment";
    Err(Refusal::new(Class::Precondition, Reason::WrongBase, message).hint(hint).into())
}

/// Skips the file's holes. Blocks.
fn digest_of(image: &LocalFile) -> io::Result<FileHash> {
    let file = File::open(image.descriptor_path())?;
    let mut digester = Digester::default();
    let mut position = 0;
    loop {
        let start = match rustix::fs::seek(&file, SeekFrom::Data(position)) {
            Err(Errno::NXIO) => return Ok(FileHash(digester.finish(image.size).into())),
            found => found?,
        };
        let mut chunk = vec![0; CHUNK_BYTES.min(image.size.saturating_sub(start)).max(1) as usize];
        file.read_exact_at(&mut chunk, start)?;
        digester.update(start, &chunk);
        position = start + chunk.len() as u64;
    }
}
