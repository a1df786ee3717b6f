//! Opens the source of an import: verifies and decompresses it on the way, and determines its format.

use super::Checksum;
use super::Compression;
use super::ImageFormat;
use super::blocking;
use super::io_error;
use super::known_image::HEAD_BYTES;
use super::known_image::HTML_PAGE;
use super::known_image::Known;
use super::known_image::VHD_MAGIC;
use super::known_image::known_image;
use super::local_file::LocalFile;
use super::reader_of;
use super::url::Announced;
use super::url::Url;
use crate::output::Printer;
use rustix::fs::FileType;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::Source;
use sdm_client::transfer::SourceStream;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_storage_worker::volume::VOLUME_BYTES_MAX;
use sdm_storage_worker::volume::qcow2;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;

/// What the user named.
#[derive(Clone)]
pub enum Location {
    Path(PathBuf),
    StandardInput,
    Url(Url),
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
    pub force_share: bool,
    pub max_size: Option<u64>,
    pub printer: Printer,
}

impl InputOptions {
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
    /// Set for a path.
    pub file: Option<LocalFile>,
    location: Location,
}

impl Origin {
    /// Reads the bytes as published.
    fn published(&self) -> Result<(Reader, Announced), Error> {
        let (reader, announced) = match (&self.file, &self.location) {
            (Some(file), _) => (file.reader(), Announced { size: Some(file.size), ..Announced::default() }),
            (None, Location::Url(url)) => url.get()?,
            (None, _) => (standard_input(&self.options)?, Announced::default()),
        };
        match &self.options.checksum {
            Some(checksum) => Ok((checksum.verify(&self.name, reader), announced)),
            None => Ok((reader, announced)),
        }
    }

    /// Decompresses the published bytes, and limits the length of the result.
    fn content(&self, published: Reader, compression: Option<Compression>) -> Result<Reader, Error> {
        let mut reader = match compression {
            Some(kind) => kind.decompress(&self.name, published).map_err(|error| read_error(&self.name, error))?,
            None => published,
        };
        let (name, options, mut bytes) = (self.name.clone(), self.options.clone(), 0);
        Ok(reader_of(move |buffer| {
            let read = reader.read(buffer)?;
            bytes += read as u64;
            options.check_size(&name, bytes).map(|()| read).map_err(io_error)
        }))
    }

    /// Returns the first bytes, and a reader that still starts with them.
    fn peek(&self, mut reader: Reader) -> Result<(Vec<u8>, Reader), Error> {
        let mut head = Vec::new();
        reader
            .by_ref()
            .take(HEAD_BYTES as u64)
            .read_to_end(&mut head)
            .map_err(|error| read_error(&self.name, error))?;
        if head.is_empty() {
            let message = format!("{} is empty: it contains no disk image", self.name);
            return Err(Error::local(Class::Invalid, Reason::EmptyFile, message));
        }
        Ok((head.clone(), Box::new(io::Cursor::new(head).chain(reader))))
    }

    /// Whether this is a fixed VHD, which is raw data with a footer. The end of a stream comes too late, so there the
    /// name decides.
    fn is_fixed_vhd(&self, compression: Option<Compression>) -> Result<bool, Error> {
        if let Some(file) = self.file.as_ref().filter(|_| compression.is_none()) {
            return Ok(file.tail()?.starts_with(VHD_MAGIC));
        }
        let name = self.name.to_ascii_lowercase();
        Ok([".vhd", ".vhd.gz", ".vhd.xz", ".vhd.zst"].iter().any(|end| name.ends_with(end)))
    }

