//! Reads certificates and private keys from PEM files.

use std::fmt::Display;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Maximum PEM file size, about four times a typical system CA bundle.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// An error loading a PEM file.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    #[error("{}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{} has no {section} in PEM: -----BEGIN …", path.display())]
    MissingSection { path: PathBuf, section: &'static str },
    #[error("{}: {reason}", path.display())]
    Invalid { path: PathBuf, reason: String },
}

impl PemError {
    pub(crate) fn invalid(path: &Path, reason: impl Display) -> Self {
        PemError::Invalid { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Reads a PEM file.
pub fn read(path: &Path) -> Result<Vec<u8>, PemError> {
    let unreadable_error = |source| PemError::Unreadable { path: path.to_owned(), source };
    if std::fs::metadata(path).map_err(unreadable_error)?.len() > MAX_FILE_BYTES {
        return Err(PemError::invalid(path, "the file is too large for a certificate file"));
    }
    let mut bytes = std::fs::read(path).map_err(unreadable_error)?;
    // Strip a byte-order mark, which some editors write and which would hide the PEM header line.
    if bytes.starts_with(b"\xef\xbb\xbf") {
        bytes.drain(..3);
    }
    Ok(bytes)
}

/// Hashes file contents to detect changes without keeping a copy of the private key.
pub fn content_hash(contents: &[&[u8]]) -> u64 {
    let mut hasher = DefaultHasher::new();
    contents.hash(&mut hasher);
    hasher.finish()
}

/// Parses the certificates in a PEM file. Fails if there are none.
pub fn certificates(
    path: &Path,
    contents: &[u8],
) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let parsed_certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(contents).collect();
    let parsed_certificates =
        parsed_certificates.map_err(|error| PemError::invalid(path, error))?;
    if parsed_certificates.is_empty() {
        Err(PemError::MissingSection { path: path.to_owned(), section: "certificate" })
    } else {
        Ok(parsed_certificates)
    }
}

/// Parses the private key in a PEM file.
pub fn private_key(path: &Path, contents: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let key = PrivateKeyDer::from_pem_slice(contents);
    key.map_err(|_| PemError::MissingSection { path: path.to_owned(), section: "private key" })
}
