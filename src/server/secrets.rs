//! Loads and periodically reloads a node's cluster secret and TLS files.
//!
//! Guarantees: a node does not start unless the configured secret and certificate load. Both are
//! reloaded every [`RELOAD_INTERVAL`], and changes apply to all components at once. If a reload
//! fails, the previous contents stay in effect, and the error is logged if a retry fails too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use kinfold_api::access::AccessControl;
use kinfold_api::access::audit::AuditLog;
use kinfold_api::access::cors::{AllowedHosts, BrowserPolicy};
use kinfold_base::clock::Clock;
use kinfold_base::secret::{Secrets, SharedSecrets};
use kinfold_cluster::access::{AuthMode, SecurityStatus};
use kinfold_net::{Certificate, TrustStore};
use kinfold_node::Node;
use kinfold_node::metrics::{MetricFamily, MetricSamples};
use kinfold_transport::http::{self, PeerAuthenticator, PeerTls, PeerTlsPolicy};

use super::host;
use crate::config::Config;

/// Appended to the log message when a secret or certificate fails to reload.
const RELOAD_FAILED_SUFFIX: &str = "keeping the previously loaded version";
/// Interval between reloads of the secret and TLS files. The documentation guarantees that changes
/// take effect within ten seconds.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a new reload error is confirmed. A certificate and its key are replaced one after the
/// other, so a reload in between finds a missing file or a mismatch.
const RELOAD_RETRY_DELAY: Duration = Duration::from_secs(3);
/// A warning is logged once the certificate expires within this many seconds.
const CERTIFICATE_EXPIRY_WARNING_S: i64 = 14 * 86_400;

/// A node's cluster secret, TLS certificate and trusted CAs, with the related settings.
pub struct NodeSecrets {
    config: Config,
    listen_addr: SocketAddr,
    secrets: Option<SharedSecrets>,
    peer_auth: PeerAuthenticator,
    /// The configured certificate.
    certificate: Option<Certificate>,
    /// The certificate that the node presents: the configured one, or a throwaway one for peers that
    /// share its secret.
    server_certificate: Option<Certificate>,
    authorities: Option<TrustStore>,
    peer_tls: Option<PeerTls>,
    /// Number of incoming connections that did not use TLS although this node offers it.
    plaintext_connections: AtomicU64,
}

/// Generates a self-signed certificate that lasts as long as the process.
fn throwaway_certificate() -> anyhow::Result<Certificate> {
    let generated = rcgen::generate_simple_self_signed(["kinfold-peer.invalid".to_owned()])
        .context("failed to generate a certificate for peer connections")?;
    Ok(Certificate::from_pem(&generated.cert.pem(), &generated.signing_key.serialize_pem())?)
}

impl NodeSecrets {
    /// Loads the configured secret and TLS files for a node that listens on `listen_addr`.
    pub fn open(config: &Config, listen_addr: SocketAddr) -> anyhow::Result<Self> {
        let (access, tls) = (&config.access, &config.tls);
        let secrets = access.secret_file.as_deref().map(Secrets::read);
        let secrets = secrets.transpose()?.map(SharedSecrets::new);
        let certificate = match (&tls.certificate, &tls.key) {
            (Some(certificate), Some(key)) => {
                let read_result = Certificate::read(certificate, key);
                Some(read_result.context("the [tls] section")?)
            }
            _ => None,
        };
        let authorities = tls.authorities.as_deref().map(TrustStore::from_file);
        let authorities = authorities.transpose().context("tls.authorities")?;
        let server_certificate = match (&certificate, &secrets) {
            (None, Some(_)) => Some(throwaway_certificate()?),
            _ => certificate.clone(),
        };
        let policy = match (access.mode(), tls.is_required()) {
            (AuthMode::Enforce, true) => PeerTlsPolicy::Encrypted,
            (AuthMode::Enforce, false) => PeerTlsPolicy::EncryptedAfterUpgrade,
            (_, true) => PeerTlsPolicy::Verified(authorities.clone()),
            (_, false) => PeerTlsPolicy::Optional,
        };
        let peer_tls = server_certificate.is_some().then(|| PeerTls::new(policy));
        Ok(NodeSecrets {
            peer_auth: PeerAuthenticator::new(access.mode(), secrets.clone()),
            config: config.clone(),
            listen_addr,
            secrets,
            certificate,
            server_certificate,
            authorities,
            peer_tls,
            plaintext_connections: AtomicU64::new(0),
        })
    }

