//! The files of an identity. Each is replaced atomically, and only its owner can read a private key.

use super::CertificateInfo;
use super::authority::failed;
use super::authority::new_key;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::wire::v1;
use rcgen::CertificateParams;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::fmt::Display;
use std::fs;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;

pub(crate) const CA: &str = "ca.pem";
pub(crate) const CA_KEY: &str = "ca-key.pem";
pub(crate) const CERTIFICATE: &str = "cert.pem";
pub(crate) const KEY: &str = "key.pem";

/// Far more than a bundle of CAs needs. Longer files are cut off, and then fail to parse.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(crate) fn unusable(dir: &Path, file: &str, why: impl Display) -> Refusal {
    let hint = if file == CA_KEY {
        "the CA's key is in the directory that `sdm cert ca` created, and in each member's identity"
    } else {
        "an identity is a directory with ca.pem, cert.pem and key.pem; `sdm cert issue --help` shows how to create one"
    };
    Refusal::new(Class::Invalid, Reason::BadTlsDir, format!("cannot use {}: {why}", dir.join(file).display()))
        .hint(hint)
}

pub(crate) fn read(dir: &Path, file: &str) -> Result<String, Refusal> {
    let mut text = String::new();
    let reading = fs::File::open(dir.join(file)).and_then(|open| open.take(FILE_BYTES_MAX).read_to_string(&mut text));
    reading.map_err(|error| unusable(dir, file, error))?;
    // Some editors add a byte order mark.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Returns the text of a file and the certificates in it, of which there is at least one.
pub(crate) fn read_certificates(dir: &Path, file: &str) -> Result<(String, Vec<CertificateDer<'static>>), Refusal> {
    let text = read(dir, file)?;
    // The text of ca.pem is sent to clients.
    if file == CA && text.contains("PRIVATE KEY") {
        return Err(unusable(dir, file, "it contains a private key, which belongs in ca-key.pem"));
    }
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok((text, certificates)),
        _ => Err(unusable(dir, file, "it is not a certificate in PEM format")),
    }
}

pub(crate) fn write(dir: &Path, file: &str, text: &str) -> Result<(), Refusal> {
    let mode = if matches!(file, KEY | CA_KEY) { 0o600 } else { 0o644 };
    let partial = dir.join(format!(".{file}.{}", std::process::id()));
    let replace = || -> io::Result<()> {
        if let Some(parent) = dir.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // A process with the same id may have left it.
        _ = fs::remove_file(&partial);
        let mut open = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial)?;
        // Whatever the umask is, a service must be able to read a certificate that root has renewed.
        open.set_permissions(fs::Permissions::from_mode(mode))?;
        open.write_all(text.as_bytes())?;
        open.sync_all()?;
        fs::rename(&partial, dir.join(file))?;
        fs::File::open(dir)?.sync_all()
    };
    replace().map_err(|error| {
        _ = fs::remove_file(&partial);
        let message = format!("cannot write {}: {error}", dir.join(file).display());
        Refusal::new(Class::Precondition, Reason::BadTlsDir, message).hint("check the directory's owner and free space")
    })
}

pub(crate) fn refuse_existing(dir: &Path, file: &str) -> Result<(), Refusal> {
    let path = dir.join(file);
    if !path.exists() {
        return Ok(());
    }
    Err(Refusal::new(Class::Conflict, Reason::IdentityExists, format!("{} already exists", path.display()))
        .hint("choose another directory, or move this one away if you want to replace it"))
}

/// An identity that has a private key and waits for its certificate.
pub struct NewIdentity {
    dir: PathBuf,
    /// The certificate signing request, in PEM format.
    pub request: String,
}

impl NewIdentity {
    /// Generates and stores a key, or uses the one that an interrupted try has left.
    pub fn begin(dir: &Path) -> Result<Self, Refusal> {
        refuse_existing(dir, CERTIFICATE)?;
        Self::resume(dir)
    }

    /// Like `begin`, but an existing certificate will be replaced.
    pub(crate) fn resume(dir: &Path) -> Result<Self, Refusal> {
        if !dir.join(KEY).exists() {
            write(dir, KEY, &new_key()?.serialize_pem())?;
        }
        let key = KeyPair::from_pem(&read(dir, KEY)?).map_err(|error| unusable(dir, KEY, error))?;
        let request = CertificateParams::default().serialize_request(&key).and_then(|request| request.pem());
        Ok(Self { dir: dir.to_owned(), request: request.map_err(failed)? })
    }

    /// Stores the certificate last, because it marks the identity as complete.
    pub fn install(&self, signed: &v1::SignedIdentity) -> Result<CertificateInfo, Refusal> {
        let certificate = CertificateInfo::from_pem(&signed.certificate_pem)?;
        if !read(&self.dir, CA).is_ok_and(|present| present == signed.ca_pem) {
            // Never overwrite another CA.
            refuse_existing(&self.dir, CA_KEY)?;
            write(&self.dir, CA, &signed.ca_pem)?;
        }
        if !signed.ca_key_pem.is_empty() {
            write(&self.dir, CA_KEY, &signed.ca_key_pem)?;
        }
        write(&self.dir, CERTIFICATE, &signed.certificate_pem)?;
        Ok(certificate)
    }
}
