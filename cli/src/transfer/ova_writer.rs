//! Writes an OVA. The descriptor and the manifest come first and describe the images, so those wait in temporary files.

use super::import::ImageFormat;
use super::import::descriptor_path;
use super::import::qemu_img::Node;
use super::import::temporary::temporary_file;
use super::import::temporary::unwritable;
use super::target_file::PartFile;
use super::target_file::TargetPath;
use rustix::fs::Mode;
use sdm_client::Error;
use sdm_client::transfer::ImageSink;
use sdm_proto::human::hex;
use serde_json::json;
use sha2::Digest;
use sha2::Sha256;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::UNIX_EPOCH;

const BLOCK_BYTES: usize = 512;
const BUFFER_BYTES: usize = 1 << 20;

/// A member of the archive, in a temporary file.
pub struct StagedFile {
    name: String,
    pub size: u64,
    file: File,
}

impl StagedFile {
    /// A file of zeros. The name must fit into the 100 bytes of a tar header.
    pub fn new(name: String, size: u64) -> Result<Self, Error> {
        let file = temporary_file()?;
        file.set_len(size).map_err(|error| unwritable(&error))?;
        Ok(Self { name, size, file })
    }

    fn of_text(name: String, text: &str) -> Result<Self, Error> {
        let mut staged = Self::new(name, text.len() as u64)?;
        staged.write_at(0, text.as_bytes())?;
        Ok(staged)
    }

    /// Converts a qcow2 image to a stream-optimized VMDK.
    pub async fn into_vmdk(self) -> Result<Self, Error> {
        let source = json!({"driver": "file", "filename": descriptor_path(&self.file)});
        let options = json!({"driver": "qcow2", "file": source, "backing": null});
        let image = Node { name: self.name.clone(), format: ImageFormat::Qcow2, options };
        let file = temporary_file()?;
        image.convert_to_stream_vmdk(&descriptor_path(&file)).await?;
        let size = file.metadata().map_err(|error| unwritable(&error))?.len();
        Ok(Self { name: self.name, size, file })
    }

    fn each_block(&self, mut take: impl FnMut(&[u8]) -> Result<(), Error>) -> Result<(), Error> {
        let mut buffer = vec![0; BUFFER_BYTES];
        for offset in (0..self.size).step_by(BUFFER_BYTES) {
            let block = &mut buffer[..(self.size - offset).min(BUFFER_BYTES as u64) as usize];
            self.file.read_exact_at(block, offset).map_err(|error| unwritable(&error))?;
            take(block)?;
        }
        Ok(())
    }

    fn manifest_line(&self) -> Result<String, Error> {
        let mut hasher = Sha256::new();
        self.each_block(|block| {
            hasher.update(block);
            Ok(())
        })?;
        Ok(format!("SHA256({})= {}\n", self.name, hex(&hasher.finalize())))
    }

    fn header(&self) -> Result<tar::Header, Error> {
        let mut header = tar::Header::new_ustar();
        header.set_path(&self.name).map_err(|error| unwritable(&error))?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(self.size);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        header.set_cksum();
        Ok(header)
    }
}

impl ImageSink for StagedFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all_at(bytes, offset).map_err(|error| unwritable(&error))
    }

    fn sync(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

struct Output {
    part: PartFile,
    length: u64,
}

impl Output {
    fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.part.write_at(self.length, bytes)?;
        self.length += bytes.len() as u64;
        Ok(())
    }
}

/// Writes and publishes the archive, and returns its length. Blocks.
pub fn write_ova(target: &TargetPath, stem: &str, descriptor: &str, mut files: Vec<StagedFile>) -> Result<u64, Error> {
    files.insert(0, StagedFile::of_text(format!("{stem}.ovf"), descriptor)?);
    let manifest = files.iter().map(StagedFile::manifest_line).collect::<Result<String, Error>>()?;
    files.insert(1, StagedFile::of_text(format!("{stem}.mf"), &manifest)?);
    let mut output = Output { part: target.create(0)?, length: 0 };
    if let Some(file) = output.part.file() {
        // The descriptor has the definition's passwords and the TPM's keys. Some file systems have no modes.
        _ = rustix::fs::fchmod(file, Mode::RUSR | Mode::WUSR);
    }
    for file in files {
        output.append(file.header()?.as_bytes())?;
        file.each_block(|block| output.append(block))?;
        let padding = file.size.next_multiple_of(BLOCK_BYTES as u64) - file.size;
        output.append(&[0; BLOCK_BYTES][..padding as usize])?;
    }
    output.append(&[0; 2 * BLOCK_BYTES])?;
    output.part.sync()?;
    output.part.publish()?;
    Ok(output.length)
}
