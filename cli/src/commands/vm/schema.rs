//! Validates a definition against libvirt's schema, with xmllint.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_vm_xml as xml;
use std::io;
use std::path::Path;
use tokio::process::Command;

const SCHEMA: &str = "/usr/share/libvirt/schemas/domain.rng";

/// xmllint's exit code for a document that violates the schema.
const INVALID: i32 = 3;

pub(super) enum Validity {
    Valid,
    Invalid(Refusal),
    /// The schema or xmllint is missing, or xmllint has failed.
    Unknown(Refusal),
}

pub(super) async fn validate(text: &str) -> Result<Validity, Refusal> {
    let filled = xml::Template::parse(text)?.fill_with_placeholders(false);
    Ok(match invalid_parts(&filled).await {
        Ok(parts) if parts.is_empty() => Validity::Valid,
        Ok(parts) => {
            let message = format!("the definition does not match libvirt's schema; check {}", parts.join(", "));
            let hint =
                "libvirt refuses or ignores such a setting; https://libvirt.org/formatdomain.html has the format";
            Validity::Invalid(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint))
        }
        Err(error) => {
            let message = format!("cannot validate the definition with xmllint and {SCHEMA}: {error}");
            let hint = "run the command on a host that has libvirt and the package libxml2-utils";
            Validity::Unknown(Refusal::new(Class::Precondition, Reason::LibvirtUnavailable, message).hint(hint))
        }
    })
}

async fn invalid_parts(text: &str) -> io::Result<Vec<String>> {
    std::fs::metadata(SCHEMA)?;
    let file = tempfile::NamedTempFile::new()?;
    let mut parts = Vec::new();
    if is_valid(file.path(), text).await? {
        return Ok(parts);
    }
    for (name, fragment) in xml::fragments(text) {
        if !is_valid(file.path(), &fragment).await? {
            parts.push(format!("<{name}>"));
        }
    }
    if parts.is_empty() {
        parts.push("<domain> for its type, and for missing or repeated elements".to_owned());
    }
    Ok(parts)
}

async fn is_valid(file: &Path, text: &str) -> io::Result<bool> {
    // The text is UTF-8 by now, whatever its declaration says.
    let declared = text.strip_prefix("<?xml").and_then(|rest| rest.split_once("?>"));
    std::fs::write(file, declared.map_or(text, |(_, content)| content))?;
    let output = Command::new("xmllint").args(["--noout", "--nonet", "--relaxng", SCHEMA]).arg(file).output().await?;
    match output.status.code() {
        Some(0) => Ok(true),
        Some(INVALID) => Ok(false),
        _ => Err(io::Error::other(format!("xmllint ended with {}", output.status))),
    }
}
