//! Loads and validates the config file, and the flags and environment variables that override it.
//!
//! Guarantees: every key except `node.name` has a default. Unknown keys are errors. Each error is
//! one line that names the key and either its line in the file or its flag. A [`Config`] is always
//! valid, so later code need not check it again. Durations and sizes have units (`"500ms"`,
//! `"64MiB"`).
//!
//! Validation does not check that addresses and paths exist. The server binds the address, creates
//! the data directory and contacts the seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kinfold_base::logging;
use kinfold_causality::duration;
use kinfold_cluster::catalog::{MAX_TABLES, TableDefinition, table_spec};
use kinfold_protocol::effect::Address;
use kinfold_protocol::machine::{DEFAULT_BACKGROUND_PERCENT, DEFAULT_TRANSFER_BYTES_PER_SECOND};
use serde::{Deserialize, Serialize};

mod access;
mod locate;
mod overrides;
mod paths;
mod read;
mod reconcilers;
mod sandbox;
mod serving;
mod show;
#[cfg(test)]
mod tests;
pub(crate) mod units;

pub use access::{AccessConfig, TlsConfig};
use locate::KeyLocations;
pub use overrides::{AccessOverrides, Overrides, TlsOverrides, flag_and_variable};
pub use read::read_config_text;
pub use sandbox::SandboxConfig;
pub use serving::{MAX_SERVING_THREADS, MAX_STOP_DELAY, Scheduling, ServingConfig};
pub use show::{Setting, SettingSource};

/// Maximum length of a node or zone name, in bytes. Both are sent in every gossip message.
pub const MAX_NODE_NAME_BYTES: usize = 64;
/// Maximum number of seed nodes. A node contacts all of them at startup, and a handful is enough
/// for a cluster of any size.
pub const MAX_SEEDS: usize = 64;
/// Maximum number of partitions in the hash ring.
pub const MAX_PARTITIONS: u32 = 1 << 16;
/// Maximum replication factor.
pub const MAX_REPLICAS: u32 = 16;
/// Minimum for `reap_after`, the grace period before tombstone GC. With a shorter period, a delayed
/// write could resurrect a deleted item.
pub const MIN_REAP_AFTER: Duration = Duration::from_secs(10);
/// The lowest `transfer_rate`. Below it, requests for rows would wait longer than their timeout.
const MIN_TRANSFER_RATE: u64 = 1_000_000;
/// Maximum node weight. Weights are stored in thousandths, and no real machine is 1,000 times as
/// large as its peers.
pub const MAX_WEIGHT: f64 = 1000.0;
/// Config keys that only take effect when a cluster is bootstrapped.
pub const BOOTSTRAP_ONLY_KEYS: [&str; 2] = ["cluster.partitions", "cluster.replicas"];
/// The default listen address.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:8101";

/// The error message for a config without `node.name`.
const MISSING_NAME: &str =
    "a node needs a unique name; set it with --name, KINFOLD_NAME or name = \"a\" under [node]";

/// The validated configuration of a node.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    pub node: NodeConfig,
    pub cluster: ClusterConfig,
    pub sandbox: SandboxConfig,
    pub serving: ServingConfig,
    pub access: AccessConfig,
    pub tls: TlsConfig,
    /// The files of the modules to upload, by module name, resolved against the config's directory.
    pub reconcilers: BTreeMap<Arc<str>, PathBuf>,
    /// The table definitions, by table name.
    pub tables: BTreeMap<Arc<str>, TableDefinition>,
    /// For each table, the names of the settings that the config file sets explicitly. All other
    /// table settings are defaults.
    pub explicit_table_settings: BTreeMap<Arc<str>, BTreeSet<String>>,
    /// The path of the config file, or an empty string if there is none.
    pub file: String,
    /// Warnings about settings that are allowed but probably not intended.
    pub warnings: Vec<String>,
    /// The source (config file line, or flag or environment variable) of each explicitly set value,
    /// by config key.
    origins: BTreeMap<String, SettingSource>,
    relative_paths: Vec<paths::RelativePath>,
}

