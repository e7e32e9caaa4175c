//! Sets up authentication and TLS for `kinfold dev --secure`.
//!
//! Guarantees: all files are created in one directory that only its owner can read. Existing files
//! are reused.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::StatusCode;
use kinfold_client::{Access, Client, ClientError, DEFAULT_TIMEOUT, Reply};

use super::super::error::CliError;
use super::certificates::Authority;
use super::{Keeper, files, new_secret, read_key};
use crate::config::Config;
use crate::protocol::access::{Grant, Mode};
use crate::secret::Secrets;

/// Interval between attempts to create the access key while the nodes are starting.
const POLL: Duration = Duration::from_millis(100);

/// Paths of the secret and TLS files of a secure development cluster.
pub struct Closed {
    dir: PathBuf,
    secret: PathBuf,
    /// Paths of the localhost certificate and private key that all nodes share.
    certificate: [PathBuf; 2],
    authorities: PathBuf,
}

/// The credentials that clients need for a secure development cluster.
pub struct Secure {
    pub access: Access,
    /// Path of a curl config file with the access key and CA, for `curl -K FILE`.
    pub curl: PathBuf,
    /// Paths of the access key file and the CA certificate.
    pub files: [PathBuf; 2],
}

impl Closed {
    /// Creates a cluster secret, a CA and a certificate in `dir`, unless they already exist.
    pub fn make(dir: &Path) -> Result<Self, CliError> {
        let authority = Authority::open(dir)?;
        let secret = dir.join("secret");
        if !secret.exists() {
            files::create(&secret, &format!("{}\n", new_secret().line()))?;
        }
        let made = ["pem", "key"].map(|end| dir.join(format!("localhost.{end}")));
        let certificate = match made.iter().all(|file| file.exists()) {
            true => made,
            false => {
                let hosts = ["localhost", "127.0.0.1"].map(str::to_owned);
                authority.issue("localhost", &hosts, false)?
            }
        };
        Ok(Closed {
            dir: dir.to_owned(),
            secret,
            certificate,
            authorities: authority.certificate(),
        })
    }

    /// Configures a node to require authentication and TLS with these files.
    pub fn apply(&self, config: &mut Config) {
        config.access.secret_file = Some(self.secret.clone());
        config.access.mode = Some(Mode::Enforce);
        let [certificate, key] = self.certificate.clone();
        config.tls.certificate = Some(certificate);
        config.tls.key = Some(key);
        config.tls.authorities = Some(self.authorities.clone());
        config.tls.required = true;
    }

    /// Returns the client credentials. If there is no access key yet, waits for the cluster and
    /// creates one with all permissions.
    pub async fn open(self, endpoints: &[String]) -> Result<Secure, CliError> {
        let known = Access::default().with_authorities(&self.authorities)?;
        let key_file = self.dir.join("key");
        if !key_file.exists() {
            let keeper = Keeper {
                client: Client::with_access(&endpoints[0], DEFAULT_TIMEOUT, &known)?,
                secrets: Some(Secrets::read(&self.secret)?),
            };
            let everything = [Grant::everything().to_string()];
            // A node may accept connections before it is ready, so poll `/readyz`.
            let is_ready = |reply: Result<Reply, ClientError>| {
                reply.is_ok_and(|reply: Reply| reply.status == StatusCode::OK)
            };
            while !is_ready(keeper.client.get("/readyz").await) {
                tokio::time::sleep(POLL).await;
            }
            let made = loop {
                match keeper.make(&serde_json::json!({"name": "dev", "allow": everything})).await {
                    Ok(made) => break made,
                    Err(error) if error.exit_code() == super::super::error::UNAVAILABLE => {
                        tokio::time::sleep(POLL).await;
                    }
                    Err(error) => return Err(error),
                }
            };
            let key = made["key"].as_str().unwrap_or_default();
            files::create(&key_file, &format!("{key}\n"))?;
        }
        let key = read_key(&key_file)?;
        let curl = self.dir.join("curl");
        if !curl.exists() {
            let text = format!(
                "cacert = {:?}\nheader = \"Authorization: Bearer {key}\"\n",
                self.authorities
            );
            files::create(&curl, &text)?;
        }
        Ok(Secure { access: known.with_key(&key)?, curl, files: [key_file, self.authorities] })
    }
}
