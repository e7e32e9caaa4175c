//! The `[access]` and `[tls]` sections: which clients and peers may connect, and how.
//!
//! Promises: a secret needs a mode and a mode a secret, so that no node is open by mistake; this
//! module only has the files' names, and the code that runs the node reads them, since they may
//! change while it runs.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Fault, fault, units};
use crate::api::access::browsers::Site;
use crate::protocol::access::Mode;

/// The most sites and hosts that may be named: each browser's request is compared with them.
const MAX_NAMES: usize = 64;
/// A shorter `stale_after` would be over between two rounds of gossip.
const MIN_STALE_AFTER: Duration = Duration::from_secs(10);

/// The `[access]` section.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessConfig {
    /// The file with the cluster's secret.
    pub secret_file: Option<PathBuf>,
    /// How clients and peers without a valid key or proof are treated: absent without a secret, and
    /// required with one.
    pub mode: Option<Mode>,
    /// After how long without a sign of life from the other members keys are refused; none for
    /// never.
    #[serde(deserialize_with = "duration", serialize_with = "units::as_text_or_none")]
    pub stale_after: Option<Duration>,
    /// `log`, or a file that records which client changed tables, reconcilers, keys and members.
    pub audit: Option<PathBuf>,
    /// Sites whose pages may send requests.
    pub origins: Vec<String>,
    /// The names of this machine, for nodes that only this machine reaches.
    pub hosts: Vec<String>,
}

fn duration<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    units::duration(deserializer).map(Some)
}

/// The `[tls]` section.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// The node's certificate, followed by those up to an authority: PEM.
    pub certificate: Option<PathBuf>,
    /// Its private key: PEM.
    pub key: Option<PathBuf>,
    /// The authorities against which peers' certificates are checked: PEM. None for the system's
    /// authorities.
    pub authorities: Option<PathBuf>,
    /// Whether plain connections are refused, and never dialled.
    pub required: bool,
}

impl AccessConfig {
    /// How clients and peers without a valid key or proof are treated.
    pub fn mode(&self) -> Mode {
        self.mode.unwrap_or_default()
    }

    /// The file that records changes, if one is set.
    pub fn audit_file(&self) -> Option<PathBuf> {
        self.audit.clone().filter(|file| file.as_os_str() != "log")
    }

    /// The allowed sites, parsed.
    pub fn sites(&self) -> Vec<Site> {
        let sites = self.origins.iter();
        sites.filter_map(|site| site.parse().ok()).collect()
    }

    pub(super) fn check(&self) -> Result<(), Fault> {
        let wrong = |key: &str, reason: String| Err(fault(&["access", key], reason));
        match (&self.secret_file, self.mode) {
            (Some(_), None) => wrong(
                "mode",
                "is needed beside secret_file: \"warn\" to serve everyone and count those without \
                 a key, \"enforce\" to refuse them"
                    .to_owned(),
            ),
            (Some(_), Some(Mode::Off)) => wrong(
                "mode",
                "is \"off\" beside a secret: leave secret_file out, or choose \"warn\"".to_owned(),
            ),
            (None, Some(mode @ (Mode::Warn | Mode::Enforce))) => wrong(
                "secret_file",
                format!(
                    "is needed for mode = \"{mode}\"; `kinfold access init` makes one for all nodes"
                ),
            ),
            _ => Ok(()),
        }?;
        if self.stale_after.is_some_and(|after| after < MIN_STALE_AFTER) {
            let least = humantime::format_duration(MIN_STALE_AFTER);
            return wrong("stale_after", format!("must be at least {least}"));
        }
        for (key, names) in [("origins", &self.origins), ("hosts", &self.hosts)] {
            if names.len() > MAX_NAMES {
                return wrong(key, format!("names at most {MAX_NAMES}"));
            }
        }
        if let Some((site, error)) =
            self.origins.iter().find_map(|site| Some((site, site.parse::<Site>().err()?)))
        {
            return wrong("origins", format!("{site:?} is no site: {error}"));
        }
        let is_host = |host: &&String| {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            !host.is_empty() && host.bytes().all(allowed)
        };
        match self.hosts.iter().find(|host| !is_host(host)) {
            Some(host) => wrong(
                "hosts",
                format!("{host:?} is no host name, like \"kinfold.internal\", without a port"),
            ),
            None => Ok(()),
        }
    }
}

impl TlsConfig {
    pub(super) fn check(&self) -> Result<(), Fault> {
        let needed = |key: &str, by: &str| {
            let reason = format!(
                "is needed beside {by}; `kinfold access certificates` makes what a cluster needs"
            );
            Err(fault(&["tls", key], reason))
        };
        match (&self.certificate, &self.key) {
            (Some(_), None) => needed("key", "certificate"),
            (None, Some(_)) => needed("certificate", "key"),
            (None, None) if self.required => needed("certificate", "required"),
            (None, None) if self.authorities.is_some() => needed("certificate", "authorities"),
            _ => Ok(()),
        }
    }
}
