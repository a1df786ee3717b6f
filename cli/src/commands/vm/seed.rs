//! Reads and checks the options for the cloud-init seeds of new VMs.

use crate::commands::ImportDisk;
use crate::commands::common::task::UploadStep;
use crate::commands::vm::start::decode;
use crate::context::Context;
use crate::output::Failure;
use crate::transfer::import::Entry;
use crate::transfer::import::ImageFormat;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use sdm_host_io::volume::seed_image;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::NAME_PLACEHOLDER;
use sdm_proto::vm::SEED_SUFFIX;
use sdm_proto::vm::Seed;
use sdm_proto::wire::v1;
use std::fs::File;
use std::io::Cursor;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;

/// Clouds allow at most 256 KiB of user data.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A larger seed might not fit into the task's log entry beside the definition, so the command uploads it.
const REQUEST_BYTES_MAX: usize = 32 << 10;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

#[derive(Args, Debug)]
pub(super) struct SeedOptions {
    /// Give each VM a seed for cloud-init; the next options imply this
    #[arg(long, help_heading = "cloud-init")]
    cloud_init: bool,
    /// The guest's host name, in which {name} stands for the VM's name [default: {name}]
    #[arg(long, value_name = "NAME", help_heading = "cloud-init")]
    hostname: Option<String>,
    /// A file with public SSH keys for the image's default user; can be repeated
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    ssh_key: Vec<PathBuf>,
    /// User data, such as a #cloud-config file or a script
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    user_data: Option<PathBuf>,
    /// A network configuration in cloud-init's format [default: DHCP]
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    network_config: Option<PathBuf>,
}

impl SeedOptions {
    pub fn is_requested(&self) -> bool {
        let has_file = !self.ssh_key.is_empty() || self.user_data.is_some() || self.network_config.is_some();
        self.cloud_init || self.hostname.is_some() || has_file
    }

    pub fn read(&self, clones: usize) -> Result<Seed, Refusal> {
        let hostname = self.hostname.as_deref().unwrap_or(NAME_PLACEHOLDER).trim().to_owned();
        if clones > 1 && !hostname.contains(NAME_PLACEHOLDER) {
            let hint = "put {name} into it, such as --hostname '{name}.example.com'";
            return Err(invalid("--hostname: all clones would have the same host name".to_owned()).hint(hint));
        }
        let mut keys = Vec::new();
        for file in &self.ssh_key {
            keys.extend(read_file("--ssh-key", file, public_keys)?);
        }
        let user_data = match &self.user_data {
            Some(file) => read_file("--user-data", file, user_data)?,
            None => Vec::new(),
        };
        let network_config = match &self.network_config {
            Some(file) => read_file("--network-config", file, network_config)?,
            None => String::new(),
        };
        Ok(Seed { hostname, ssh_keys: keys, user_data, network_config })
    }
}

pub(super) fn request(seed: &Seed) -> v1::CloudInitSeed {
    let Seed { hostname, ssh_keys, user_data, network_config } = seed.clone();
    let key_bytes: usize = ssh_keys.iter().map(String::len).sum();
    if key_bytes + user_data.len() + network_config.len() > REQUEST_BYTES_MAX {
        return v1::CloudInitSeed { hostname, uploaded: true, ..Default::default() };
    }
    v1::CloudInitSeed { hostname, ssh_keys, user_data: user_data.into(), network_config, uploaded: false }
}

/// Builds and sends a seed that was too large for the request.
pub(super) async fn upload(context: &Context, seed: &Seed, step: UploadStep) -> Result<v1::Transaction, Failure> {
    let name = &step.upload.name;
    let seed = seed.for_vm(name.strip_suffix(SEED_SUFFIX).unwrap_or(name), step.header.request_id.clone())?;
    let image = seed_image(&seed).map_err(|error| invalid(format!("cannot write the seed: {error}")))?;
    let entry = Entry::saved(name, Box::new(Cursor::new(image)))?;
    ImportDisk::entry(entry, Some(ImageFormat::Raw), false, name).upload(context, step).await
}

fn invalid(message: String) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadSeed, message)
        .hint("`sdm vm create --help` describes the options for cloud-init")
}

fn read_file<T>(option: &str, path: &Path, parse: fn(Vec<u8>) -> Result<T, String>) -> Result<T, Refusal> {
    let refusal = |cause: String| invalid(format!("{option}: cannot use {}: {cause}", quoted(&path.to_string_lossy())));
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| refusal(error.to_string()))? as u64 > FILE_BYTES_MAX {
        return Err(refusal(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    parse(bytes).map_err(refusal)
}

/// Undoes what editors on Windows do, because cloud-init would ignore such a file, and a shell would fail on it.
fn text(bytes: Vec<u8>) -> Result<String, String> {
    let text = decode(bytes).ok_or("it is not UTF-8 text")?;
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}

fn user_data(bytes: Vec<u8>) -> Result<Vec<u8>, String> {
    if bytes.starts_with(GZIP_MAGIC) {
        return Ok(bytes);
    }
    let text = text(bytes)?;
    let lower_case = text.trim_start().to_lowercase();
    let headers = ["#cloud-", "#!", "#include", "#part-handler", "## template:", "#ps1"];
    if !headers.iter().any(|header| lower_case.starts_with(header)) && !lower_case.contains("mime-version:") {
        return Err("cloud-init would ignore it; start it with #cloud-config, or with #! for a script".to_owned());
    }
    Ok(text.trim_start().into())
}

fn network_config(bytes: Vec<u8>) -> Result<String, String> {
    let text = text(bytes)?;
    if !text.contains("version") && !text.contains("disabled") {
        return Err("it is no network configuration, because it lacks a line such as `version: 2`".to_owned());
    }
    Ok(text)
}

/// Whether this is a whole key of that type: fields that each follow their length, of which the first is the type.
fn is_key(kind: &str, encoded: &str) -> bool {
    let Ok(bytes) = BASE64_STANDARD.decode(encoded) else { return false };
    let mut rest = &bytes[..];
    let mut fields = Vec::new();
    while let Some((length, content)) = rest.split_first_chunk()
        && let Some((field, next)) = content.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        fields.push(field);
        rest = next;
    }
    rest.is_empty() && fields.len() > 1 && fields[0] == kind.as_bytes()
}

fn public_keys(bytes: Vec<u8>) -> Result<Vec<String>, String> {
    let text = text(bytes)?;
    if text.contains("PRIVATE KEY-----") || text.starts_with("PuTTY-User-Key") {
        return Err("it has a private key; pass the .pub file".to_owned());
    }
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // Options may precede the key.
        let words: Vec<&str> = line.split_whitespace().collect();
        if !words.windows(2).any(|pair| is_key(pair[0], pair[1])) {
            return Err(format!(
                "line {number} is not a whole OpenSSH public key; `ssh-keygen -i` converts other formats"
            ));
        }
        keys.push(line.to_owned());
    }
    if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(keys) }
}
