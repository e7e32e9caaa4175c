//! Loads and periodically reloads a node's cluster secret and TLS files.
//!
//! Guarantees: a node does not start unless the configured secret and certificate load. Both are
//! reloaded every [`RELOAD_INTERVAL`], and changes apply to all components at once. If a reload
//! fails, the error is logged and the previous contents stay in effect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use kinfold_net::{Authorities, Certificate};

use crate::api::access::Guard;
use crate::api::access::audit::Audit;
use crate::api::access::browsers::{Browsers, Hosts};
use crate::clock::Clock;
use crate::config::Config;
use crate::metrics::{Family, Samples};
use crate::node::Node;
use crate::protocol::access::{Mode, Posture};
use crate::secret::{Secrets, Shared};
use crate::transport::http::{self, Closure, PeerTls};

/// Appended to the log message when a secret or certificate fails to reload.
const KEPT: &str = "what was read before still counts";
/// Interval between reloads of the secret and TLS files. The documentation guarantees that changes
/// take effect within ten seconds.
const LOOK: Duration = Duration::from_secs(5);
/// A warning is logged once the certificate expires within this many seconds.
const SOON_S: i64 = 14 * 86_400;

/// A node's cluster secret, TLS certificate and trusted CAs, with the related settings.
pub struct NodeSecrets {
    config: Config,
    bound: SocketAddr,
    secrets: Option<Shared>,
    closure: Closure,
    certificate: Option<Certificate>,
    authorities: Option<Authorities>,
    peer_tls: Option<PeerTls>,
    /// Number of plaintext connections accepted although this node has a certificate.
    plain: AtomicU64,
}

impl NodeSecrets {
    /// Loads the configured secret and TLS files for a node that listens on `listen_addr`.
    pub fn open(config: &Config, bound: SocketAddr) -> anyhow::Result<Self> {
        let (access, tls) = (&config.access, &config.tls);
        let secrets = access.secret_file.as_deref().map(Secrets::read);
        let secrets = secrets.transpose()?.map(Shared::new);
        let certificate = match (&tls.certificate, &tls.key) {
            (Some(certificate), Some(key)) => {
                let read = Certificate::read(certificate, key);
                Some(read.context("the [tls] section")?)
            }
            _ => None,
        };
        let authorities = tls.authorities.as_deref().map(Authorities::of_file);
        let authorities = authorities.transpose().context("tls.authorities")?;
        let peer_tls =
            certificate.is_some().then(|| PeerTls::new(authorities.clone(), tls.required));
        Ok(NodeSecrets {
            closure: Closure::new(access.mode(), secrets.clone()),
            config: config.clone(),
            bound,
            secrets,
            certificate,
            authorities,
            peer_tls,
            plain: AtomicU64::new(0),
        })
    }

    /// Logs a warning if the node listens on a non-loopback address without authentication or TLS.
    pub fn tell(&self) {
        if self.bound.ip().is_loopback() {
            return;
        }
        let (node, address) = (&self.config.node.name, self.bound);
        match (self.config.access.mode(), &self.certificate) {
            (Mode::Off, _) => tracing::warn!(
                %node, %address,
                "whoever reaches this address can read, change and delete everything; docs/security.md \
                 says how to close a cluster"
            ),
            (_, None) => tracing::warn!(
                %node, %address,
                "without TLS, whoever can listen to this network reads keys and values; `kinfold \
                 access certificates` makes what the [tls] section needs"
            ),
            _ => {}
        }
    }

    /// Returns the reason why peers with the same CAs would reject this node's certificate, or
    /// `None` if they would accept it. `now_s` is Unix time in seconds.
    pub fn distrust(&self, now_s: i64) -> Option<String> {
        let (certificate, authorities) = (self.certificate.as_ref()?, self.authorities.as_ref()?);
        let advertised = self.config.node.advertise.as_deref();
        let advertised = advertised.and_then(|address| address.rsplit_once(':'));
        let host = match advertised {
            Some((host, _)) => host.trim_matches(['[', ']']).to_owned(),
            None => self.bound.ip().to_string(),
        };
        let why = authorities.distrust(certificate, &host, now_s.max(0).cast_unsigned())?;
        Some(format!(
            "the other nodes will not trust this node's certificate at {host}: {why}; look at \
             certificate and authorities under [tls]"
        ))
    }

    /// Returns this node's identity for peer connections, with its peer authentication and TLS
    /// settings.
    pub fn identity(&self, name: &str, address: &str) -> http::Identity {
        http::Identity::new(name, address).closed(self.closure.clone(), self.peer_tls.clone())
    }