/// The validated `[node]` section of the config.
#[derive(Clone, PartialEq, Debug)]
pub struct NodeConfig {
    /// The node name, unique in the cluster: 1 to 64 bytes of `[A-Za-z0-9._-]`.
    pub name: Arc<str>,
    /// The address to listen on. With port 0, the OS chooses a port.
    pub listen: SocketAddr,
    /// The address that peers use to connect to this node, if configured; see
    /// [`NodeConfig::advertised_address`].
    pub advertise: Option<Address>,
    /// The data directory. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// The seed nodes, each as `host:port`. If empty, the node bootstraps a single-node cluster
    /// that others can join.
    pub seeds: Vec<Address>,
    /// Whether the first seed bootstraps a cluster only after all other seeds have responded.
    pub require_all_seeds: bool,
    /// The node's share of the data relative to other nodes, from 0.001 to 1,000.
    pub weight: f64,
    /// The node's failure zone. Replicas are placed in distinct zones where possible.
    pub zone: Arc<str>,
    pub durability: Durability,
    /// The log filter directive, such as `debug`.
    pub log: Option<String>,
    /// Turns a copied data directory into a separate cluster with this name. Only available as a
    /// flag, because a config file would apply it at every start.
    pub as_new_cluster: Option<Arc<str>>,
    /// Whether to log a warning when the node bootstraps a new cluster. Off for `kinfold dev`,
    /// where that is expected.
    pub warn_on_bootstrap: bool,
    /// Whether the node compiles and offers the built-in modules. Off for `kinfold dynamodb`.
    pub has_built_ins: bool,
    /// Whether the node is `kinfold dynamodb`, the single-node replacement for DynamoDB Local.
    pub is_emulator: bool,
    /// Whether the tables are the examples of `kinfold dev`, which has no file that could drift.
    pub has_example_tables: bool,
}

impl NodeConfig {
    /// Returns whether other hosts can connect to the listen address.
    pub fn is_on_network(&self) -> bool {
        !self.listen.ip().to_canonical().is_loopback()
    }

    /// Returns the address that peers connect to: `advertise` if set, otherwise the bound address,
    /// which includes a port chosen by the OS.
    pub fn advertised_address(&self, bound_address: SocketAddr) -> Address {
        match &self.advertise {
            Some(address) => address.clone(),
            None => bound_address.to_string().into(),
        }
    }

    /// Returns the configured seeds, or the node's own address if there are none.
    pub fn seeds_or_self(&self, bound_address: SocketAddr) -> Vec<Address> {
        if self.seeds.is_empty() {
            vec![self.advertised_address(bound_address)]
        } else {
            self.seeds.clone()
        }
    }
}

/// The durability level of acknowledged writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Writes survive power loss: every acknowledgement waits for an fsync.
    #[default]
    Commit,
    /// Writes survive a process crash, but not an OS crash or power loss.
    Os,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Durability::Commit => "commit",
            Durability::Os => "os",
        })
    }
}

/// The `[cluster]` section of the config.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Number of partitions in the hash ring. Must be a power of two, and is fixed at bootstrap.
    pub partitions: u32,
    /// Number of replicas per partition, fixed at bootstrap.
    pub replicas: u32,
    /// Interval between a node's gossip rounds.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub gossip_interval: Duration,
    /// Interval between anti-entropy rounds for each partition and pair of primary replicas.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub exchange_interval: Duration,
    /// Minimum age of a tombstone before it can be purged, and the interval between tombstone GC
    /// passes. Must exceed the longest time that a message can be in flight.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub reap_after: Duration,
    /// Percentage of the store's time that background work may use under continuous client load.
    /// Unless it is set, rebuilds and joins may use 30.
    pub background_percent: u32,
    /// Bytes per second that the node may send for rebuilds and repair, and that it may fetch. 0 means
    /// no limit.
    #[serde(deserialize_with = "units::size", serialize_with = "units::as_size")]
    pub transfer_rate: u64,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        ClusterConfig {
            partitions: 256,
            replicas: 3,
            gossip_interval: Duration::from_secs(1),
            exchange_interval: Duration::from_secs(60),
            reap_after: Duration::from_secs(3600),
            background_percent: DEFAULT_BACKGROUND_PERCENT,
            transfer_rate: DEFAULT_TRANSFER_BYTES_PER_SECOND,
        }
    }
}

/// Unvalidated `[node]` settings from the config file, or from flags and `KINFOLD_…` variables.
/// Unspecified settings are `None`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSettings {
    pub name: Option<String>,
    pub listen: Option<String>,
    pub advertise: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub seeds: Option<Vec<String>>,
    pub require_all_seeds: Option<bool>,
    pub weight: Option<f64>,
    pub zone: Option<String>,
    pub durability: Option<Durability>,
    pub log: Option<String>,
}

