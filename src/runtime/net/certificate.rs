//! The TLS server certificate that a node presents to clients and peers.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::crypto_provider;
use crate::pem::{self, PemError};

/// A reloadable certificate and private key. A reload affects all clones.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// The PEM files of the certificate and the key, or `None` if there are no files to reload.
    paths: Option<[PathBuf; 2]>,
    current: Arc<RwLock<LoadedCertificate>>,
}

#[derive(Clone, Debug)]
struct LoadedCertificate {
    /// Hash of both PEM files, used to skip reloads when they have not changed.
    content_hash: u64,
    config: Arc<ServerConfig>,
    expires_at_s: i64,
    /// The certificate chain, leaf first.
    chain: Arc<[CertificateDer<'static>]>,
}

impl Certificate {
    /// Loads the certificate chain and private key from PEM files.
    pub fn read(certificate_path: &Path, key_path: &Path) -> Result<Self, PemError> {
        Ok(Certificate {
            current: Arc::new(RwLock::new(parse_certificate(
                certificate_path,
                key_path,
                read_files(certificate_path, key_path)?,
            )?)),
            paths: Some([certificate_path.to_owned(), key_path.to_owned()]),
        })
    }

    /// Parses the certificate chain and private key from PEM text.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, PemError> {
        let pem_files = [certificate, key].map(Vec::from);
        let loaded =
            parse_certificate(Path::new("the certificate"), Path::new("the key"), pem_files)?;
        Ok(Certificate { paths: None, current: Arc::new(RwLock::new(loaded)) })
    }

    /// Reloads the certificate and private key for new connections. Does nothing if the files are
    /// unchanged, which preserves TLS session resumption.
    ///
    /// Fails and keeps the current certificate if the files are invalid. Also fails if the new
    /// certificate has expired at Unix time `now_s` and has an earlier expiry time than the current
    /// certificate.
    pub fn reload(&self, now_s: i64) -> Result<(), PemError> {
        let Some([certificate_path, key_path]) = &self.paths else { return Ok(()) };
        let pem_files = read_files(certificate_path, key_path)?;
        if self.current().content_hash != content_hash(&pem_files) {
            let new_certificate = parse_certificate(certificate_path, key_path, pem_files)?;
            if new_certificate.expires_at_s <= now_s
                && new_certificate.expires_at_s < self.expires_at_s()
            {
                return Err(PemError::invalid(certificate_path, "it has expired"));
            }
            *self.current.write().unwrap_or_else(PoisonError::into_inner) = new_certificate;
        }
        Ok(())
    }

    /// Returns the certificate's expiry time, in seconds since the Unix epoch.
    pub fn expires_at_s(&self) -> i64 {
        self.current().expires_at_s
    }

    pub(crate) fn chain(&self) -> Arc<[CertificateDer<'static>]> {
        self.current().chain
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        self.current().config.into()
    }

    fn current(&self) -> LoadedCertificate {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        current.clone()
    }
}

fn read_files(certificate_path: &Path, key_path: &Path) -> Result<[Vec<u8>; 2], PemError> {
    Ok([pem::read(certificate_path)?, pem::read(key_path)?])
}

fn content_hash([certificate, key]: &[Vec<u8>; 2]) -> u64 {
    pem::content_hash(&[certificate, key])
}

fn parse_certificate(
    certificate_path: &Path,
    key_path: &Path,
    pem_files: [Vec<u8>; 2],
) -> Result<LoadedCertificate, PemError> {
    let chain = pem::certificates(certificate_path, &pem_files[0])?;
    let invalid_pem_error =
        |error: &dyn std::fmt::Display| PemError::invalid(certificate_path, error);
    let (_, leaf) =
        X509Certificate::from_der(&chain[0]).map_err(|error| invalid_pem_error(&error))?;
    let expires_at_s = leaf.validity().not_after.timestamp();
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid_pem_error(&error))?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), pem::private_key(key_path, &pem_files[1])?);
    let mut config = config.map_err(|error| invalid_pem_error(&error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(LoadedCertificate {
        content_hash: content_hash(&pem_files),
        config: Arc::new(config),
        expires_at_s,
        chain: chain.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_certificate(files: &[PathBuf; 2], host: &str) {
        let generated_certificate =
            rcgen::generate_simple_self_signed([host.to_owned()]).expect("a certificate");
        std::fs::write(&files[0], generated_certificate.cert.pem()).expect("written");
        std::fs::write(&files[1], generated_certificate.signing_key.serialize_pem())
            .expect("written");
    }

    /// Detects reloads by comparing `ServerConfig` pointers, because replacing the config discards
    /// the TLS session cache.
    #[test]
    fn reload_applies_only_changed_valid_files() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = ["pem", "key"].map(|extension| dir.path().join(extension));
        write_certificate(&files, "a.example");
        let certificate = Certificate::read(&files[0], &files[1]).expect("a certificate");
        let initial_config = certificate.current().config;
        let is_unchanged = || Arc::ptr_eq(&initial_config, &certificate.current().config);
        certificate.reload(0).expect("reload unchanged files");
        assert!(is_unchanged());
        std::fs::write(&files[1], "no key").expect("written");
        certificate.reload(0).expect_err("there is no key");
        assert!(is_unchanged());
        write_certificate(&files, "b.example");
        certificate.reload(0).expect("a new one");
        assert!(!is_unchanged());
    }

    #[test]
    fn expired_certificate_does_not_replace_valid_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = ["pem", "key"].map(|extension| dir.path().join(extension));
        write_certificate(&files, "a.example");
        let certificate = Certificate::read(&files[0], &files[1]).expect("a certificate");
        let expires_at_s = certificate.expires_at_s();
        let mut expired_certificate =
            rcgen::CertificateParams::new(["a.example".to_owned()]).expect("a name");
        expired_certificate.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let key = rcgen::KeyPair::generate().expect("a key");
        let expired_certificate = expired_certificate.self_signed(&key).expect("a certificate");
        std::fs::write(&files[0], expired_certificate.pem()).expect("written");
        std::fs::write(&files[1], key.serialize_pem()).expect("written");
        let now_s = 1_800_000_000;
        certificate.reload(now_s).expect_err("the certificate expired in 2020");
        assert_eq!(certificate.expires_at_s(), expires_at_s);
    }
}
