//! The TLS server certificate that a node presents to clients and peers.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::pem::{self, PemError};
use crate::provider;

/// A reloadable certificate and private key, read from two PEM files. A reload affects all clones.
#[derive(Clone, Debug)]
pub struct Certificate {
    certificate: PathBuf,
    key: PathBuf,
    present: Arc<RwLock<Present>>,
}

#[derive(Clone, Debug)]
struct Present {
    /// Hash of both PEM files, used to skip reloads when they have not changed.
    mark: u64,
    config: Arc<ServerConfig>,
    expires_s: i64,
    /// The certificate chain, leaf first.
    chain: Arc<[CertificateDer<'static>]>,
}

impl Certificate {
    /// Loads the certificate chain and private key from PEM files.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, PemError> {
        Ok(Certificate {
            present: Arc::new(RwLock::new(parse(certificate, key, hold(certificate, key)?)?)),
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        })
    }

    /// Reloads both files for new connections. Keeps the current certificate if the files are
    /// invalid, or if they are unchanged, which preserves TLS session resumption. Also rejects a
    /// certificate that has expired by Unix time `now_s` if the current one expires later.
    pub fn reload(&self, now_s: i64) -> Result<(), PemError> {
        let held = hold(&self.certificate, &self.key)?;
        if self.present().mark != mark(&held) {
            let new = parse(&self.certificate, &self.key, held)?;
            if new.expires_s <= now_s && new.expires_s < self.expires_s() {
                return Err(PemError::unfit(&self.certificate, "it has expired"));
            }
            *self.present.write().unwrap_or_else(PoisonError::into_inner) = new;
        }
        Ok(())
    }

    /// Returns the certificate's expiry time, in seconds since the Unix epoch.
    pub fn expires_s(&self) -> i64 {
        self.present().expires_s
    }

    pub(crate) fn chain(&self) -> Arc<[CertificateDer<'static>]> {
        self.present().chain
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        self.present().config.into()
    }

    fn present(&self) -> Present {
        let present = self.present.read().unwrap_or_else(PoisonError::into_inner);
        present.clone()
    }
}

fn hold(certificate: &Path, key: &Path) -> Result<[Vec<u8>; 2], PemError> {
    Ok([pem::read(certificate)?, pem::read(key)?])
}

fn mark([certificate, key]: &[Vec<u8>; 2]) -> u64 {
    pem::mark(&[certificate, key])
}

fn parse(certificate: &Path, key: &Path, held: [Vec<u8>; 2]) -> Result<Present, PemError> {
    let chain = pem::certificates(certificate, &held[0])?;
    let unfit = |error: &dyn std::fmt::Display| PemError::unfit(certificate, error);
    let (_, own) = X509Certificate::from_der(&chain[0]).map_err(|error| unfit(&error))?;
    let expires_s = own.validity().not_after.timestamp();
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| unfit(&error))?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), pem::private_key(key, &held[1])?);
    let mut config = config.map_err(|error| unfit(&error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Present { mark: mark(&held), config: Arc::new(config), expires_s, chain: chain.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(files: &[PathBuf; 2], host: &str) {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).expect("a certificate");
        std::fs::write(&files[0], made.cert.pem()).expect("written");
        std::fs::write(&files[1], made.signing_key.serialize_pem()).expect("written");
    }

    /// Compares `ServerConfig` pointers, because the TLS session cache lives in the config.
    #[test]
    fn files_are_taken_anew_when_they_changed_and_can_be_used() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = ["pem", "key"].map(|end| dir.path().join(end));
        write(&files, "a.example");
        let certificate = Certificate::read(&files[0], &files[1]).expect("a certificate");
        let first = certificate.present().config;
        let is_first = || Arc::ptr_eq(&first, &certificate.present().config);
        certificate.reload(0).expect("as it was");
        assert!(is_first());
        std::fs::write(&files[1], "no key").expect("written");
        certificate.reload(0).expect_err("there is no key");
        assert!(is_first());
        write(&files, "b.example");
        certificate.reload(0).expect("a new one");
        assert!(!is_first());
    }

    #[test]
    fn one_that_has_expired_does_not_replace_a_good_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = ["pem", "key"].map(|end| dir.path().join(end));
        write(&files, "a.example");
        let certificate = Certificate::read(&files[0], &files[1]).expect("a certificate");
        let expires_s = certificate.expires_s();
        let mut old = rcgen::CertificateParams::new(["a.example".to_owned()]).expect("a name");
        old.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let key = rcgen::KeyPair::generate().expect("a key");
        let old = old.self_signed(&key).expect("a certificate");
        std::fs::write(&files[0], old.pem()).expect("written");
        std::fs::write(&files[1], key.serialize_pem()).expect("written");
        let now_s = 1_800_000_000;
        certificate.reload(now_s).expect_err("it ended in 2020");
        assert_eq!(certificate.expires_s(), expires_s);
    }
}