impl NodeSettings {
    /// Fills each unspecified setting from `other`.
    fn or(self, other: NodeSettings) -> NodeSettings {
        NodeSettings {
            name: self.name.or(other.name),
            listen: self.listen.or(other.listen),
            advertise: self.advertise.or(other.advertise),
            data_dir: self.data_dir.or(other.data_dir),
            seeds: self.seeds.or(other.seeds),
            require_all_seeds: self.require_all_seeds.or(other.require_all_seeds),
            weight: self.weight.or(other.weight),
            zone: self.zone.or(other.zone),
            durability: self.durability.or(other.durability),
            log: self.log.or(other.log),
        }
    }
}

/// An error from loading or validating the config. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The config file could not be read.
    #[error("cannot read the config file {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// A setting is invalid. `location` is either empty or a prefix that ends in `": "`.
    #[error("{location}{key}: {reason}")]
    Invalid { location: String, key: String, reason: String },
}

impl ConfigError {
    /// Returns whether neither the file, a flag nor a variable has named the node.
    pub fn is_missing_name(&self) -> bool {
        matches!(self, ConfigError::Invalid { reason, .. } if reason == MISSING_NAME)
    }
}

/// The deserialized config file, before validation.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct RawConfig {
    node: NodeSettings,
    cluster: ClusterConfig,
    sandbox: SandboxConfig,
    serving: ServingConfig,
    access: AccessConfig,
    tls: TlsConfig,
    reconcilers: BTreeMap<String, reconcilers::ReconcilerSection>,
    tables: BTreeMap<String, TableDefinition>,
}

/// A validation error for a config key, not yet mapped to a line of the file.
struct InvalidSetting {
    key: Vec<String>,
    reason: String,
}

fn invalid_setting(key: &[&str], reason: impl Into<String>) -> InvalidSetting {
    InvalidSetting { key: key.iter().map(ToString::to_string).collect(), reason: reason.into() }
}

impl Config {
    /// Loads the config from `path`, or uses defaults if it is `None`. `overrides` take precedence
    /// over the file.
    pub fn load(
        path: Option<&Path>,
        overrides: impl Into<Overrides>,
    ) -> Result<Config, ConfigError> {
        match path {
            None => Config::parse("", "", overrides),
            Some(path) => {
                let text = read::read_config_text(path)
                    .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
                Config::parse(&text, &path.display().to_string(), overrides)
            }
        }
    }

    /// Loads a file for its tables and modules. It need not have a node's name or listen address.
    pub fn load_definitions(path: &Path) -> Result<Config, ConfigError> {
        let node = NodeSettings {
            name: Some("any".to_owned()),
            listen: Some(DEFAULT_LISTEN.to_owned()),
            ..NodeSettings::default()
        };
        Config::load(Some(path), node)
    }

    /// Parses and validates config text. `file` is its path, for error messages and relative paths.
    pub fn parse(
        text: &str,
        file: &str,
        overrides: impl Into<Overrides>,
    ) -> Result<Config, ConfigError> {
        let raw_config: RawConfig = toml::from_str(text).map_err(|error| {
            let key_locations = KeyLocations::parse(text);
            let line = error.span().map(|span| key_locations.line(span.start));
            // Take a duplicate config key's name from the error's span: such a document does not
            // parse, so the name cannot be looked up.
            let is_duplicate_key = error.message() == "duplicate key";
            let key = error.span().and_then(|span| {
                if is_duplicate_key {
                    text.get(span).map(one_line)
                } else {
                    key_locations.key_at(span)
                }
            });
            ConfigError::Invalid {
                location: location_prefix(file, line),
                key: key.unwrap_or_else(|| "the file is not TOML".to_owned()),
                reason: one_line(error.message()) + locate::curly_quote_hint(text, error.span()),
            }
        })?;
        let overrides = overrides.into();
        let overridden_keys = overrides.keys();
        let document: toml::Table = toml::from_str(text).unwrap_or_default();
        let config = read::check_json_values(&document)
            .and_then(|()| validate_config(overrides.apply_to(raw_config), Path::new(file)));
        let config = config.map_err(|InvalidSetting { key, reason }| {
            let dotted_key = key.join(".");
            let location = if overridden_keys.contains(&dotted_key) {
                format!("{}: ", flag_and_variable(&dotted_key))
            } else {
                KeyLocations::parse(text)
                    .line_of(&key)
                    .map_or_else(String::new, |line| location_prefix(file, Some(line)))
            };
            ConfigError::Invalid { location, key: dotted_key, reason }
        })?;
        let mut warnings = Vec::new();
        if config.node.data_dir.starts_with("~") {
            let warning = "data_dir begins with ~, which only a shell expands; use the full path";
            warnings.push(warning.to_owned());
        }
        warnings.extend(config.node.log.as_deref().and_then(logging::filter_warning));
        let mut config = Config {
            explicit_table_settings: read::explicit_table_settings(&document),
            file: file.to_owned(),
            warnings,
            origins: show::origins(text, &overridden_keys),
            ..config
        };
        config.resolve_paths(&overridden_keys);
        Ok(config)
    }
}

