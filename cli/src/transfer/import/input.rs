//! Opens the source of an import: verifies, decompresses and extracts it on the way, and determines its format.

use super::Checksum;
use super::Compression;
use super::ImageFormat;
use super::blocking;
use super::download::Announced;
use super::download::download;
use super::io_error;
use super::known_image::HEAD_BYTES;
use super::known_image::HTML_PAGE;
use super::known_image::Known;
use super::known_image::TAR_ARCHIVE;
use super::known_image::TEXT;
use super::known_image::VHD_MAGIC;
use super::known_image::VMA_BACKUP;
use super::known_image::is_document;
use super::known_image::is_text;
use super::known_image::known_image;
use super::known_image::promised_format;
use super::local_file::LocalFile;
use super::ova;
use super::ova::Entry;
use super::ova::Member;
use super::reader_of;
use super::url::Url;
use crate::output::Printer;
use rustix::fs::FileType;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::Source;
use sdm_client::transfer::SourceStream;
use sdm_client::transfer::read_error;
use sdm_host_io::volume::VOLUME_BYTES_MAX;
use sdm_host_io::volume::qcow2;
use sdm_proto::limits::RAW_BLOCK_BYTES;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;

/// Text of this length or more may be a raw disk.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// What the user named.
#[derive(Clone)]
pub enum Location {
    Path(PathBuf),
    StandardInput,
    Url(Url),
    /// A file of an OVF package.
    Entry(Entry),
}

impl Location {
    pub fn parse(argument: &Path) -> Result<Self, Refusal> {
        match argument.to_str().and_then(Url::parse) {
            _ if argument == Path::new("-") => Ok(Self::StandardInput),
            Some(url) if !argument.exists() => url.map(Self::Url),
            _ => Ok(Self::Path(argument.to_owned())),
        }
    }

    /// The name for messages.
    pub fn name(&self) -> String {
        match self {
            Self::Path(path) => path.display().to_string(),
            Self::StandardInput => "standard input".to_owned(),
            Self::Url(url) => url.shown.clone(),
            Self::Entry(entry) => entry.name.escape_debug().to_string(),
        }
    }
}

/// The command's options that concern its source.
#[derive(Clone)]
pub struct InputOptions {
    pub format: Option<ImageFormat>,
    pub decompress: bool,
    pub checksum: Option<Checksum>,
    pub with_backing: bool,
    /// The backing files that have another name than in the header of their child. They are in the same directory.
    pub backing_files: BTreeMap<String, PathBuf>,
    /// The image may name files in any directory.
    pub trusts_backing: bool,
    /// Internal snapshots and bitmaps are left out.
    pub drops_history: bool,
    /// The image becomes qcow2.
    pub thin: bool,
    /// The image becomes qcow2 if a raw volume would be padded.
    pub keeps_size: bool,
    pub force_share: bool,
    pub max_size: Option<u64>,
    pub printer: Printer,
}

impl InputOptions {
    /// Whether an image of this virtual size must not become a raw volume.
    pub(super) fn needs_qcow2(&self, bytes: u64) -> bool {
        self.thin || (self.keeps_size && !bytes.is_multiple_of(RAW_BLOCK_BYTES))
    }

    /// Refuses a length or a virtual size beyond the limit.
    pub(super) fn check_size(&self, name: &str, bytes: u64) -> Result<(), Refusal> {
        let (limit, what) = match self.max_size {
            Some(limit) if limit < VOLUME_BYTES_MAX => (limit, "--max-size"),
            _ => (VOLUME_BYTES_MAX, "the maximum disk size"),
        };
        if bytes <= limit {
            return Ok(());
        }
        let message = format!("the image in {name} is larger than {what} of {limit} bytes");
        Err(Refusal::new(Class::Invalid, Reason::SizeTooLarge, message).hint("check that this is the right image"))
    }
}

/// Where the bytes come from, and how they are read.
pub(super) struct Origin {
    pub name: String,
    pub options: InputOptions,
    /// Set for a path, and for an entry that is a whole file.
    pub file: Option<LocalFile>,
    pub location: Location,
}

/// The image, and what it was taken out of.
struct Content {
    reader: Reader,
    /// The first bytes. If they are text, up to `TEXT_BYTES_MAX` of them.
    head: Vec<u8>,
    compression: Option<Compression>,
    /// The image's file in an OVA.
    member: Option<String>,
    size: Option<u64>,
}

impl Content {
    fn is_unpacked(&self) -> bool {
        self.compression.is_some() || self.member.is_some()
    }
}

