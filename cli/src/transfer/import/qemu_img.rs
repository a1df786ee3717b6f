//! Runs qemu-img on this host. It gets explicit formats and the descriptors of open files, so it neither probes a format
//! nor follows a name in an image.

use super::ImageFormat;
use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use serde_json::Value;
use std::process::Output;
use std::process::Stdio;

/// The exit codes of `qemu-img check` for a sound image, for leaked clusters, and for a format that has no check.
const CHECK_PASSED: &[i32] = &[0, 3, 63];

/// An image as qemu-img opens it.
pub struct Node {
    /// The name for messages.
    pub name: String,
    pub format: ImageFormat,
    /// QEMU's block device options.
    pub options: Value,
}

/// Fails unless qemu-img can be run.
pub async fn require_installed(name: &str, format: ImageFormat) -> Result<(), Error> {
    output(&["--version"]).await.map(drop).map_err(|error| {
        let message = format!("{name} is a {format} image that needs qemu-img, which cannot be run here: {error}");
        let hint = "install the package qemu-utils (Debian, Ubuntu), qemu-img (Fedora, RHEL) or qemu-tools (SUSE)";
        Refusal::new(Class::Precondition, Reason::QemuImgMissing, message).hint(hint).into()
    })
}

async fn output(arguments: &[&str]) -> std::io::Result<Output> {
    let mut command = tokio::process::Command::new("qemu-img");
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true).output().await
}

impl Node {
    pub async fn info(&self) -> Result<Value, Error> {
        self.query(&["info", "--output=json"]).await
    }

    pub async fn virtual_bytes(&self) -> Result<u64, Error> {
        // `qemu-img info` refuses the options of a backing file.
        let mut top = Self { name: self.name.clone(), format: self.format, options: self.options.clone() };
        if let Some(backing) = top.options.get_mut("backing") {
            *backing = Value::Null;
        }
        Ok(top.info().await?["virtual-size"].as_u64().unwrap_or(0))
    }

    /// Measures the image as qcow2, which counts only its data. For raw, qemu-img would also count the holes.
    pub async fn measure(&self) -> Result<Value, Error> {
        self.query(&["measure", "--output=json", "-O", "qcow2"]).await
    }

    async fn query(&self, command: &[&str]) -> Result<Value, Error> {
        let printed = self.run(command, &[], &[0]).await?;
        serde_json::from_slice(&printed).map_err(|error| self.unreadable(&format!("qemu-img {}: {error}", command[0])))
    }

    /// Refuses a damaged image. A conversion would read the missing end of a truncated one as zeros.
    pub async fn check(&self) -> Result<(), Error> {
        self.run(&["check", "-q"], &[], CHECK_PASSED).await.map(drop)
    }

    /// Whether the tables and the refcounts agree exactly. A leaked cluster can be one whose table entry is damaged.
    pub async fn is_consistent(&self) -> bool {
        self.run(&["check", "-q"], &[], &[0]).await.is_ok()
    }

    /// Which layer of the chain holds each range.
    pub async fn map(&self) -> Result<Value, Error> {
        self.query(&["map", "--output=json"]).await
    }

    /// The offset in the image's file at which its last uncompressed data ends.
    pub async fn data_end(&self) -> Result<u64, Error> {
        let map = self.map().await?;
        let end = |range: &Value| Some(range["offset"].as_u64()?.saturating_add(range["length"].as_u64()?));
        // The unwritten subclusters of a cluster have an offset too, and may lie beyond the end of the file.
        let data = map.as_array().into_iter().flatten().filter(|range| range["data"] == true);
        Ok(data.filter_map(end).max().unwrap_or(0))
    }

    /// Converts to qcow2, with zeros for the ranges that cannot be read.
    pub async fn salvage(&self, target: &str) -> Result<(), Error> {
        self.run(&["convert", "--salvage", "-q", "-O", "qcow2"], &[target], &[0]).await.map(drop)
    }

    pub async fn convert(&self, format: ImageFormat, target: &str) -> Result<(), Error> {
        self.run(&["convert", "-O", format.driver()], &[target], &[0]).await.map(drop)
    }

    pub async fn convert_to_stream_vmdk(&self, target: &str) -> Result<(), Error> {
        let options = "subformat=streamOptimized,adapter_type=lsilogic";
        self.run(&["convert", "-O", "vmdk", "-o", options], &[target], &[0]).await.map(drop)
    }

    async fn run(&self, command: &[&str], last: &[&str], accepted: &[i32]) -> Result<Vec<u8>, Error> {
        let image = format!("json:{}", self.options);
        // -U, because this process already holds the image locks.
        let arguments = [command, &["-U", "-f", self.format.driver(), &image], last].concat();
        let ended = output(&arguments).await.map_err(|error| self.unreadable(&format!("qemu-img: {error}")))?;
        if ended.status.code().is_some_and(|code| accepted.contains(&code)) {
            return Ok(ended.stdout);
        }
        let said = String::from_utf8_lossy(&ended.stderr).replace(&image, &self.name);
        if said.contains("No space left on device") || said.contains("Disk quota exceeded") {
            return Err(super::temporary::unwritable(&std::io::ErrorKind::StorageFull.into()));
        }
        Err(self.unreadable(said.lines().next().unwrap_or(&format!("qemu-img: {}", ended.status))))
    }

    pub fn unreadable(&self, cause: &str) -> Error {
        let message = format!("{} cannot be converted from {}: {cause}", self.name, self.format);
        let hint = "check that the file is complete and has this format; if it is a differencing disk, merge it with \
                    its parent in the program that created it";
        Refusal::new(Class::Invalid, Reason::ConversionFailed, message).hint(hint).into()
    }
}