fn location_prefix(file: &str, line: Option<usize>) -> String {
    match line {
        Some(line) => format!("{file} line {line}: "),
        None => format!("{file}: "),
    }
}

/// Collapses an error message into one line, because scripts and logs process errors line by line.
fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn validate_config(mut file: RawConfig, path: &Path) -> Result<Config, InvalidSetting> {
    let node = check_node(file.node)?;
    check_cluster(&file.cluster)?;
    file.sandbox.check()?;
    file.access.resolve(&node)?;
    file.tls.resolve(&node, file.access.mode())?;
    file.serving.check()?;
    if file.tables.len() > MAX_TABLES {
        return Err(invalid_setting(
            &["tables"],
            format!("a cluster holds at most {MAX_TABLES} tables"),
        ));
    }
    let mut tables = BTreeMap::new();
    for (name, definition) in file.tables {
        if !table_spec::is_valid_name(&name) {
            let reason = format!("invalid table name; a name has {}", table_spec::NAME_RULE);
            return Err(invalid_setting(&["tables", &name], reason));
        }
        definition.validate().map_err(|error| {
            let text = error.to_string();
            // Table validation errors have the form `key: reason`.
            match text.split_once(": ") {
                Some((key, reason)) => invalid_setting(&["tables", &name, key], reason),
                None => invalid_setting(&["tables", &name], text),
            }
        })?;
        tables.insert(name.into(), definition);
    }
    Ok(Config {
        node,
        cluster: file.cluster,
        sandbox: file.sandbox,
        serving: file.serving,
        access: file.access,
        tls: file.tls,
        reconcilers: reconcilers::module_paths(file.reconcilers, path)?,
        tables,
        explicit_table_settings: BTreeMap::new(),
        file: String::new(),
        warnings: Vec::new(),
        origins: BTreeMap::new(),
        relative_paths: Vec::new(),
    })
}

/// Validates a node's name, which is also the name of its directory.
pub fn check_node_name(name: &str) -> Result<(), String> {
    if matches!(name, "." | "..") {
        return Err(format!("{name:?} is the name of an existing directory"));
    }
    check_name(name)
}

