//! The certificate authorities (CAs) trusted for outbound TLS connections.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::Certificate;
use crate::crypto_provider;
use crate::pem::{self, PemError};

/// A reloadable set of trusted CA certificates. A reload affects all clones.
#[derive(Clone, Debug)]
pub struct TrustStore {
    /// The PEM file, or `None` if there is no file to reload.
    pem_path: Option<PathBuf>,
    loaded_roots: Arc<RwLock<LoadedRoots>>,
}

#[derive(Clone, Debug)]
struct LoadedRoots {
    /// Hash of the PEM file, used to skip reloads when it has not changed.
    content_hash: u64,
    config: Arc<ClientConfig>,
    /// The root certificates, or `None` for the system trust store.
    roots: Option<Arc<RootCertStore>>,
}

impl TrustStore {
    /// Loads CA certificates from a PEM file.
    pub fn from_file(file: &Path) -> Result<Self, PemError> {
        Ok(TrustStore {
            pem_path: Some(file.to_owned()),
            loaded_roots: Arc::new(RwLock::new(parse_roots(file, pem::read(file)?)?)),
        })
    }

    /// Parses CA certificates from PEM text.
    pub fn from_pem(text: &str) -> Result<Self, PemError> {
        let roots = parse_roots(Path::new("the text"), text.trim_start_matches('\u{feff}').into())?;
        Ok(TrustStore { pem_path: None, loaded_roots: Arc::new(RwLock::new(roots)) })
    }

    /// Loads the system trust store, which `SSL_CERT_FILE` overrides. The result is cached because
    /// loading is slow.
    pub fn from_system() -> io::Result<Self> {
        static CONFIG: OnceLock<Result<Arc<ClientConfig>, String>> = OnceLock::new();
        let config = CONFIG.get_or_init(|| {
            let mut authorities = RootCertStore::empty();
            let native_certs = rustls_native_certs::load_native_certs();
            authorities.add_parsable_certificates(native_certs.certs);
            if authorities.is_empty() {
                let cause = native_certs.errors.first().map(|error| format!(": {error}"));
                return Err(format!(
                    "this system has no CA certificates{}; set SSL_CERT_FILE to a CA bundle",
                    cause.unwrap_or_default()
                ));
            }
            Ok(config(authorities))
        });
        let config = config.clone().map_err(io::Error::other)?;
        Ok(TrustStore {
            pem_path: None,
            loaded_roots: Arc::new(RwLock::new(LoadedRoots {
                content_hash: 0,
                config,
                roots: None,
            })),
        })
    }

    /// Creates a trust store that accepts any certificate.
    pub(crate) fn unverified() -> Self {
        let roots =
            LoadedRoots { content_hash: 0, config: crate::unverified::config(), roots: None };
        TrustStore { pem_path: None, loaded_roots: Arc::new(RwLock::new(roots)) }
    }

    /// Reloads the PEM file. Keeps the current certificates if the file is unreadable or unchanged.
    pub fn reload(&self) -> Result<(), PemError> {
        if let Some(file) = &self.pem_path {
            let pem_bytes = pem::read(file)?;
            if self.current().content_hash != pem::content_hash(&[&pem_bytes]) {
                let new_roots = parse_roots(file, pem_bytes)?;
                *self.loaded_roots.write().unwrap_or_else(PoisonError::into_inner) = new_roots;
            }
        }
        Ok(())
    }

    /// Verifies `certificate` for `host` at Unix time `now_s`, as a client with this trust store
    /// would. Returns the error, or `None` if the certificate is valid. The system trust store
    /// skips the check and returns `None`.
    pub fn verification_error(
        &self,
        certificate: &Certificate,
        host: &str,
        now_s: u64,
    ) -> Option<String> {
        let roots = self.current().roots?;
        let chain = certificate.chain();
        let (leaf, intermediates) = chain.split_first()?;
        let Ok(name) = ServerName::try_from(host) else {
            return Some(format!("{host} is not a valid TLS server name"));
        };
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, crypto_provider()).build();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s));
        let verification_result = match verifier {
            Ok(verifier) => verifier.verify_server_cert(leaf, intermediates, &name, &[], now),
            Err(error) => return Some(error.to_string()),
        };
        verification_result.err().map(|error| error.to_string())
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        self.current().config
    }

    fn current(&self) -> LoadedRoots {
        let current = self.loaded_roots.read().unwrap_or_else(PoisonError::into_inner);
        current.clone()
    }
}

fn parse_roots(file: &Path, pem_bytes: Vec<u8>) -> Result<LoadedRoots, PemError> {
    let mut root_store = RootCertStore::empty();
    for certificate in pem::certificates(file, &pem_bytes)? {
        root_store.add(certificate).map_err(|error| PemError::invalid(file, error))?;
    }
    Ok(LoadedRoots {
        content_hash: pem::content_hash(&[&pem_bytes]),
        config: config(root_store.clone()),
        roots: Some(Arc::new(root_store)),
    })
}

fn config(root_store: RootCertStore) -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default TLS versions")
        .with_root_certificates(root_store);
    Arc::new(config.with_no_client_auth())
}
