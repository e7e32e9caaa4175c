//! The `[access]` and `[tls]` config sections: authentication, CORS and TLS.
//!
//! Guarantees: `secret_file` and `mode` must be set together, so that authentication is never off
//! by accident. The config only holds file paths. The server reads the files, because they can
//! change at runtime.

use std::path::PathBuf;
use std::time::Duration;

use kinfold_api::access::cors::WebOrigin;
use kinfold_cluster::access::AuthMode;
use serde::{Deserialize, Serialize};

use super::{InvalidSetting, invalid_setting, units};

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
    /// How unauthenticated clients and peers are treated. Required with `secret_file`, and not used
    /// without it.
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
    /// Additional `Host` names accepted by a node that listens on loopback without authentication.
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
    /// PEM file with the CA certificates used to verify peers. `None` uses the system's trust
    /// store.
    pub authorities: Option<PathBuf>,
    /// Whether to require TLS on all incoming and outgoing connections.
    pub required: bool,
}

impl AccessConfig {
    /// Returns the authentication mode, which is off by default.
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

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let invalid = |key: &str, reason: String| Err(invalid_setting(&["access", key], reason));
        match (&self.secret_file, self.mode) {
            (Some(_), None) => invalid(
                "mode",
                "is required with secret_file: \"warn\" serves and counts unauthenticated \
                 requests, \"enforce\" rejects them"
                    .to_owned(),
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
        if self.stale_after.is_some_and(|after| after < MIN_STALE_AFTER) {
            let minimum = humantime::format_duration(MIN_STALE_AFTER);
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
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let missing = |key: &str, required_by: &str| {
            let reason = format!(
                "is required with {required_by}; `kinfold access certificates` creates the files"
            );
            Err(invalid_setting(&["tls", key], reason))
        };
        match (&self.certificate, &self.key) {
            (Some(_), None) => missing("key", "certificate"),
            (None, Some(_)) => missing("certificate", "key"),
            (None, None) if self.required => missing("certificate", "required"),
            (None, None) if self.authorities.is_some() => missing("certificate", "authorities"),
            _ => Ok(()),
        }
    }
}