    /// Builds the access control settings for client requests. If kinfold 0.1 created the data
    /// directory, unknown `Host` headers only cause a warning.
    pub fn guard(&self, is_of_first: bool) -> Guard {
        let access = &self.config.access;
        let named = access.hosts.iter().map(|host| host.to_ascii_lowercase());
        let own = [self.config.node.name.to_ascii_lowercase()].into_iter();
        let advertised = self.config.node.advertise.as_deref();
        let advertised = advertised.and_then(|address| address.rsplit_once(':'));
        let advertised = advertised.map(|(host, _)| host.to_ascii_lowercase());
        let is_near = access.mode() == Mode::Off && self.bound.ip().is_loopback();
        let hosts = is_near.then(|| Hosts {
            names: named.chain(own).chain(advertised).collect(),
            only_warns: is_of_first,
        });
        Guard {
            mode: access.mode(),
            secrets: self.secrets.clone(),
            stale_after: access.stale_after,
            browsers: Browsers::new(access.sites(), hosts),
            audit: Audit::new(access.audit_file()),
            ..Guard::default()
        }
    }

    /// Returns the authentication mode and secret fingerprints that this node reports to its peers.
    pub fn posture(&self) -> Posture {
        let secrets = self.secrets.as_ref().map(|secrets| secrets.get().marks());
        Posture { mode: self.config.access.mode(), secrets: secrets.unwrap_or_default() }
    }

    /// Returns the TLS server certificate, or `None` if TLS is not configured.
    pub fn certificate(&self) -> Option<Certificate> {
        self.certificate.clone()
    }

    /// Counts a plaintext connection. Returns true if it must be rejected because TLS is required.
    pub fn on_plain(&self) -> bool {
        if self.certificate.is_some() {
            self.plain.fetch_add(1, Ordering::Relaxed);
        }
        self.config.tls.required
    }

    /// Returns the metrics for peer authentication, plaintext connections and certificate expiry.
    pub fn families(&self, clock: &dyn Clock) -> Vec<Family> {
        let mut families = Vec::new();
        let mut add = |name, help, samples| families.push(Family { name, help, samples });
        let counter = |value| Samples::Counter(vec![(Vec::new(), value)]);
        if self.secrets.is_some() {
            let help = "Connections with peers that did not prove that they hold the secret";
            let unproven = self.closure.unproven();
            add("kinfold_unproven_peers", help, counter(unproven));
        }
        if let Some(certificate) = &self.certificate {
            let plain = |from: &str, value| (vec![("from", from.to_owned())], value);
            let to_peers = self.peer_tls.as_ref().map_or(0, PeerTls::plain);
            let accepted = self.plain.load(Ordering::Relaxed);
            let counted = vec![plain("others", accepted), plain("this_node", to_peers)];
            let help = "Connections without TLS, by who opened them";
            add("kinfold_plain_connections", help, Samples::Counter(counted));
            let now_s = (clock.now().wall_us / 1_000_000) as i64;
            let days = (certificate.expires_s() - now_s) as f64 / 86_400.0;
            let help = "How many days this node's certificate is still good for";
            let samples = Samples::Gauge(vec![(Vec::new(), days)]);
            add("kinfold_certificate_days_left", help, samples);
        }
        families
    }

    /// Reloads the secret and TLS files and returns any error messages. Performs blocking I/O.
    fn look(&self, now_s: i64) -> Vec<String> {
        let mut faults = Vec::new();
        if let (Some(file), Some(shared)) = (&self.config.access.secret_file, &self.secrets) {
            match Secrets::read(file) {
                Ok(secrets) => {
                    if shared.replace(secrets) {
                        let secrets = shared.get().fingerprints();
                        tracing::info!(?secrets, "the cluster's secrets were read again");
                    }
                }
                Err(error) => faults.push(format!("{error}; {KEPT}")),
            }
        }
        let certificate = self.certificate.as_ref();
        let certificate = certificate.map(|certificate| certificate.reload(now_s));
        let authorities = self.authorities.as_ref().map(Authorities::reload);
        for reloaded in certificate.into_iter().chain(authorities) {
            faults.extend(reloaded.err().map(|error| format!("{error}; {KEPT}")));
        }
        faults.extend(self.distrust(now_s));
        faults
    }

    /// Periodically reloads the secret and TLS files and publishes the node's security status,
    /// until the node is dropped.
    pub async fn watch(self: Arc<Self>, node: std::sync::Weak<Node>, clock: Arc<dyn Clock>) {
        let mut told = Vec::new();
        let mut told_of_end = false;
        loop {
            let this = self.clone();
            let now_s = (clock.now().wall_us / 1_000_000) as i64;
            let looked = tokio::task::spawn_blocking(move || this.look(now_s)).await;
            let faults = looked.unwrap_or_default();
            for fault in faults.iter().filter(|fault| !told.contains(*fault)) {
                tracing::error!("{fault}");
            }
            told = faults;
            let ends_soon = |certificate: &Certificate| certificate.expires_s() < now_s + SOON_S;
            let ends_soon = self.certificate.as_ref().is_some_and(ends_soon);
            if ends_soon && !told_of_end {
                tracing::warn!("this node's certificate ends within 14 days, or has ended");
            }
            told_of_end = ends_soon;
            match node.upgrade() {
                Some(node) => node.set_posture(self.posture()),
                None => return,
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