impl Origin {
    /// Reads the bytes as published.
    fn published(&self) -> Result<(Reader, Announced), Error> {
        let (reader, announced) = match (&self.file, &self.location) {
            (Some(file), _) => (file.reader(), Announced { size: Some(file.size), ..Announced::default() }),
            (None, Location::Url(url)) => download(url)?,
            (None, Location::Entry(entry)) => {
                (entry.reader(), Announced { size: Some(entry.size()), ..Announced::default() })
            }
            (None, _) => (standard_input(&self.options)?, Announced::default()),
        };
        match &self.options.checksum {
            Some(checksum) => Ok((checksum.verify(&self.name, reader), announced)),
            None => Ok((reader, announced)),
        }
    }

    /// Takes the image out of the published bytes, and limits its length.
    fn content(&self, published: Reader, size: Option<u64>) -> Result<Content, Error> {
        let (head, reader) = self.peek(published, HEAD_BYTES)?;
        let mut content = Content { reader, head, compression: None, member: None, size };
        // A raw disk may start with any bytes, so `--format raw` alone keeps them.
        let is_raw = self.options.format == Some(ImageFormat::Raw);
        if !is_raw || self.options.decompress {
            content = self.decompressed(content)?;
        }
        if !is_raw && known_image(&content.head) == Some(Known::Other(TAR_ARCHIVE)) {
            let (Member { name, size, .. }, reader) = ova::open_disk(&self.name, content.reader, self.options.printer)?;
            let (head, reader) = self.peek(reader, HEAD_BYTES)?;
            content = self.decompressed(Content { reader, head, member: Some(name), size: Some(size), ..content })?;
        }
        if is_text(&content.head) {
            (content.head, content.reader) = self.peek(content.reader, TEXT_BYTES_MAX)?;
        }
        let name = self.name.clone();
        let options = self.options.clone();
        let mut reader = content.reader;
        let mut bytes = 0;
        content.reader = reader_of(move |buffer| {
            let read = reader.read(buffer)?;
            bytes += read as u64;
            options.check_size(&name, bytes).map(|()| read).map_err(io_error)
        });
        Ok(content)
    }

    fn decompressed(&self, content: Content) -> Result<Content, Error> {
        let Some(kind) = Compression::of(&content.head) else { return Ok(content) };
        let reader = kind
            .decompress(&self.name, content.reader, Some(self.options.printer))
            .map_err(|error| read_error(&self.name, error))?;
        let (head, reader) = self.peek(reader, HEAD_BYTES)?;
        Ok(Content { reader, head, compression: Some(kind), size: None, ..content })
    }

    /// Returns the first bytes, and a reader that still starts with them.
    fn peek(&self, mut reader: Reader, length: usize) -> Result<(Vec<u8>, Reader), Error> {
        let mut head = Vec::new();
        reader.by_ref().take(length as u64).read_to_end(&mut head).map_err(|error| read_error(&self.name, error))?;
        if head.is_empty() {
            let message = format!("{} is empty: it contains no disk image", self.name);
            return Err(Error::local(Class::Invalid, Reason::EmptyFile, message));
        }
        Ok((head.clone(), Box::new(io::Cursor::new(head).chain(reader))))
    }

    /// Classifies content that has no signature at its start.
    fn known_without_signature(&self, content: &Content, content_type: &str) -> Result<Option<Known>, Error> {
        let promised = promised_format(content.member.as_ref().unwrap_or(&self.name));
        let is_little_text = content.head.len() < TEXT_BYTES_MAX && is_text(&content.head);
        // A fixed VHD is raw data with a footer. The end of a stream comes too late, so there the name decides.
        let is_fixed_vhd = match self.file.as_ref() {
            Some(file) if !content.is_unpacked() => file.tail()?.starts_with(VHD_MAGIC),
            _ => promised == Some("vhd") && !is_little_text,
        };
        if is_fixed_vhd {
            return Ok(Some(Known::Image(ImageFormat::Vhd)));
        }
        let is_detected = self.options.format.is_none();
        if is_detected && content_type.contains("text/html") && !content.is_unpacked() {
            return Ok(Some(Known::Other(HTML_PAGE)));
        }
        let has_text_type = ["text/", "json", "xml"].iter().any(|word| content_type.contains(word));
        if is_little_text && (promised.is_some() || has_text_type || is_document(&content.head)) {
            return Ok(Some(Known::Other(TEXT)));
        }
        let suspicion = match promised {
            Some(extension) => Some(format!("is named .{extension} but lacks that format's signature")),
            None => is_little_text.then(|| format!("has only {} bytes of text", content.head.len())),
        };
        if is_detected && let Some(suspicion) = suspicion {
            let what = format!("{} {suspicion}, and is imported as raw guest data", self.name);
            self.options.printer.warn(&what, "if this is a mistake, run `sdm disk delete` and get the image again");
        }
        Ok(None)
    }