    /// Returns the reason why clients with the same CAs would reject this node's certificate, or
    /// `None` if the certificate is acceptable. `now_s` is Unix time in seconds.
    pub fn certificate_problem(&self, now_s: i64) -> Option<String> {
        let (certificate, authorities) = (self.certificate.as_ref()?, self.authorities.as_ref()?);
        let advertised_address = self.config.node.advertise.as_deref();
        let advertised_address = advertised_address.and_then(|address| address.rsplit_once(':'));
        let host = match advertised_address {
            Some((host, _)) => host.trim_matches(['[', ']']).to_owned(),
            None => self.listen_addr.ip().to_string(),
        };
        let reason =
            authorities.verification_error(certificate, &host, now_s.max(0).cast_unsigned())?;
        Some(format!(
            "clients with the same CAs will not trust this node's certificate at {host}: {reason}; \
             check certificate and authorities under [tls]"
        ))
    }

    /// Returns this node's identity for peer connections, with its peer authentication and TLS
    /// settings.
    pub fn identity(&self, name: &str, address: &str) -> http::TransportIdentity {
        http::TransportIdentity::new(name, address)
            .with_security(self.peer_auth.clone(), self.peer_tls.clone())
    }

    /// Records the format version that the cluster requires, which decides whether peers may use plaintext.
    pub fn observe_min_format_version(&self, version: u32) {
        if let Some(peer_tls) = &self.peer_tls {
            peer_tls.observe_min_format_version(version);
        }
    }

    /// Builds the access control settings for client requests.
    pub fn access_control(&self) -> AccessControl {
        let access = &self.config.access;
        let configured_hosts = access.hosts.iter().map(|host| host.to_ascii_lowercase());
        let own_name = [self.config.node.name.to_ascii_lowercase()].into_iter();
        let advertised_host = self.config.node.advertise.as_deref();
        let advertised_host = advertised_host.and_then(|address| address.rsplit_once(':'));
        let advertised_host = advertised_host.map(|(host, _)| host.to_ascii_lowercase());
        let is_open = access.mode() != AuthMode::Enforce;
        let hosts = is_open.then(|| AllowedHosts {
            names: configured_hosts.chain(own_name).chain(advertised_host).collect(),
        });
        let mut browser_policy = BrowserPolicy::new(access.allowed_origins(), hosts);
        if self.config.node.is_emulator {
            browser_policy = browser_policy.for_emulator(&access.origins);
        }
        AccessControl {
            mode: access.mode(),
            secrets: self.secrets.clone(),
            stale_after: access.stale_after,
            browser_policy,
            audit: AuditLog::new(access.audit_file()),
            ..AccessControl::default()
        }
    }

    /// Returns the authentication mode and secret fingerprints that this node reports to its peers.
    pub fn security_status(&self) -> SecurityStatus {
        let secrets = self.secrets.as_ref().map(|secrets| secrets.get().raw_fingerprints());
        SecurityStatus {
            mode: self.config.access.mode(),
            secret_fingerprints: secrets.unwrap_or_default(),
        }
    }

    /// Returns the TLS server certificate, or `None` if the node has neither a certificate nor a secret.
    pub fn certificate(&self) -> Option<Certificate> {
        self.server_certificate.clone()
    }

    /// Counts an incoming plaintext connection. Returns true if the connection must be rejected
    /// because TLS is required.
    pub fn record_plaintext_connection(&self) -> bool {
        if self.server_certificate.is_some() {
            self.plaintext_connections.fetch_add(1, Ordering::Relaxed);
        }
        self.config.tls.is_required()
    }

    /// Returns the metrics for peer authentication, plaintext connections and certificate expiry.
    pub fn metric_families(&self, clock: &dyn Clock) -> Vec<MetricFamily> {
        let mut metric_families = Vec::new();
        let mut add_family =
            |name, help, samples| metric_families.push(MetricFamily { name, help, samples });
        let unlabelled_counter = |value| MetricSamples::Counter(vec![(Vec::new(), value)]);
        if self.secrets.is_some() {
            let help = "Peer connections that were not authenticated with the cluster secret";
            let unauthenticated_count = self.peer_auth.unauthenticated_count();
            add_family("kinfold_unproven_peers", help, unlabelled_counter(unauthenticated_count));
        }
        if let Some(peer_tls) = &self.peer_tls {
            let labelled_sample = |from: &str, value| (vec![("from", from.to_owned())], value);
            let outgoing_count = peer_tls.plaintext_fallback_count();
            let incoming_count = self.plaintext_connections.load(Ordering::Relaxed);
            let connection_counts = vec![
                labelled_sample("others", incoming_count),
                labelled_sample("this_node", outgoing_count),
            ];
            let help = "Connections without TLS, by initiator";
            add_family(
                "kinfold_plain_connections",
                help,
                MetricSamples::Counter(connection_counts),
            );
        }
        if let Some(certificate) = &self.certificate {
            let now_s = (clock.now().wall_us / 1_000_000) as i64;
            let days_until_expiry = (certificate.expires_at_s() - now_s) as f64 / 86_400.0;
            let help = "Days until this node's certificate expires";
            let samples = MetricSamples::Gauge(vec![(Vec::new(), days_until_expiry)]);
            add_family("kinfold_certificate_days_left", help, samples);
        }
        metric_families
    }

