//! The `[access]` and `[tls]` config sections: authentication, CORS and TLS.
//!
//! Guarantees: a node on a network address is open only with `mode = "off"` or `"warn"`, and accepts
//! access keys in plaintext only with one of those or `required = false`. The config only holds file
//! paths. The server reads the files, because they can change at runtime.

use std::path::PathBuf;
use std::time::Duration;

use kinfold_api::access::cors::WebOrigin;
use kinfold_causality::duration;
use kinfold_cluster::access::AuthMode;
use serde::{Deserialize, Serialize};

use super::{InvalidSetting, NodeConfig, invalid_setting, units};

/// Maximum number of entries in `origins` and in `hosts`. Every browser request is matched against
/// them.
const MAX_ALLOWLIST_ENTRIES: usize = 64;
/// Minimum for `stale_after`, the time without peer contact after which a node rejects access keys.
/// A shorter time could elapse between two gossip rounds.
const MIN_STALE_AFTER: Duration = Duration::from_secs(10);

/// The `[access]` section of the config.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessConfig {
    /// Path of the file that contains the cluster secret.
    pub secret_file: Option<PathBuf>,
    /// How unauthenticated clients and peers are treated. Always set in a valid config.
    pub mode: Option<AuthMode>,
    /// How long a node may be out of contact with its peers before it stops accepting access keys.
    /// `None` means no limit.
    #[serde(deserialize_with = "duration", serialize_with = "units::as_text_or_none")]
    pub stale_after: Option<Duration>,
    /// Destination of the audit log for changes to tables, reconcilers, access keys and members:
    /// `log` or a file path.
    pub audit: Option<PathBuf>,
    /// Origins that may send cross-origin (CORS) requests.
    pub origins: Vec<String>,
    /// Additional `Host` names accepted by a node that does not enforce access keys.
    pub hosts: Vec<String>,
}

fn duration<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    units::duration(deserializer).map(Some)
}

/// The `[tls]` section of the config.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// PEM file with the node's certificate, followed by any intermediate certificates.
    pub certificate: Option<PathBuf>,
    /// PEM file with the certificate's private key.
    pub key: Option<PathBuf>,
    /// PEM file with the CA certificates. The node checks its own certificate against them and, if
    /// it requires TLS without enforcing access keys, those of its peers. `None` uses the system's trust
    /// store for peers.
    pub authorities: Option<PathBuf>,
    /// Whether to require TLS on all connections. Always set in a valid config.
    pub required: Option<bool>,
}

impl AccessConfig {
    /// Returns the authentication mode.
    pub fn mode(&self) -> AuthMode {
        self.mode.unwrap_or_default()
    }

    /// Returns the audit log's file path, or `None` if audit records do not go to a file.
    pub fn audit_file(&self) -> Option<PathBuf> {
        self.audit.clone().filter(|file| file.as_os_str() != "log")
    }

    /// Returns the parsed CORS origins.
    pub fn allowed_origins(&self) -> Vec<WebOrigin> {
        let allowed_origins = self.origins.iter();
        allowed_origins.filter_map(|origin| origin.parse().ok()).collect()
    }

    /// Validates the section, and sets the default of `mode`.
    pub(super) fn resolve(&mut self, node: &NodeConfig) -> Result<(), InvalidSetting> {
        let invalid = |key: &str, reason: String| Err(invalid_setting(&["access", key], reason));
        match (&self.secret_file, self.mode) {
            (None, None) if node.is_on_network() => invalid(
                "secret_file",
                format!(
                    "is required, because any host that reaches {} could otherwise read and delete \
                     all data; set it or KINFOLD_SECRET_FILE to a secret from `kinfold init` or \
                     `kinfold access init`, or run without authentication by setting mode = \"off\" \
                     under [access] or KINFOLD_ACCESS_MODE=off",
                    node.listen
                ),
            ),
            (Some(_), Some(AuthMode::Off)) => invalid(
                "mode",
                "cannot be \"off\" when a secret is set: remove secret_file, or choose \"warn\""
                    .to_owned(),
            ),
            (None, Some(mode @ (AuthMode::Warn | AuthMode::Enforce))) => invalid(
                "secret_file",
                format!(
                    "is required for mode = \"{mode}\"; `kinfold access init` creates one for \
                     all nodes"
                ),
            ),
            _ => Ok(()),
        }?;
        self.mode.get_or_insert(if self.secret_file.is_some() {
            AuthMode::Enforce
        } else {
            AuthMode::Off
        });
        if self.stale_after.is_some_and(|after| after < MIN_STALE_AFTER) {
            let minimum = duration::format(MIN_STALE_AFTER);
            return invalid("stale_after", format!("must be at least {minimum}"));
        }
        for (key, names) in [("origins", &self.origins), ("hosts", &self.hosts)] {
            if names.len() > MAX_ALLOWLIST_ENTRIES {
                return invalid(key, format!("must have at most {MAX_ALLOWLIST_ENTRIES} entries"));
            }
        }
        if let Some((origin, error)) = self
            .origins
            .iter()
            .find_map(|origin| Some((origin, origin.parse::<WebOrigin>().err()?)))
        {
            return invalid("origins", format!("{origin:?} is not a valid origin: {error}"));
        }
        let is_host = |host: &&String| {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            !host.is_empty() && host.bytes().all(allowed)
        };
        match self.hosts.iter().find(|host| !is_host(host)) {
            Some(host) => invalid(
                "hosts",
                format!(
                    "{host:?} is not a valid host name; expected a name without a port, like \
                         \"kinfold.internal\""
                ),
            ),
            None => Ok(()),
        }
    }
}

impl TlsConfig {
    /// Returns whether every connection must use TLS.
    pub fn is_required(&self) -> bool {
        self.required == Some(true)
    }

    /// Validates the section, and sets the default of `required`.
    pub(super) fn resolve(
        &mut self,
        node: &NodeConfig,
        mode: AuthMode,
    ) -> Result<(), InvalidSetting> {
        let is_required_by_default =
            self.required.is_none() && mode == AuthMode::Enforce && node.is_on_network();
        self.required.get_or_insert(is_required_by_default);
        let missing = |key: &str, required_by: &str| {
            let reason = format!(
                "is required with {required_by}; `kinfold access certificates` creates the files"
            );
            Err(invalid_setting(&["tls", key], reason))
        };
        match (&self.certificate, &self.key) {
            (Some(_), None) => missing("key", "certificate"),
            (None, Some(_)) => missing("certificate", "key"),
            (None, None) if is_required_by_default => Err(invalid_setting(
                &["tls", "certificate"],
                format!(
                    "is required, because access keys would otherwise reach {} in plaintext; set \
                     certificate and key under [tls] to files from `kinfold init` or \
                     `kinfold access certificates`, or, behind a TLS proxy, set required = false \
                     under [tls] or KINFOLD_TLS_REQUIRED=false",
                    node.listen
                ),
            )),
            (None, None) if self.is_required() => missing("certificate", "required"),
            (None, None) if self.authorities.is_some() => missing("certificate", "authorities"),
            _ => Ok(()),
        }
    }
}
