//! Reads and checks the config file and the settings that override it.
//!
//! Promises: every key has a default except `node.name`; an unknown key is an error; an error is
//! one line that names the key, and either the line of the file or the flag; every [`Config`] has
//! been checked, so that no later code checks it again. Durations and sizes are written with units
//! (`"500ms"`, `"64MiB"`).
//!
//! Not promised: that the named things exist. The code that runs the node binds the address, makes
//! the folder and finds the seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::logging;
use crate::protocol::catalog::{MAX_TABLES, TableDefinition};
use crate::protocol::effect::Address;
use crate::protocol::machine::DEFAULT_BACKGROUND_PERCENT;
use crate::table_spec;

mod access;
mod locate;
mod read;
mod sandbox;
mod serving;
mod show;
#[cfg(test)]
mod tests;
mod units;

pub use access::{AccessConfig, TlsConfig};
use locate::Lines;
pub use sandbox::SandboxConfig;
pub use serving::{MAX_SERVING_THREADS, MAX_STOP_DELAY, Scheduling, ServingConfig};
pub use show::{Origin, Setting};

/// The longest name of a node or zone, in bytes: both travel in every gossip.
pub const MAX_NODE_NAME_BYTES: usize = 64;
/// The most seeds of a node: it asks each of them when it starts, and a handful is enough to find a
/// cluster of any size.
pub const MAX_SEEDS: usize = 64;
/// The most partitions that a ring may have.
pub const MAX_PARTITIONS: u32 = 1 << 16;
/// The most replicas of a partition.
pub const MAX_REPLICAS: u32 = 16;
/// A shorter `reap_after` would be no wait at all.
pub const MIN_REAP_AFTER: Duration = Duration::from_secs(10);
/// The largest weight: weights are kept in thousandths, and 1,000 times the
/// usual node is beyond any machine.
pub const MAX_WEIGHT: f64 = 1000.0;
/// The settings that only count when a cluster is founded.
pub const FIXED_AT_BIRTH: [&str; 2] = ["cluster.partitions", "cluster.replicas"];
/// Where a node listens by default.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:8101";

/// All settings of a node.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    pub node: NodeConfig,
    pub cluster: ClusterConfig,
    pub sandbox: SandboxConfig,
    pub serving: ServingConfig,
    pub access: AccessConfig,
    pub tls: TlsConfig,
    /// Tables to propose to the cluster, by name.
    pub tables: BTreeMap<Arc<str>, TableDefinition>,
    /// The settings that the file names, by table; all others are defaults.
    pub named: BTreeMap<Arc<str>, BTreeSet<String>>,
    /// The file's name; empty when there is none.
    pub file: String,
    /// Warnings about settings that are allowed but probably not intended.
    pub warnings: Vec<String>,
    /// Where each setting comes from that is no default, by its key.
    origins: BTreeMap<String, Origin>,
}

/// The `[node]` section.
#[derive(Clone, PartialEq, Debug)]
pub struct NodeConfig {
    /// Unique in the cluster: 1..=64 bytes of `[A-Za-z0-9._-]`.
    pub name: Arc<str>,
    /// Where the node binds. Port 0 lets the system choose one.
    pub listen: SocketAddr,
    /// The address that other nodes are told to connect to, if it is set; see
    /// [`NodeConfig::advertised`].
    pub advertise: Option<Address>,
    /// Where the node keeps its files; made when it is missing.
    pub data_dir: PathBuf,
    /// The nodes to ask for a cluster, `host:port` each. If empty, the node is its own only seed,
    /// so it founds a cluster of one that others may join.
    pub seeds: Vec<Address>,
    /// The node's share of the data relative to others, over 0, at most 1,000.
    pub weight: f64,
    /// Replicas go to distinct zones while there are enough of them.
    pub zone: Arc<str>,
    pub durability: Durability,
    /// The log's filter.
    pub log: Option<String>,
    /// Makes a copy of another cluster's data a cluster of its own, with this name. This is only a
    /// flag on the command line, since a file would do it again at each start.
    pub as_new_cluster: Option<Arc<str>>,
    /// Whether the node warns when it founds a cluster. The nodes of `kinfold dev` always found
    /// one.
    pub tells_founding: bool,
    /// Whether it compiles and offers the built-in modules, which `kinfold dynamodb` does without.
    pub has_built_ins: bool,
}