    /// Returns the format to import. Warns if the content contradicts `--format`.
    fn format(&self, content: &Content, content_type: &str) -> Result<ImageFormat, Error> {
        let name = &self.name;
        let known = match (Compression::of(&content.head), known_image(&content.head)) {
            (Some(_), _) if content.is_unpacked() => Some(Known::Other("a file that was compressed twice")),
            (Some(found), _) => {
                let what =
                    format!("{name} is compressed with {}, but --format raw imports it unchanged", found.as_str());
                let hint = "if this is a mistake, run `sdm disk delete` and import it again with --decompress";
                self.options.printer.warn(&what, hint);
                None
            }
            (None, None) => self.known_without_signature(content, content_type)?,
            (None, known) => known,
        };
        let (seen, hint) = match (self.options.format, known) {
            (format, None) => return Ok(format.unwrap_or(ImageFormat::Raw)),
            (Some(format), Some(Known::Image(found))) if format != ImageFormat::Raw && format != found => {
                let what = format!("{name} looks like a {found} file, but --format is {}", format.as_str());
                self.options.printer.warn(&what, "omit --format; with --format raw, a guest could not use the disk");
                return Ok(format);
            }
            (Some(format), _) if format != ImageFormat::Raw => return Ok(format),
            (None, Some(Known::Image(format))) => return Ok(format),
            (None, Some(Known::Other(what))) => {
                let message = format!("{name} looks like {what}, which sdm cannot import");
                let step = next_step(what);
                let hint = format!("{step}; if this is raw guest data, add --format raw");
                return Err(Refusal::new(Class::Invalid, Reason::ImageUnsupported, message).hint(hint).into());
            }
            (_, Some(Known::Image(format))) => (
                format!("a {format} file"),
                format!(
                    "if this is a mistake, run `sdm disk delete` and import it again with --format {}",
                    format.as_str()
                ),
            ),
            (_, Some(Known::Luks)) => (
                "a LUKS file".to_owned(),
                "this is correct if the guest encrypts its own disk; otherwise decrypt the file first".to_owned(),
            ),
            (_, Some(Known::Other(what))) => (what.to_owned(), format!("if this is a mistake, {}", next_step(what))),
        };
        self.options.printer.warn(&format!("{name} looks like {seen}, but is imported as raw guest data"), &hint);
        Ok(ImageFormat::Raw)
    }
}

/// What to do about a file that is not an image.
fn next_step(what: &str) -> &'static str {
    match what {
        VMA_BACKUP => "extract its disks with Proxmox's `vma extract FILE DIR`, and import those",
        HTML_PAGE => "check the URL of the image",
        TEXT => {
            "check the URL or the path: it may give an error message, a Git LFS pointer or an .ovf file instead of the image"
        }
        _ => "extract or convert the disk image first",
    }
}

