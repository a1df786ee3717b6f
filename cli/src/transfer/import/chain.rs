//! Opens the files that an image refers to: backing files, data files and VMDK extents. An image is untrusted and could
//! name any file of this host, so each one needs `--with-backing` and must be in the image's own directory.
//! Only the disks of a VM that libvirt has defined are trusted.

use super::ImageFormat;
use super::InputOptions;
use super::increment_base::check_base;
use super::increment_base::increment_of;
use super::known_image::HEAD_BYTES;
use super::known_image::SESPARSE_MAGIC;
use super::known_image::VHD_MAGIC;
use super::local_file::LocalFile;
use super::local_file::descriptor_path;
use super::qemu_img::Node;
use super::temporary::temporary_file;
use super::temporary::unwritable;
use super::vmdk;
use clap::ValueEnum;
use rustix::process::Resource;
use rustix::process::Rlimit;
use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use serde_json::Value;
use serde_json::json;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;

/// All layers are passed to qemu-img in one argument, whose length is limited.
const LAYERS_MAX: usize = 200;

const VHD_DIFFERENCING: u64 = 4;

/// Reads a number of `length` bytes. Missing bytes are zeros.
fn big_endian(bytes: &[u8], at: usize, length: usize) -> u64 {
    (at..at + length).fold(0, |value, at| value << 8 | u64::from(bytes.get(at).copied().unwrap_or(0)))
}

pub fn qcow2_has_data_file(head: &[u8]) -> bool {
    big_endian(head, 4, 4) >= 3 && big_endian(head, 72, 8) & 4 != 0
}

pub fn qcow2_is_dirty(head: &[u8]) -> bool {
    big_endian(head, 4, 4) >= 3 && big_endian(head, 72, 8) & 1 != 0
}

/// Whether a qcow2 header names a backing file or a data file.
pub fn qcow2_names_files(head: &[u8]) -> bool {
    big_endian(head, 8, 8) != 0 || qcow2_has_data_file(head)
}

/// Whether a qcow2 header has internal snapshots or bitmaps.
pub fn qcow2_has_history(head: &[u8]) -> bool {
    big_endian(head, 60, 4) != 0 || (big_endian(head, 4, 4) >= 3 && big_endian(head, 88, 8) & 1 != 0)
}

/// The length that the blocks of a VDI need.
fn vdi_bytes(head: &[u8]) -> u64 {
    let [data_offset, block_bytes, blocks] = [0x158, 0x178, 0x184].map(|at| big_endian(head, at, 4).swap_bytes() >> 32);
    data_offset + block_bytes * blocks
}

/// Whether a VMDK file is an extent without an embedded descriptor. qemu-img would read it as a whole disk.
fn lacks_descriptor(head: &[u8], file: &LocalFile) -> Result<bool, Error> {
    if !head.starts_with(b"KDMV") {
        return Ok(head.starts_with(b"COWD") || head.starts_with(SESPARSE_MAGIC));
    }
    let sector = big_endian(head, 28, 8).swap_bytes();
    Ok(sector == 0 || file.bytes_at(sector.saturating_mul(512), 1)? == [0])
}

fn file_options(file: &LocalFile) -> Value {
    json!({"driver": if file.regular.is_some() { "file" } else { "host_device" }, "filename": file.descriptor_path()})
}

/// The open files of an image.
pub struct Chain {
    options: InputOptions,
    /// The canonical directory of the image; `None` for a download, standard input or an OVA.
    directory: Option<PathBuf>,
    files: Vec<LocalFile>,
}

/// The name and format of the layer below.
type Parent = Option<(String, ImageFormat)>;

impl Chain {
    pub fn new(options: InputOptions, path: Option<&Path>) -> Self {
        let directory = path.and_then(|path| path.with_file_name(".").canonicalize().ok());
        Self { options, directory, files: Vec::new() }
    }