impl NodeConfig {
    /// The address that other nodes are told to connect to: `advertise`, or else the bound address,
    /// which has the port that the system chose.
    pub fn advertised(&self, bound: SocketAddr) -> Address {
        match &self.advertise {
            Some(address) => address.clone(),
            None => bound.to_string().into(),
        }
    }

    /// The seeds, or the node itself if it has none.
    pub fn seeds_or_self(&self, bound: SocketAddr) -> Vec<Address> {
        if self.seeds.is_empty() { vec![self.advertised(bound)] } else { self.seeds.clone() }
    }
}

/// What an acknowledged write survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Power loss: every acknowledgement waits for an fsync.
    #[default]
    Commit,
    /// A crash of the process, but not of the machine.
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

/// The `[cluster]` section.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// The number of partitions of the ring: a power of two, fixed when the cluster is founded.
    pub partitions: u32,
    /// How many nodes hold a partition, fixed when the cluster is founded.
    pub replicas: u32,
    /// How often a node gossips with a peer.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub gossip_interval: Duration,
    /// How often a pair of primaries compares a partition.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub exchange_interval: Duration,
    /// How old a tombstone must be before it may be forgotten, and the time between two checks for
    /// such tombstones; longer than any message can be under way.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub reap_after: Duration,
    /// How much of a store's time goes to background work while clients send requests all the time;
    /// see `protocol/repair/budget.rs`.
    pub background_percent: u32,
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
        }
    }
}

/// The `[node]` section as the operator wrote it: in the file, or in flags and `KINFOLD_…`
/// variables. Settings that are not given are none.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSettings {
    pub name: Option<String>,
    pub listen: Option<String>,
    pub advertise: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub seeds: Option<Vec<String>>,
    pub weight: Option<f64>,
    pub zone: Option<String>,
    pub durability: Option<Durability>,
    pub log: Option<String>,
}

impl NodeSettings {
    /// These settings, completed by the others where they are missing.
    fn or(self, other: NodeSettings) -> NodeSettings {
        NodeSettings {
            name: self.name.or(other.name),
            listen: self.listen.or(other.listen),
            advertise: self.advertise.or(other.advertise),
            data_dir: self.data_dir.or(other.data_dir),
            seeds: self.seeds.or(other.seeds),
            weight: self.weight.or(other.weight),
            zone: self.zone.or(other.zone),
            durability: self.durability.or(other.durability),
            log: self.log.or(other.log),
        }
    }

    fn says(&self, key: &str) -> bool {
        match key {
            "name" => self.name.is_some(),
            "listen" => self.listen.is_some(),
            "advertise" => self.advertise.is_some(),
            "data_dir" => self.data_dir.is_some(),
            "seeds" => self.seeds.is_some(),
            "weight" => self.weight.is_some(),
            "zone" => self.zone.is_some(),
            "durability" => self.durability.is_some(),
            "log" => self.log.is_some(),
            _ => false,
        }
    }
}

/// Why there is no valid config. Each error is one line.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the config file {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// The value is not valid. `place` is empty, or says where it is and ends with a colon and a
    /// space.
    #[error("{place}{key}: {reason}")]
    Invalid { place: String, key: String, reason: String },
}

/// The file as it was parsed, before any checks.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct File {
    node: NodeSettings,
    cluster: ClusterConfig,
    sandbox: SandboxConfig,
    serving: ServingConfig,
    access: AccessConfig,
    tls: TlsConfig,
    tables: BTreeMap<String, TableDefinition>,
}

/// A fault in a key's value, before its line is known.
struct Fault {
    key: Vec<String>,
    reason: String,
}

fn fault(key: &[&str], reason: impl Into<String>) -> Fault {
    Fault { key: key.iter().map(ToString::to_string).collect(), reason: reason.into() }
}

impl Config {
    /// Reads the file, if there is one. `overrides` take precedence over its `[node]` section.
    pub fn load(path: Option<&Path>, overrides: NodeSettings) -> Result<Config, ConfigError> {
        match path {
            None => Config::parse("", "", overrides),
            Some(path) => {
                let text = read::text(path)
                    .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
                Config::parse(&text, &path.display().to_string(), overrides)
            }
        }
    }

