//! The firmware state of an imported VM, from an export of sdm or from oVirt's `nvram.dat` and `tpm.dat`.

use crate::commands::vm::ovf::Translation;
use crate::transfer::import::Entry;
use crate::transfer::import::Package;
use crate::transfer::import::invalid_package;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flate2::read::ZlibDecoder;
use flate2::read::ZlibEncoder;
use sdm_client::Error;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::UEFI_PART;
use std::collections::BTreeMap;
use std::io;
use std::io::Read;

/// The UEFI variables of an ARM machine have this size.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Gives the translation a value for every part. Blocks.
pub fn complete(vm: &mut Translation, package: &mut Package) -> Result<(), Error> {
    // A host may have the files of an earlier VM with this name.
    let mut state: BTreeMap<String, String> = Firmware::reset().to_wire();
    for file in sdm_vm_xml::firmware_files(&vm.xml) {
        let is_uefi = file.part == UEFI_PART;
        let ovirt_name = if is_uefi { "nvram.dat" } else { "tpm.dat" };
        let content = match vm.firmware.remove(file.part) {
            Some(encoded) => Some(decode_own(&encoded)),
            None if vm.is_from_ovirt => {
                let entry = package.optional_file(ovirt_name)?.filter(|entry| entry.size() > 0);
                entry.map(|entry| decode_ovirt(&entry, is_uefi))
            }
            None => None,
        };
        let damaged = |error| invalid_package(format!("its {} state is damaged: {error}", file.part));
        let mut content = content.transpose().map_err(damaged)?;
        if let Some(content) = &content {
            state.insert(file.part.to_owned(), encode_part(content));
        }
        if let Err(refusal) = Firmware::new(state.clone()) {
            vm.notes.push(format!("the {} state is left out, because {}", file.part, refusal.message));
            state.insert(file.part.to_owned(), String::new());
            content = None;
        }
        vm.notes.push(note(is_uefi, content.as_deref()));
    }
    for part in vm.firmware.keys() {
        vm.notes.push(format!("the {part} state is left out, because the VM lacks that device"));
    }
    vm.firmware = state;
    Ok(())
}

/// The state with these files, which resets every other part.
pub fn encode(files: &BTreeMap<&'static str, Vec<u8>>) -> Result<Firmware, Refusal> {
    let mut state: BTreeMap<String, String> = Firmware::reset().to_wire();
    state.extend(files.iter().map(|(part, content)| ((*part).to_owned(), encode_part(content))));
    Firmware::new(state)
}

fn encode_part(content: &[u8]) -> String {
    let mut compressed = Vec::new();
    let mut encoder = ZlibEncoder::new(content, flate2::Compression::default());
    encoder.read_to_end(&mut compressed).expect("it reads from memory");
    BASE64_STANDARD.encode(compressed)
}

fn note(is_uefi: bool, content: Option<&[u8]>) -> String {
    match (is_uefi, content) {
        (true, Some(content)) => {
            format!(
                "the UEFI variables are imported; the hosts' firmware must be built for their {} KiB",
                content.len() >> 10
            )
        }
        (true, None) => "the UEFI variables are not imported, so the guest may need its boot entry again".to_owned(),
        (false, Some(_)) => {
            "the TPM's state is imported; on other firmware, a guest may still ask for its recovery key".to_owned()
        }
        (false, None) => "the TPM starts empty, so an encrypted guest asks for its recovery key".to_owned(),
    }
}

pub fn read_all(reader: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match reader.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 {
        1..=FILE_BYTES_MAX => Ok(bytes),
        _ => Err(io::Error::other(format!("it is empty, or larger than {} MiB", FILE_BYTES_MAX >> 20))),
    }
}

fn decode_base64(text: &str) -> io::Result<Vec<u8>> {
    BASE64_STANDARD.decode(text.split_whitespace().collect::<String>()).map_err(io::Error::other)
}

fn decode_own(text: &str) -> io::Result<Vec<u8>> {
    read_all(ZlibDecoder::new(&decode_base64(text)?[..]))
}

/// vdsm writes Base64, after `=0=` if the data is compressed with bzip2. A TPM's data is swtpm's directory as a `.tar.xz`.
fn decode_ovirt(entry: &Entry, is_uefi: bool) -> io::Result<Vec<u8>> {
    let text = entry.text()?;
    let data = match text.strip_prefix("=0=") {
        Some(compressed) => read_all(bzip2::read::BzDecoder::new(&decode_base64(compressed)?[..]))?,
        None => read_all(&decode_base64(&text)?[..])?,
    };
    if is_uefi {
        return Ok(data);
    }
    let directory = read_all(liblzma::read::XzDecoder::new(&data[..]))?;
    for member in tar::Archive::new(&directory[..]).entries()? {
        let member = member?;
        if member.path()?.ends_with("tpm2-00.permall") {
            return read_all(member);
        }
    }
    Err(io::Error::other("tpm.dat lacks the state of a TPM 2.0"))
}