    /// Opens and checks all layers. The result is valid while this chain exists.
    pub async fn open(&mut self, name: &str, file: LocalFile, format: ImageFormat) -> Result<Node, Error> {
        // A split VMDK can have thousands of extents. qemu-img inherits the limit.
        let Rlimit { maximum, .. } = rustix::process::getrlimit(Resource::Nofile);
        _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        let mut paths = vec![file.path.canonicalize().unwrap_or_default()];
        let mut increment = if format == ImageFormat::Qcow2 { increment_of(&file)? } else { None };
        let (mut top, mut parent) = self.layer(name, file, format).await?;
        let mut child = name.to_owned();
        let top_bytes = if parent.is_some() { top.info().await?["virtual-size"].as_u64().unwrap_or(0) } else { 0 };
        let mut backing = &mut top.options;
        while let Some((name, format)) = parent {
            let file = self.referenced(&child, "backing file", &name)?;
            if paths.contains(&file.path) {
                return Err(refused(&child, "backing file", &name, "that makes a loop", "repair the chain first"));
            }
            if paths.len() == LAYERS_MAX {
                let why = format!("the chain has more than {LAYERS_MAX} layers");
                return Err(refused(&child, "backing file", &name, &why, "collapse it with qemu-img first"));
            }
            paths.push(file.path.clone());
            let below = if format == ImageFormat::Qcow2 { increment_of(&file)? } else { None };
            // A guest may have written to the files of a VM.
            if let Some(increment) = increment
                && !self.options.trusts_backing
            {
                check_base(&increment, &file, below.as_ref(), self.options.printer).await?;
            }
            increment = below;
            // A raw file has no header that shows a truncation.
            if format == ImageFormat::Raw && file.size < top_bytes {
                let message =
                    format!("the raw backing file {name} is shorter than the image, so the rest of it reads as zeros");
                self.options
                    .printer
                    .warn(&message, "unless the image was enlarged, check that the copy of that file is complete");
            }
            child = file.path.display().to_string();
            let (node, next) = self.layer(&child, file, format).await?;
            backing = &mut backing["backing"];
            *backing = node.options;
            parent = next;
        }
        Ok(top)
    }

    pub fn check_unchanged(&self) -> Result<(), Error> {
        self.files.iter().try_for_each(LocalFile::check_unchanged)
    }

    /// Opens and checks one layer, without its parent.
    async fn layer(&mut self, name: &str, file: LocalFile, format: ImageFormat) -> Result<(Node, Parent), Error> {
        let options = json!({"driver": format.driver(), "file": file_options(&file)});
        let mut node = Node { name: name.to_owned(), format, options };
        let head = file.bytes_at(0, HEAD_BYTES)?;
        let mut parent = None;
        let mut data_file_bytes = None;
        if matches!(format, ImageFormat::Qcow2 | ImageFormat::Vmdk) {
            node.options["backing"] = Value::Null;
        }
        match format {
            ImageFormat::Qcow2 if qcow2_has_data_file(&head) => {
                // Older versions of qemu-img open the data file even for `info`.
                node.options["data-file"] = json!({"driver": "null-co"});
                let info = node.info().await?;
                let data_file = info["format-specific"]["data"]["data-file"].as_str().unwrap_or_default();
                let data_file = self.referenced(name, "data file", data_file)?;
                data_file_bytes = Some(data_file.size);
                node.options["data-file"] = file_options(&data_file);
            }
            ImageFormat::Vmdk if lacks_descriptor(&head, &file)? => {
                let message = format!("{name} is only one extent or the delta of a VMDK, not a whole disk");
                let hint = "import its descriptor, the small .vmdk file that names it, with --with-backing";
                return Err(Refusal::new(Class::Invalid, Reason::ExternalReference, message).hint(hint).into());
            }
            ImageFormat::Vmdk if !vmdk::is_sparse_extent(&head) => parent = self.descriptor(&mut node, &file).await?,
            // qemu-img would ignore the parent and return zeros for its data.
            ImageFormat::Vhd if [&head, &file.tail()?].into_iter().any(|footer| is_differencing_vhd(footer)) => {
                let message = format!("{name} is a differencing VHD, and qemu-img cannot read its parent");
                let hint = "merge it with its parent in the program that created it";
                return Err(Refusal::new(Class::Invalid, Reason::ExternalReference, message).hint(hint).into());
            }
            // Before 10.0, qemu-img cuts the disks of unknown creators, such as Azure, to their CHS geometry.
            ImageFormat::Vhd => {
                let footer = if head.starts_with(VHD_MAGIC) { &head } else { &file.tail()? };
                if !matches!(footer.get(28..32), Some(b"vpc " | b"qemu")) {
                    node.options["force_size_calc"] = "current_size".into();
                }
            }
            _ => {}
        }
        let info = node.info().await?;
        self.options.check_size(name, info["virtual-size"].as_u64().unwrap_or(u64::MAX))?;
        if format == ImageFormat::Vdi && vdi_bytes(&head) > file.size {
            return Err(node.unreadable("it is truncated"));
        }
        // The check passes if only a part of the last cluster or grain is missing, and it does not read a data file.
        let may_be_cut = if format == ImageFormat::Qcow2 {
            data_file_bytes.is_some() || !file.size.is_multiple_of(info["cluster-size"].as_u64().unwrap_or(0))
        } else {
            format == ImageFormat::Vmdk && vmdk::may_end_within_grain(&head, file.size)
        };
        if may_be_cut && node.data_end().await? > data_file_bytes.unwrap_or(file.size) {
            return Err(node.unreadable("it is truncated"));
        }
        node.check().await?;
        if let Some(backing) = info["backing-filename"].as_str().filter(|backing| !backing.is_empty()) {
            // Detecting the format would let the guest of a raw base choose it.
            let format =
                info["backing-filename-format"].as_str().and_then(|word| ImageFormat::from_str(word, true).ok());
            let hint = "record the format: qemu-img rebase -u -f qcow2 -b BACKING_FILE -F FORMAT IMAGE";
            let format =
                format.ok_or_else(|| refused(name, "backing file", backing, "not to a supported format", hint))?;
            parent = Some((backing.to_owned(), format));
        }
        self.files.push(file);
        Ok((node, parent))
    }