    /// Reloads the secret and TLS files and returns any error messages. Performs blocking I/O.
    fn reload(&self, now_s: i64) -> Vec<String> {
        let mut errors = Vec::new();
        if let (Some(file), Some(shared_secrets)) = (&self.config.access.secret_file, &self.secrets)
        {
            match Secrets::read(file) {
                Ok(secrets) => {
                    if shared_secrets.replace(secrets) {
                        let secrets = shared_secrets.get().fingerprints();
                        tracing::info!(?secrets, "reloaded the cluster secrets");
                    }
                }
                Err(error) => errors.push(format!("{error}; {RELOAD_FAILED_SUFFIX}")),
            }
        }
        let certificate = self.certificate.as_ref();
        let certificate = certificate.map(|certificate| certificate.reload(now_s));
        let authorities = self.authorities.as_ref().map(TrustStore::reload);
        for reload_result in certificate.into_iter().chain(authorities) {
            errors.extend(
                reload_result.err().map(|error| format!("{error}; {RELOAD_FAILED_SUFFIX}")),
            );
        }
        errors.extend(self.certificate_problem(now_s));
        errors
    }

    /// Reloads the files, and retries once if that finds an error that is not in `known_errors`.
    async fn reload_with_retry(
        self: &Arc<Self>,
        clock: &dyn Clock,
        known_errors: &[String],
    ) -> Vec<String> {
        let reload = || {
            let (secrets, now_s) = (self.clone(), (clock.now().wall_us / 1_000_000) as i64);
            host::spawn_blocking(move || secrets.reload(now_s))
        };
        let errors = reload().await.unwrap_or_default();
        if errors.iter().all(|error| known_errors.contains(error)) {
            return errors;
        }
        tokio::time::sleep(RELOAD_RETRY_DELAY).await;
        reload().await.unwrap_or_default()
    }

    /// Periodically reloads the secret and TLS files and publishes the node's security status,
    /// until the node is dropped.
    pub async fn reload_periodically(
        self: Arc<Self>,
        node: std::sync::Weak<Node>,
        clock: Arc<dyn Clock>,
    ) {
        let mut logged_errors = Vec::new();
        let mut warned_of_expiry = false;
        loop {
            let errors = self.reload_with_retry(&*clock, &logged_errors).await;
            let now_s = (clock.now().wall_us / 1_000_000) as i64;
            for error_message in
                errors.iter().filter(|error_message| !logged_errors.contains(*error_message))
            {
                tracing::error!("{error_message}");
            }
            logged_errors = errors;
            let expires_soon = |certificate: &Certificate| {
                certificate.expires_at_s() < now_s + CERTIFICATE_EXPIRY_WARNING_S
            };
            let expires_soon = self.certificate.as_ref().is_some_and(expires_soon);
            if expires_soon && !warned_of_expiry {
                tracing::warn!("this node's certificate expires within 14 days, or has expired");
            }
            warned_of_expiry = expires_soon;
            match node.upgrade() {
                Some(node) => node.members.set_security_status(self.security_status()),
                None => return,
            }
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kinfold_base::clock::ManualClock;

    use super::*;
    use crate::config::NodeSettings;

    #[tokio::test(start_paused = true)]
    async fn file_that_is_being_replaced_is_not_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [old, new] = [1, 2].map(|byte| Secrets::from_bytes([byte; 32]));
        fs::write(&file, old.to_base64()).unwrap();
        let text = format!(
            "[node]\nname = 'a'\ndata_dir = 'a'\n[access]\nmode = 'warn'\nsecret_file = {:?}",
            file.path()
        );
        let config = Config::parse(&text, "test", NodeSettings::default()).unwrap();
        let secrets = Arc::new(NodeSecrets::open(&config, config.node.listen).unwrap());
        let clock = ManualClock::default();

        fs::write(&file, "").unwrap();
        assert_eq!(secrets.reload_with_retry(&clock, &[]).await.len(), 1);

        let finish_writing = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            fs::write(&file, new.to_base64()).unwrap();
        };
        let (errors, ()) = tokio::join!(secrets.reload_with_retry(&clock, &[]), finish_writing);
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(secrets.security_status().secret_fingerprints, new.raw_fingerprints());
    }
}