    /// Parses the text of a config file. `file` is its name for errors.
    pub fn parse(text: &str, file: &str, overrides: NodeSettings) -> Result<Config, ConfigError> {
        let parsed: File = toml::from_str(text).map_err(|error| {
            let lines = Lines::of(text);
            let line = error.span().map(|span| lines.line(span.start));
            // A text with a duplicate key is no valid TOML, so its keys cannot be looked up; but
            // the error's span is that key.
            let twice = error.message() == "duplicate key";
            let key = error.span().and_then(|span| match twice {
                true => text.get(span).map(one_line),
                false => lines.key_at(span),
            });
            ConfigError::Invalid {
                place: place(file, line),
                key: key.unwrap_or_else(|| "the file is not TOML".to_owned()),
                reason: one_line(error.message()) + locate::quotes(text, error.span()),
            }
        })?;
        let said = overrides.clone();
        let config = check(parsed, overrides).map_err(|Fault { key, reason }| {
            let overridden = match key.as_slice() {
                [section, key, ..] if section == "node" && said.says(key) => Some(key.clone()),
                _ => None,
            };
            let place = match overridden {
                Some(key) => {
                    format!("--{} or KINFOLD_{}: ", key.replace('_', "-"), key.to_uppercase())
                }
                None => Lines::of(text)
                    .line_of(&key)
                    .map_or_else(String::new, |line| place(file, Some(line))),
            };
            ConfigError::Invalid { place, key: key.join("."), reason }
        })?;
        let document: toml::Table = toml::from_str(text).unwrap_or_default();
        let mut warnings = units::warnings(&document);
        if config.node.data_dir.starts_with("~") {
            let why = "data_dir begins with ~, which only a shell reads as your home: write it out";
            warnings.push(why.to_owned());
        }
        warnings.extend(config.node.log.as_deref().and_then(logging::mistake));
        Ok(Config {
            named: read::named_settings(&document),
            file: file.to_owned(),
            warnings,
            origins: show::origins(text, &said),
            ..config
        })
    }
}

fn place(file: &str, line: Option<usize>) -> String {
    match line {
        Some(line) => format!("{file} line {line}: "),
        None => format!("{file}: "),
    }
}

