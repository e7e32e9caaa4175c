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
use crate::pem::{self, PemError};
use crate::provider;

/// A reloadable set of trusted CA certificates. A reload affects all clones.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// The PEM file, or `None` for the system trust store.
    file: Option<PathBuf>,
    present: Arc<RwLock<Present>>,
}

#[derive(Clone, Debug)]
struct Present {
    /// Hash of the PEM file, used to skip reloads when it has not changed.
    mark: u64,
    config: Arc<ClientConfig>,
    /// The root certificates, or `None` for the system trust store.
    roots: Option<Arc<RootCertStore>>,
}

impl Authorities {
    /// Loads CA certificates from a PEM file.
    pub fn of_file(file: &Path) -> Result<Self, PemError> {
        Ok(Authorities {
            file: Some(file.to_owned()),
            present: Arc::new(RwLock::new(parse(file, pem::read(file)?)?)),
        })
    }

    /// Loads the system trust store, which `SSL_CERT_FILE` overrides. The result is cached because
    /// loading is slow.
    pub fn of_system() -> io::Result<Self> {
        static CONFIG: OnceLock<Result<Arc<ClientConfig>, String>> = OnceLock::new();
        let config = CONFIG.get_or_init(|| {
            let mut authorities = RootCertStore::empty();
            let found = rustls_native_certs::load_native_certs();
            authorities.add_parsable_certificates(found.certs);
            if authorities.is_empty() {
                let why = found.errors.first().map(|error| format!(": {error}"));
                return Err(format!(
                    "this system has no certificates of authorities{}; name a file of them in \
                     SSL_CERT_FILE",
                    why.unwrap_or_default()
                ));
            }
            Ok(config(authorities))
        });
        let config = config.clone().map_err(io::Error::other)?;
        Ok(Authorities {
            file: None,
            present: Arc::new(RwLock::new(Present { mark: 0, config, roots: None })),
        })
    }

    /// Reloads the PEM file. Keeps the current certificates if the file is unreadable or unchanged.
    pub fn reload(&self) -> Result<(), PemError> {
        if let Some(file) = &self.file {
            let held = pem::read(file)?;
            if self.present().mark != pem::mark(&[&held]) {
                let new = parse(file, held)?;
                *self.present.write().unwrap_or_else(PoisonError::into_inner) = new;
            }
        }
        Ok(())
    }

    /// Verifies `certificate` for `host` at Unix time `now_s`, as a client with this trust store
    /// would. Returns the error, or `None` if the certificate is valid or this is the system trust
    /// store.
    pub fn distrust(&self, certificate: &Certificate, host: &str, now_s: u64) -> Option<String> {
        let roots = self.present().roots?;
        let chain = certificate.chain();
        let (own, others) = chain.split_first()?;
        let Ok(name) = ServerName::try_from(host) else {
            return Some(format!("{host} is no host that a certificate can name"));
        };
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s));
        let verified = match verifier {
            Ok(verifier) => verifier.verify_server_cert(own, others, &name, &[], now),
            Err(error) => return Some(error.to_string()),
        };
        verified.err().map(|error| error.to_string())
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        self.present().config
    }

    fn present(&self) -> Present {
        let present = self.present.read().unwrap_or_else(PoisonError::into_inner);
        present.clone()
    }
}

fn parse(file: &Path, held: Vec<u8>) -> Result<Present, PemError> {
    let mut authorities = RootCertStore::empty();
    for certificate in pem::certificates(file, &held)? {
        authorities.add(certificate).map_err(|error| PemError::unfit(file, error))?;
    }
    Ok(Present {
        mark: pem::mark(&[&held]),
        config: config(authorities.clone()),
        roots: Some(Arc::new(authorities)),
    })
}

fn config(authorities: RootCertStore) -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has the usual algorithms")
        .with_root_certificates(authorities);
    Arc::new(config.with_no_client_auth())
}
