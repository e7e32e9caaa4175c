//! The flags and `KINFOLD_…` variables that override settings of the config file.

use std::path::PathBuf;

use kinfold_cluster::access::AuthMode;
use serde::Serialize;

use super::{NodeSettings, RawConfig};

/// The settings that were given as flags or variables. Unspecified settings are `None`, and paths are
/// relative to the working directory.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Overrides {
    pub node: NodeSettings,
    pub access: AccessOverrides,
    pub tls: TlsOverrides,
}

/// The overrides of the `[access]` section.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AccessOverrides {
    pub secret_file: Option<PathBuf>,
    pub mode: Option<AuthMode>,
}

/// The overrides of the `[tls]` section.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TlsOverrides {
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub authorities: Option<PathBuf>,
    pub required: Option<bool>,
}

impl From<NodeSettings> for Overrides {
    fn from(node: NodeSettings) -> Self {
        Overrides { node, ..Overrides::default() }
    }
}

impl Overrides {
    /// Returns the dotted config keys that are overridden, such as `node.listen`.
    pub(super) fn keys(&self) -> Vec<String> {
        let sections = serde_json::to_value(self).unwrap_or_default();
        let mut keys = Vec::new();
        for (section, settings) in sections.as_object().into_iter().flatten() {
            let settings = settings.as_object().into_iter().flatten();
            let given = settings.filter(|(_, value)| !value.is_null());
            keys.extend(given.map(|(key, _)| format!("{section}.{key}")));
        }
        keys
    }

    /// Replaces the file's settings with those that are overridden.
    pub(super) fn apply_to(self, mut file: RawConfig) -> RawConfig {
        let Overrides { node, access, tls } = self;
        file.node = node.or(file.node);
        file.access.secret_file = access.secret_file.or(file.access.secret_file);
        file.access.mode = access.mode.or(file.access.mode);
        file.tls.certificate = tls.certificate.or(file.tls.certificate);
        file.tls.key = tls.key.or(file.tls.key);
        file.tls.authorities = tls.authorities.or(file.tls.authorities);
        file.tls.required = tls.required.or(file.tls.required);
        file
    }
}

/// Names the flag and the variable that override a dotted config key.
pub fn flag_and_variable(key: &str) -> String {
    let name = match key {
        "access.secret_file" => "secret_file".to_owned(),
        _ => key.trim_start_matches("node.").replace('.', "_"),
    };
    format!("--{} or KINFOLD_{}", name.replace('_', "-"), name.to_uppercase())
}
