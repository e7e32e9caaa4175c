//! Lists a node's effective settings and their sources, and applies config reloads.
//!
//! Guarantees: every config key is listed, because sections are serialized from the same types that
//! parse them. The contents of referenced files, such as the secret, are never shown.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value, json};

use super::Config;
use super::locate::KeyLocations;

/// The source of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SettingSource {
    /// The built-in default.
    #[default]
    Default,
    /// The config file, at this line number.
    File(usize),
    /// A command-line flag or an environment variable.
    Override,
}

/// A config key with its effective value and source.
#[derive(Clone, PartialEq, Debug)]
pub struct Setting {
    /// The dotted config key, such as `node.listen`.
    pub key: String,
    /// The effective value, or null if the setting is unset.
    pub value: Value,
    pub origin: SettingSource,
}

/// Returns the source of each config key that is set in the file contents `text`, or overridden.
pub(super) fn origins(text: &str, overridden_keys: &[String]) -> BTreeMap<String, SettingSource> {
    let lines = KeyLocations::parse(text);
    let overrides = overridden_keys.iter().map(|key| (key.clone(), SettingSource::Override));
    lines.keys().chain(overrides).collect()
}

/// Serializes a config section as a JSON object.
fn as_json(section: &impl Serialize) -> Value {
    serde_json::to_value(section).unwrap_or_default()
}

impl Config {
    /// Returns whether the file has settings besides its tables and modules.
    pub fn is_node_file(&self) -> bool {
        self.origins.iter().any(|(key, source)| {
            matches!(source, SettingSource::File(_))
                && !matches!(key.split('.').next(), Some("tables" | "reconcilers"))
        })
    }

    /// Returns all effective settings by section, omitting table settings that are left at their
    /// defaults.
    pub fn settings(&self) -> Vec<Setting> {
        let node = &self.node;
        let node = json!({
            "name": *node.name,
            "listen": node.listen,
            "advertise": node.advertise.as_deref(),
            "data_dir": node.data_dir,
            "seeds": node.seeds.iter().map(|seed| &**seed).collect::<Vec<_>>(),
            "require_all_seeds": node.require_all_seeds,
            "weight": node.weight,
            "zone": *node.zone,
            "durability": node.durability,
            "log": node.log,
        });
        let sections = [
            ("node", node),
            ("cluster", as_json(&self.cluster)),
            ("sandbox", as_json(&self.sandbox)),
            ("serving", as_json(&self.serving)),
            ("access", as_json(&self.access)),
            ("tls", as_json(&self.tls)),
        ];
        let mut settings = Vec::new();
        let mut add = |section: &str, values: Map<String, Value>| {
            for (key, value) in values {
                let key = format!("{section}.{key}");
                let origin = self.origins.get(&key).copied().unwrap_or_default();
                settings.push(Setting { key, value, origin });
            }
        };
        for (section, values) in sections {
            if let Value::Object(values) = values {
                add(section, values);
            }
        }
        for (name, path) in &self.reconcilers {
            add(
                &format!("reconcilers.{name}"),
                Map::from_iter([("path".to_owned(), as_json(path))]),
            );
        }
        for (name, definition) in &self.tables {
            let mut values = definition.to_json();
            let explicit_keys = self.explicit_table_settings.get(name);
            values.retain(|key, _| {
                explicit_keys.is_some_and(|explicit_keys| explicit_keys.contains(key))
            });
            add(&format!("tables.{name}"), values);
        }
        settings
    }

    /// Returns whether `key`, such as `cluster.partitions`, was set explicitly.
    pub fn is_set(&self, key: &str) -> bool {
        self.origins.contains_key(key)
    }

    /// Copies the reloadable settings from `reloaded_config`. Returns the other changed config
    /// keys, which only take effect after a restart.
    pub fn apply_reload(&mut self, reloaded_config: Config) -> Vec<String> {
        let settings = reloaded_config.settings().into_iter();
        let mut unapplied_settings: BTreeMap<String, Value> =
            settings.map(|setting| (setting.key, setting.value)).collect();
        self.node.log = reloaded_config.node.log;
        self.cluster.exchange_interval = reloaded_config.cluster.exchange_interval;
        self.cluster.reap_after = reloaded_config.cluster.reap_after;
        self.cluster.background_percent = reloaded_config.cluster.background_percent;
        self.cluster.transfer_rate = reloaded_config.cluster.transfer_rate;
        self.serving.stop_delay = reloaded_config.serving.stop_delay;
        self.reconcilers = reloaded_config.reconcilers;
        self.tables = reloaded_config.tables;
        self.explicit_table_settings = reloaded_config.explicit_table_settings;
        self.warnings = reloaded_config.warnings;
        self.origins = reloaded_config.origins;
        for setting in self.settings() {
            if unapplied_settings.get(&setting.key) == Some(&setting.value) {
                unapplied_settings.remove(&setting.key);
            }
        }
        unapplied_settings.into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeSettings;

    fn parse(text: &str) -> Config {
        let overrides = NodeSettings { zone: Some("z".to_owned()), ..NodeSettings::default() };
        Config::parse(text, "node.toml", overrides).expect("a valid config")
    }

    #[test]
    fn settings_report_their_source() {
        let config = parse("[node]\nname = 'a'\n[sandbox]\nmemory = '64MiB'\n[tables.t]\nn = 1\n");
        let settings = config.settings();
        let find = |key: &str| {
            let setting = settings.iter().find(|setting| setting.key == key);
            let setting = setting.expect(key);
            (setting.value.clone(), setting.origin)
        };
        assert_eq!(find("node.name"), (json!("a"), SettingSource::File(2)));
        assert_eq!(find("node.zone"), (json!("z"), SettingSource::Override));
        assert_eq!(find("node.advertise"), (Value::Null, SettingSource::Default));
        assert_eq!(find("cluster.reap_after"), (json!("1h"), SettingSource::Default));
        assert_eq!(find("sandbox.memory"), (json!("64MiB"), SettingSource::File(4)));
        assert_eq!(find("tables.t.n"), (json!(1), SettingSource::File(6)));
        let defaults = settings.iter().filter(|setting| setting.key.starts_with("tables."));
        assert_eq!(defaults.count(), 1, "tables' defaults are not shown");
    }

    #[test]
    fn reload_applies_only_reloadable_settings() {
        let mut config = parse("[node]\nname = 'a'\n");
        let reloaded_config = "[node]\nname = 'b'\nlog = 'debug'\n[serving]\nstop_delay = '5s'\nthreads = 3\n\
                     [tables.t]\nn = 1\n";
        let needs_restart = config.apply_reload(parse(reloaded_config));
        assert_eq!(needs_restart, ["node.data_dir", "node.name", "serving.threads"]);
        assert_eq!(&*config.node.name, "a");
        assert_eq!(config.serving.stop_delay.as_secs(), 5);
        assert_eq!(config.tables.len(), 1);
        assert_eq!(config.apply_reload(config.clone()), [""; 0]);
    }
}