fn check_name(name: &str) -> Result<(), String> {
    let is_valid = (1..=MAX_NODE_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_valid {
        Ok(())
    } else {
        Err(format!(
            "{name:?} is not a valid name; use 1..={MAX_NODE_NAME_BYTES} letters, digits, dots, \
             hyphens and underscores"
        ))
    }
}

/// Validates a `host:port` address that peers can connect to. The host must be a name, an IPv4
/// address or a bracketed IPv6 address, and not a wildcard.
pub fn check_reachable(address: &str) -> Result<Address, String> {
    let format_error = || format!("{address:?} is not host:port, like \"10.0.0.7:8101\"");
    let (host, port) = address.rsplit_once(':').ok_or_else(format_error)?;
    let port: u16 = port.parse().map_err(|_| format_error())?;
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    let host_is_valid = if is_bracketed {
        address.parse::<SocketAddr>().is_ok()
    } else {
        !host.is_empty()
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    if !host_is_valid {
        return Err(format_error());
    }
    if port == 0 {
        return Err(format!(
            "peers cannot connect to port 0 of {address:?}; specify the port that the node \
             listens on"
        ));
    }
    if address.parse::<SocketAddr>().is_ok_and(|parsed| parsed.ip().is_unspecified()) {
        return Err(format!(
            "peers cannot connect to the wildcard {address:?}; specify an address that they can \
             reach"
        ));
    }
    Ok(address.into())
}

fn check_seeds(configured: &[String]) -> Result<Vec<Address>, InvalidSetting> {
    if configured.len() > MAX_SEEDS {
        return Err(invalid_setting(
            &["node", "seeds"],
            format!("at most {MAX_SEEDS} seeds are allowed; a few are enough for any cluster"),
        ));
    }
    let mut seeds: Vec<Address> = Vec::new();
    for seed in configured {
        let seed =
            check_reachable(seed).map_err(|reason| invalid_setting(&["node", "seeds"], reason))?;
        if !seeds.contains(&seed) {
            seeds.push(seed);
        }
    }
    Ok(seeds)
}

fn check_node(settings: NodeSettings) -> Result<NodeConfig, InvalidSetting> {
    let Some(name) = settings.name else {
        return Err(invalid_setting(&["node", "name"], MISSING_NAME));
    };
    check_node_name(&name).map_err(|reason| invalid_setting(&["node", "name"], reason))?;

    let listen = settings.listen.as_deref().unwrap_or(DEFAULT_LISTEN);
    let listen: SocketAddr = listen.parse().map_err(|_| {
        let reason = format!(
            "{listen:?} is not an IP address and a port, like \"127.0.0.1:8101\" or \"0.0.0.0:8101\""
        );
        invalid_setting(&["node", "listen"], reason)
    })?;
    let advertise = match settings.advertise {
        Some(address) => Some(
            check_reachable(&address)
                .map_err(|reason| invalid_setting(&["node", "advertise"], reason))?,
        ),
        None if listen.ip().is_unspecified() => {
            let reason = format!(
                "{listen} is a wildcard address; set advertise to an address that other nodes \
                 can reach, like \"10.0.0.7:{}\"",
                listen.port()
            );
            return Err(invalid_setting(&["node", "listen"], reason));
        }
        None => None,
    };

    let seeds = check_seeds(&settings.seeds.unwrap_or_default())?;
    let weight = settings.weight.unwrap_or(1.0);
    // Reject weights outside the range. Weights are transmitted in thousandths, so a weight below
    // 0.001 could round to zero.
    if !(0.001..=MAX_WEIGHT).contains(&weight) {
        return Err(invalid_setting(
            &["node", "weight"],
            format!("{weight} is outside the range 0.001 to {MAX_WEIGHT}"),
        ));
    }
    let zone = settings.zone.unwrap_or_else(|| "default".to_owned());
    check_name(&zone).map_err(|reason| invalid_setting(&["node", "zone"], reason))?;
    let data_dir = settings.data_dir.unwrap_or_else(|| Path::new("data").join(&name));
    if data_dir.as_os_str().is_empty() {
        return Err(invalid_setting(&["node", "data_dir"], "the path is empty"));
    }
    if let Some(filter) = &settings.log {
        logging::validate_filter(filter)
            .map_err(|error| invalid_setting(&["node", "log"], error.to_string()))?;
    }
    Ok(NodeConfig {
        name: name.into(),
        listen,
        advertise,
        data_dir,
        seeds,
        require_all_seeds: settings.require_all_seeds.unwrap_or(true),
        weight,
        zone: zone.into(),
        durability: settings.durability.unwrap_or_default(),
        log: settings.log,
        as_new_cluster: None,
        warn_on_bootstrap: false,
        has_built_ins: true,
        is_emulator: false,
        has_example_tables: false,
    })
}

fn check_cluster(cluster: &ClusterConfig) -> Result<(), InvalidSetting> {
    if !cluster.partitions.is_power_of_two() || cluster.partitions > MAX_PARTITIONS {
        let reason =
            format!("{} is not a power of two from 1 to {MAX_PARTITIONS}", cluster.partitions);
        return Err(invalid_setting(&["cluster", "partitions"], reason));
    }
    if !(1..=MAX_REPLICAS).contains(&cluster.replicas) {
        let reason = format!("{} is outside the range 1 to {MAX_REPLICAS}", cluster.replicas);
        return Err(invalid_setting(&["cluster", "replicas"], reason));
    }
    for (key, interval) in [
        ("gossip_interval", cluster.gossip_interval),
        ("exchange_interval", cluster.exchange_interval),
    ] {
        if interval < Duration::from_millis(1) {
            return Err(invalid_setting(&["cluster", key], "must be at least 1ms"));
        }
    }
    if cluster.reap_after < MIN_REAP_AFTER {
        let reason = format!(
            "must be at least {}, or a delayed write could resurrect a deleted item",
            duration::format(MIN_REAP_AFTER)
        );
        return Err(invalid_setting(&["cluster", "reap_after"], reason));
    }
    let percent = cluster.background_percent;
    if !(1..=100).contains(&percent) {
        let reason = format!("{percent} is outside the range 1 to 100 percent");
        return Err(invalid_setting(&["cluster", "background_percent"], reason));
    }
    if (1..MIN_TRANSFER_RATE).contains(&cluster.transfer_rate) {
        let reason = format!(
            "{} bytes per second is too slow for repair; use a size of at least \"1MB\", or 0 for no limit",
            cluster.transfer_rate
        );
        return Err(invalid_setting(&["cluster", "transfer_rate"], reason));
    }
    Ok(())
}
