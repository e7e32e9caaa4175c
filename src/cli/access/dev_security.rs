//! Sets up authentication and TLS for `kinfold dev --secure`.
//!
//! Guarantees: all files are created in one directory that only its owner can read. Existing files
//! are reused.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::StatusCode;
use kinfold_base::secret::Secrets;
use kinfold_client::{Access, Client, ClientError, DEFAULT_TIMEOUT, Reply};
use kinfold_cluster::access::{AuthMode, Grant};

use super::certificates::CertificateAuthority;
use super::{AccessKeyClient, files, new_secret, read_key};
use crate::cli::error::CliError;
use crate::config::Config;

/// Interval between attempts to create the access key while the nodes are starting.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Paths of the secret and TLS files of a secure development cluster.
pub struct DevSecurityFiles {
    dir: PathBuf,
    secret_path: PathBuf,
    /// Paths of the localhost certificate and private key that all nodes share.
    certificate_and_key_paths: [PathBuf; 2],
    ca_path: PathBuf,
}

/// The credentials that clients need for a secure development cluster.
pub struct DevCredentials {
    pub access: Access,
    /// Path of a curl config file with the access key and CA, for `curl -K FILE`.
    pub curl_config: PathBuf,
    /// Paths of the access key file and the CA certificate.
    pub key_and_ca_paths: [PathBuf; 2],
}

impl DevSecurityFiles {
    /// Creates a cluster secret, a CA and a certificate in `dir`, unless they already exist.
    pub fn create(dir: &Path) -> Result<Self, CliError> {
        let authority = CertificateAuthority::open(dir)?;
        let secret_path = dir.join("secret");
        if !secret_path.exists() {
            files::create(&secret_path, &format!("{}\n", new_secret().to_base64()))?;
        }
        let paths = ["pem", "key"].map(|extension| dir.join(format!("localhost.{extension}")));
        let certificate_and_key_paths = if paths.iter().all(|file| file.exists()) {
            paths
        } else {
            let hosts = ["localhost", "127.0.0.1"].map(str::to_owned);
            authority.issue(dir, "localhost", &hosts, false)?
        };
        Ok(DevSecurityFiles {
            dir: dir.to_owned(),
            secret_path,
            certificate_and_key_paths,
            ca_path: authority.certificate_path(),
        })
    }

    /// Configures a node to require authentication and TLS with these files.
    pub fn apply(&self, config: &mut Config) {
        config.access.secret_file = Some(self.secret_path.clone());
        config.access.mode = Some(AuthMode::Enforce);
        let [certificate, key] = self.certificate_and_key_paths.clone();
        config.tls.certificate = Some(certificate);
        config.tls.key = Some(key);
        config.tls.authorities = Some(self.ca_path.clone());
        config.tls.required = Some(true);
    }

    /// Returns the client credentials. If there is no access key yet, waits for the cluster and
    /// creates one with all permissions.
    pub async fn create_credentials(
        self,
        endpoints: &[String],
    ) -> Result<DevCredentials, CliError> {
        let tls_access = Access::default().with_authorities(&self.ca_path)?;
        let key_file = self.dir.join("key");
        if !key_file.exists() {
            let key_client = AccessKeyClient {
                client: Client::with_access(&endpoints[0], DEFAULT_TIMEOUT, &tls_access)?,
                secrets: Some(Secrets::read(&self.secret_path)?),
            };
            let all_permissions = [Grant::full_access().to_string()];
            // A node may accept connections before it is ready, so poll `/readyz`.
            let is_ready = |reply: Result<Reply, ClientError>| {
                reply.is_ok_and(|reply: Reply| reply.status == StatusCode::OK)
            };
            while !is_ready(key_client.client.get("/readyz").await) {
                tokio::time::sleep(READINESS_POLL_INTERVAL).await;
            }
            let created = loop {
                match key_client
                    .create_key(&serde_json::json!({"name": "dev", "allow": all_permissions}))
                    .await
                {
                    Ok(created) => break created,
                    Err(error) if error.exit_code() == crate::cli::error::EXIT_UNAVAILABLE => {
                        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
                    }
                    Err(error) => return Err(error),
                }
            };
            let key = created["key"].as_str().unwrap_or_default();
            files::create(&key_file, &format!("{key}\n"))?;
        }
        let key = read_key(&key_file)?;
        let curl_config = self.dir.join("curl");
        if !curl_config.exists() {
            let text =
                format!("cacert = {:?}\nheader = \"Authorization: Bearer {key}\"\n", self.ca_path);
            files::create(&curl_config, &text)?;
        }
        Ok(DevCredentials {
            access: tls_access.with_key(&key)?,
            curl_config,
            key_and_ca_paths: [key_file, self.ca_path],
        })
    }
}