fn standard_input(options: &InputOptions) -> Result<Reader, Error> {
    let mode = rustix::fs::fstat(io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    if mode == Ok(FileType::CharacterDevice) {
        let message = "standard input is a terminal or another character device";
        let hint = "pipe an image to the command, or specify a file";
        return Err(Refusal::new(Class::Invalid, Reason::NotAFile, message).hint(hint).into());
    }
    if !matches!(mode, Ok(FileType::RegularFile | FileType::BlockDevice)) {
        return Ok(Box::new(io::stdin()));
    }
    // The file is opened again, because locks on the inherited descriptor could outlast this process.
    match LocalFile::open("/dev/stdin".as_ref(), options.force_share, options.printer) {
        Ok(locked) => Ok(reader_of(move |buffer| match io::stdin().read(buffer)? {
            0 => locked.check_unchanged().map(|()| 0).map_err(io_error),
            read => Ok(read),
        })),
        // Another user may have opened it for this process.
        Err(error) if matches!(error.refusal.class, Class::Denied | Class::NotFound) => {
            let what = format!("it is unknown whether standard input is in use: {}", error.refusal.message);
            options.printer.warn(&what, "make sure that it is not mounted and that no virtual machine uses it");
            Ok(Box::new(io::stdin()))
        }
        Err(error) => Err(error),
    }
}

/// An open source whose format is known.
pub struct Input {
    pub format: ImageFormat,
    pub compression: Option<Compression>,
    /// The image's file in an OVA.
    pub member: Option<String>,
    pub(super) origin: Origin,
    /// The content from its first byte.
    pub(super) reader: Reader,
    head: Vec<u8>,
    size: Option<u64>,
}

impl Input {
    pub async fn open(location: Location, options: InputOptions) -> Result<Self, Error> {
        blocking(move || Self::open_blocking(location, options)).await
    }

    /// The virtual size in the header of a qcow2 image.
    #[must_use]
    pub fn declared_bytes(&self) -> Option<u64> {
        if self.format == ImageFormat::Qcow2 { qcow2::virtual_bytes_in(&self.head) } else { None }
    }

    fn open_blocking(location: Location, options: InputOptions) -> Result<Self, Error> {
        let file = match &location {
            Location::Path(path) => Some(LocalFile::open(path, options.force_share, options.printer)?),
            Location::Entry(entry) => entry.whole_file(),
            Location::StandardInput | Location::Url(_) => None,
        };
        let origin = Origin { name: location.name(), options, file, location };
        let (published, announced) = origin.published()?;
        let content = origin.content(published, announced.size)?;
        let format = origin.format(&content, &announced.content_type)?;
        let is_unchecked = format == ImageFormat::Raw && !content.is_unpacked() && origin.options.checksum.is_none();
        if announced.is_unframed && is_unchecked {
            let what = format!(
                "the server sends {} without a length, so a truncated download cannot be detected",
                origin.name
            );
            origin.options.printer.warn(&what, "to verify the download, import it with --checksum sha256:HEX");
        }
        let Content { mut reader, mut head, compression, member, size } = content;
        if format == ImageFormat::Qcow2 {
            (head, reader) = origin.peek(reader, qcow2::INCREMENT_HEAD_BYTES)?;
        }
        // Without the option, the cluster checks the sizes that are known in advance.
        if origin.options.max_size.is_some() {
            let declared = if format == ImageFormat::Qcow2 { qcow2::virtual_bytes_in(&head) } else { None };
            origin.options.check_size(&origin.name, size.max(declared).unwrap_or(0))?;
        }
        Ok(Self { format, compression, member, origin, reader, head, size })
    }

    /// The header extension, if the input is an increment.
    pub fn increment(&self) -> Option<&[u8]> {
        if self.format == ImageFormat::Qcow2 { qcow2::increment_in(&self.head) } else { None }
    }

    /// Whether qemu-img has to turn the input into an image that a worker accepts.
    pub fn needs_conversion(&self) -> bool {
        match self.format {
            ImageFormat::Raw => self.origin.options.needs_qcow2(self.size.unwrap_or(0)),
            ImageFormat::Qcow2 => {
                let options = &self.origin.options;
                // An image with preallocated metadata is as long as a raw one.
                options.thin
                    || (options.with_backing && super::chain::qcow2_names_files(&self.head))
                    || (options.drops_history && super::chain::qcow2_has_history(&self.head))
            }
            _ => true,
        }
    }

    /// Whether QEMU has not closed the image, so that a worker would refuse it.
    pub fn is_dirty(&self) -> bool {
        self.format == ImageFormat::Qcow2 && super::chain::qcow2_is_dirty(&self.head)
    }

    /// The local file, if it is the image itself.
    pub(super) fn plain_file(&self) -> Option<LocalFile> {
        let is_packed = self.compression.is_some() || self.member.is_some();
        if is_packed { None } else { self.origin.file.clone() }
    }

    /// Returns the content as it is.
    pub fn into_source(self) -> Source {
        let regular = self.plain_file().and_then(|file| file.regular);
        let Self { origin, reader, size, .. } = self;
        let mut stream = SourceStream::new(&origin.name, reader);
        match (regular, size) {
            (Some(file), _) if origin.options.checksum.is_none() => return file.into(),
            (Some(file), _) => stream = stream.with_size(file.size(), file.allocated_bytes()),
            (None, Some(size)) => stream = stream.with_size(size, size),
            (None, None) => {}
        }
        match origin.location {
            Location::StandardInput => stream.into(),
            _ => stream.with_reopen(move || Ok(origin.content(origin.published()?.0, None)?.reader)).into(),
        }
    }
}