    /// Opens the extents of a VMDK descriptor, and points `node` to a new descriptor that names them.
    async fn descriptor(&mut self, node: &mut Node, file: &LocalFile) -> Result<Parent, Error> {
        let text = file.bytes_at(0, vmdk::DESCRIPTOR_BYTES_MAX)?;
        let mut descriptor =
            vmdk::Descriptor::parse(&String::from_utf8_lossy(&text)).map_err(|cause| node.unreadable(&cause))?;
        for extent in &mut descriptor.extents {
            let opened = self.referenced(&node.name, "extent", &extent.file)?;
            let head = opened.bytes_at(0, HEAD_BYTES)?;
            let name = std::mem::replace(&mut extent.file, opened.descriptor_path());
            let may_be_cut = extent.is_sparse() && vmdk::may_end_within_grain(&head, opened.size);
            if !extent.accepts(&head, opened.size)
                || (may_be_cut && data_end_of_extent(node, extent).await? > opened.size)
            {
                return Err(node.unreadable(&format!("the extent {name:?} is truncated or of another type")));
            }
        }
        let written = write_descriptor(&descriptor)?;
        node.options["file"] = file_options(&written);
        self.files.push(written);
        Ok(descriptor.parent.filter(|parent| !parent.is_empty()).map(|parent| (parent, ImageFormat::Vmdk)))
    }

    /// Opens and locks the file that `image` calls `name`, if that is allowed.
    fn referenced(&mut self, image: &str, role: &str, name: &str) -> Result<LocalFile, Error> {
        let refuse = |why: &str, hint: &str| refused(image, role, name, why, hint);
        if self.options.trusts_backing {
            let path = Path::new(image).with_file_name("").join(name);
            let file = LocalFile::open(&path, self.options.force_share, self.options.printer)?;
            self.files.push(file.clone());
            return Ok(file);
        }
        let Some(directory) = &self.directory else {
            let hint = "save the image and its files in one directory, and import it with --with-backing";
            return Err(refuse("it has no directory in which to find it", hint));
        };
        if !self.options.with_backing {
            let hint = "add --with-backing to read the files that it names in its own directory";
            return Err(refuse("--with-backing was not given", hint));
        }
        let hint = "put all files of the image in one directory and name them without a path, or convert an image that \
                    you trust with qemu-img";
        // For QEMU, a colon before the first slash ends a protocol name.
        if name.split('/').next().is_some_and(|first| first.contains(':')) {
            return Err(refuse("that is not a file name", hint));
        }
        let outside = || refuse(&format!("that is not a regular file in {}", directory.display()), hint);
        let is_inside = |path: &PathBuf| path.parent() == Some(directory) && path.is_file();
        let path = self.options.backing_files.get(name).cloned().unwrap_or_else(|| directory.join(name));
        let path = path.canonicalize().ok().filter(is_inside).ok_or_else(outside)?;
        let file = LocalFile::open(&path, self.options.force_share, self.options.printer)?;
        // The name may have become a symbolic link since it was resolved.
        if std::fs::read_link(file.descriptor_path()).ok() != Some(path) {
            return Err(outside());
        }
        self.files.push(file.clone());
        Ok(file)
    }
}

/// A temporary file with the descriptor.
fn write_descriptor(descriptor: &vmdk::Descriptor) -> Result<LocalFile, Error> {
    let mut written = temporary_file()?;
    written.write_all(descriptor.text().as_bytes()).map_err(|error| unwritable(&error))?;
    LocalFile::unlocked(descriptor_path(&written).as_ref())
}

/// Where the data of an extent ends in its file. The map of the whole image does not say which file has a range.
async fn data_end_of_extent(image: &Node, extent: &vmdk::Extent) -> Result<u64, Error> {
    let descriptor = write_descriptor(&vmdk::Descriptor::of_extent(extent.clone()))?;
    let mut options = image.options.clone();
    options["file"] = file_options(&descriptor);
    Node { name: image.name.clone(), format: image.format, options }.data_end().await
}

fn is_differencing_vhd(footer: &[u8]) -> bool {
    footer.starts_with(VHD_MAGIC) && big_endian(footer, 60, 4) == VHD_DIFFERENCING
}

fn refused(image: &str, role: &str, name: &str, why: &str, hint: &str) -> Error {
    let message = format!("{image} refers to the {role} {name:?}, but {why}");
    Refusal::new(Class::Invalid, Reason::ExternalReference, message).hint(hint).into()
}