    /// Returns the format to import. Warns if the content contradicts `--format`.
    fn format(&self, head: &[u8], compression: Option<Compression>, is_html: bool) -> Result<ImageFormat, Error> {
        let name = &self.name;
        let known = match (Compression::of(head), known_image(head)) {
            (Some(_), _) if compression.is_some() => Some(Known::Other("a file that was compressed twice")),
            (Some(found), _) => {
                let what = format!("{name} is compressed with {}, but --format raw imports it unchanged", found.word());
                let hint = "if this is a mistake, run `sdm disk delete` and import it again with --decompress";
                self.options.printer.warn(&what, hint);
                None
            }
            (None, None) if self.is_fixed_vhd(compression)? => Some(Known::Image(ImageFormat::Vhd)),
            (None, None) if is_html && compression.is_none() && self.options.format.is_none() => {
                Some(Known::Other(HTML_PAGE))
            }
            (None, known) => known,
        };
        let (seen, hint) = match (self.options.format, known) {
            (format, None) => return Ok(format.unwrap_or(ImageFormat::Raw)),
            (Some(format), Some(Known::Image(found))) if format != ImageFormat::Raw && format != found => {
                let what = format!("{name} looks like a {found} file, but --format is {}", format.word());
                self.options.printer.warn(&what, "omit --format; with --format raw, a guest could not use the disk");
                return Ok(format);
            }
            (Some(format), _) if format != ImageFormat::Raw => return Ok(format),
            (None, Some(Known::Image(format))) => return Ok(format),
            (None, Some(Known::Other(what))) => {
                let message = format!("{name} looks like {what}, which sdm cannot import");
                let step = if what == HTML_PAGE {
                    "check the URL of the image"
                } else {
                    "extract or convert the disk image first"
                };
                let hint = format!("{step}; if this is raw guest data, add --format raw");
                return Err(Refusal::new(Class::Invalid, Reason::ImageUnsupported, message).hint(hint).into());
            }
            (_, Some(Known::Image(format))) => (
                format!("a {format} file"),
                format!(
                    "if this is a mistake, run `sdm disk delete` and import it again with --format {}",
                    format.word()
                ),
            ),
            (_, Some(Known::Luks)) => (
                "a LUKS file".to_owned(),
                "this is correct if the guest encrypts its own disk; otherwise decrypt the file first".to_owned(),
            ),
            (_, Some(Known::Other(what))) => {
                (what.to_owned(), "if this is a mistake, extract or convert the disk image first".to_owned())
            }
        };
        self.options.printer.warn(&format!("{name} looks like {seen}, but is imported as raw guest data"), &hint);
        Ok(ImageFormat::Raw)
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

    fn open_blocking(location: Location, options: InputOptions) -> Result<Self, Error> {
        let file = match &location {
            Location::Path(path) => Some(LocalFile::open(path, options.force_share, options.printer)?),
            _ => None,
        };
        let origin = Origin { name: location.name(), options, file, location };
        let (published, announced) = origin.published()?;
        let (head, published) = origin.peek(published)?;
        // A raw disk may start with any bytes, so `--format raw` alone keeps them.
        let keeps_bytes = origin.options.format == Some(ImageFormat::Raw) && !origin.options.decompress;
        let compression = Compression::of(&head).filter(|_| !keeps_bytes);
        let (head, reader) = origin.peek(origin.content(published, compression)?)?;
        let format = origin.format(&head, compression, announced.is_html)?;
        let is_unchecked = format == ImageFormat::Raw && compression.is_none() && origin.options.checksum.is_none();
        if announced.is_unframed && is_unchecked {
            let what = format!(
                "the server sends {} without a length, so a truncated download cannot be detected",
                origin.name
            );
            origin.options.printer.warn(&what, "to verify the download, import it with --checksum sha256:HEX");
        }
        let size = announced.size.filter(|_| compression.is_none());
        // Without the option, the cluster judges the sizes that are known in advance.
        if origin.options.max_size.is_some() {
            let declared = qcow2::virtual_bytes_in(&head).filter(|_| format == ImageFormat::Qcow2);
            origin.options.check_size(&origin.name, size.max(declared).unwrap_or(0))?;
        }
        Ok(Self { format, compression, origin, reader, head, size })
    }

    /// Whether qemu-img has to turn the input into an image that a worker accepts.
    pub fn needs_conversion(&self) -> bool {
        match self.format {
            ImageFormat::Raw => false,
            ImageFormat::Qcow2 => self.origin.options.with_backing && super::chain::qcow2_names_files(&self.head),
            _ => true,
        }
    }

    /// Returns the content as it is.
    pub fn into_source(self) -> Source {
        let Self { origin, reader, compression, size, .. } = self;
        let regular = origin.file.as_ref().and_then(|file| file.regular.clone()).filter(|_| compression.is_none());
        let mut stream = SourceStream::new(&origin.name, reader);
        match (regular, size) {
            (Some(file), _) if origin.options.checksum.is_none() => return file.into(),
            (Some(file), _) => stream = stream.with_size(file.size(), file.allocated_bytes()),
            (None, Some(size)) => stream = stream.with_size(size, size),
            (None, None) => {}
        }
        match origin.location {
            Location::StandardInput => stream.into(),
            _ => stream.with_reopen(move || origin.content(origin.published()?.0, compression)).into(),
        }
    }
}