/// Joins the lines of an error, since scripts and logs read errors line by line.
fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn check(file: File, overrides: NodeSettings) -> Result<Config, Fault> {
    let node = check_node(overrides.or(file.node))?;
    check_cluster(&file.cluster)?;
    file.sandbox.check()?;
    file.access.check()?;
    file.tls.check()?;
    file.serving.check()?;
    if file.tables.len() > MAX_TABLES {
        return Err(fault(&["tables"], format!("a cluster holds at most {MAX_TABLES} tables")));
    }
    let mut tables = BTreeMap::new();
    for (name, definition) in file.tables {
        if !table_spec::is_name(&name) {
            let reason = format!("no name for a table; one has {}", table_spec::NAME_RULE);
            return Err(fault(&["tables", &name], reason));
        }
        definition.check().map_err(|error| {
            let text = error.to_string();
            // These errors begin with the key's name.
            match text.split_once(": ") {
                Some((key, reason)) => fault(&["tables", &name, key], reason),
                None => fault(&["tables", &name], text),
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
        tables,
        named: BTreeMap::new(),
        file: String::new(),
        warnings: Vec::new(),
        origins: BTreeMap::new(),
    })
}

fn check_name(name: &str) -> Result<(), String> {
    let fits = (1..=MAX_NODE_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if fits {
        Ok(())
    } else {
        Err(format!(
            "{name:?} is no name; one has 1..={MAX_NODE_NAME_BYTES} letters, digits, dots, hyphens and underscores"
        ))
    }
}

/// Checks an address `host:port`. The host must be a name, an IPv4 or a bracketed IPv6 address to
/// which another machine could connect.
fn check_reachable(address: &str) -> Result<Address, String> {
    let shape = || format!("{address:?} is not host:port, like \"10.0.0.7:8101\"");
    let (host, port) = address.rsplit_once(':').ok_or_else(shape)?;
    let port: u16 = port.parse().map_err(|_| shape())?;
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let host_fits = if bracketed {
        address.parse::<SocketAddr>().is_ok()
    } else {
        !host.is_empty()
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    if !host_fits {
        return Err(shape());
    }
    if port == 0 {
        return Err(format!(
            "nothing can connect to port 0 of {address:?}; name the port that the node listens on"
        ));
    }
    if address.parse::<SocketAddr>().is_ok_and(|parsed| parsed.ip().is_unspecified()) {
        return Err(format!(
            "nothing can connect to the wildcard {address:?}; name an address that the other nodes reach this one by"
        ));
    }
    Ok(address.into())
}

fn check_seeds(said: &[String]) -> Result<Vec<Address>, Fault> {
    if said.len() > MAX_SEEDS {
        return Err(fault(
            &["node", "seeds"],
            format!("a few seeds find any cluster; {MAX_SEEDS} is the most"),
        ));
    }
    let mut seeds: Vec<Address> = Vec::new();
    for seed in said {
        let seed = check_reachable(seed).map_err(|reason| fault(&["node", "seeds"], reason))?;
        if !seeds.contains(&seed) {
            seeds.push(seed);
        }
    }
    Ok(seeds)
}

fn check_node(said: NodeSettings) -> Result<NodeConfig, Fault> {
    let Some(name) = said.name else {
        return Err(fault(
            &["node", "name"],
            "a node needs a name of its own; give one with --name, KINFOLD_NAME or name = \"a\" under [node]",
        ));
    };
    check_name(&name).map_err(|reason| fault(&["node", "name"], reason))?;
    if matches!(&*name, "." | "..") {
        let reason = format!("{name:?} is the name of a folder that is there already");
        return Err(fault(&["node", "name"], reason));
    }

    let listen = said.listen.as_deref().unwrap_or(DEFAULT_LISTEN);
    let listen: SocketAddr = listen.parse().map_err(|_| {
        let reason = format!(
            "{listen:?} is not an IP address and a port, like \"127.0.0.1:8101\" or \"0.0.0.0:8101\""
        );
        fault(&["node", "listen"], reason)
    })?;
    let advertise = match said.advertise {
        Some(address) => Some(
            check_reachable(&address).map_err(|reason| fault(&["node", "advertise"], reason))?,
        ),
        None if listen.ip().is_unspecified() => {
            let reason = format!(
                "{listen} listens everywhere, so others must be told where; set advertise to an address that they reach this node by, like \"10.0.0.7:{}\"",
                listen.port()
            );
            return Err(fault(&["node", "listen"], reason));
        }
        None => None,
    };

    let seeds = check_seeds(&said.seeds.unwrap_or_default())?;
    let weight = said.weight.unwrap_or(1.0);
    // Weights are sent in thousandths, so a smaller weight would become zero.
    if !(0.001..=MAX_WEIGHT).contains(&weight) {
        return Err(fault(
            &["node", "weight"],
            format!("{weight} is not from 0.001 to {MAX_WEIGHT}"),
        ));
    }
    let zone = said.zone.unwrap_or_else(|| "default".to_owned());
    check_name(&zone).map_err(|reason| fault(&["node", "zone"], reason))?;
    let data_dir = said.data_dir.unwrap_or_else(|| Path::new("data").join(&name));
    if data_dir.as_os_str().is_empty() {
        return Err(fault(&["node", "data_dir"], "the path is empty"));
    }
    if let Some(filter) = &said.log {
        logging::check(filter).map_err(|error| fault(&["node", "log"], error.to_string()))?;
    }
    Ok(NodeConfig {
        name: name.into(),
        listen,
        advertise,
        data_dir,
        seeds,
        weight,
        zone: zone.into(),
        durability: said.durability.unwrap_or_default(),
        log: said.log,
        as_new_cluster: None,
        tells_founding: false,
        has_built_ins: true,
    })
}

fn check_cluster(cluster: &ClusterConfig) -> Result<(), Fault> {
    if !cluster.partitions.is_power_of_two() || cluster.partitions > MAX_PARTITIONS {
        let reason =
            format!("{} is not a power of two from 1 to {MAX_PARTITIONS}", cluster.partitions);
        return Err(fault(&["cluster", "partitions"], reason));
    }
    if !(1..=MAX_REPLICAS).contains(&cluster.replicas) {
        let reason = format!("{} is not from 1 to {MAX_REPLICAS}", cluster.replicas);
        return Err(fault(&["cluster", "replicas"], reason));
    }
    for (key, interval) in [
        ("gossip_interval", cluster.gossip_interval),
        ("exchange_interval", cluster.exchange_interval),
    ] {
        if interval < Duration::from_millis(1) {
            return Err(fault(&["cluster", key], "under 1ms, which is no pause"));
        }
    }
    if cluster.reap_after < MIN_REAP_AFTER {
        let reason = format!(
            "under {}: what a deletion superseded could still be under way",
            humantime::format_duration(MIN_REAP_AFTER)
        );
        return Err(fault(&["cluster", "reap_after"], reason));
    }
    let percent = cluster.background_percent;
    if !(1..=100).contains(&percent) {
        let reason = format!("{percent} is not a share of time from 1 to 100 percent");
        return Err(fault(&["cluster", "background_percent"], reason));
    }
    Ok(())
}
