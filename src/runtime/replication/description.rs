//! Describes a source table to a destination cluster.
//!
//! The destination repeats the table's identity in [`IDENTITY_HEADER`] on every later request.
//!
//! Guarantees: such a request succeeds only in the same cluster, on the same generation of the
//! table, and in a supported [`FORMAT_VERSION`].

use kinfold_cluster::catalog::{LawCheckResult, ModuleInfo, Table, TableDefinition, table_spec};
use kinfold_cluster::layout::MAX_PARTITIONS;
use kinfold_node::{AdminError, Node};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::definition::is_dropped;
use super::source::SourceError;
use super::status::State;
use super::successor::Successor;
use super::{Error, Replicator};

/// The version of all requests and responses between clusters.
pub const FORMAT_VERSION: u32 = 1;
/// Holds the format version, the cluster id, the table's generation and optionally its module's
/// digest, separated by spaces.
pub const IDENTITY_HEADER: &str = "x-kinfold-replication";
/// Makes a table change conditional on [`TableDescription::read_only_version`].
pub const READ_ONLY_VERSION_HEADER: &str = "x-kinfold-read-only-version";
/// Holds a promotion's cluster id, a space, and `true` or `false` for whether it stays the successor.
pub const SUCCESSOR_HEADER: &str = "x-kinfold-successor";
/// The `mismatch` of a standby whose position is not on the source's timeline.
pub const OTHER_TIMELINE: &str = "other_timeline";
/// The `mismatch` of a change whose [`READ_ONLY_VERSION_HEADER`] is not current.
pub const OTHER_VERSION: &str = "other_version";
/// The `mismatch` of a request that reached another cluster.
pub const OTHER_CLUSTER: &str = "other_cluster";
/// The `mismatch` of a request for a table that was dropped.
pub const TABLE_DROPPED: &str = "table_dropped";
/// Maximum length of the source's module digest in a message, which fits a valid digest.
const MAX_DIGEST_CHARS: usize = 80;

/// A table of the source cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TableDescription {
    pub format: u32,
    pub cluster: String,
    pub generation: u64,
    pub partitions: u32,
    /// The source's cluster time.
    pub time_us: u64,
    #[serde(serialize_with = "write_definition", deserialize_with = "read_definition")]
    pub definition: TableDefinition,
    pub module: Option<ModuleDescription>,
    pub validator: Option<ModuleDescription>,
    /// The source's own replications into this table.
    pub inbound: Vec<InboundReplication>,
    /// Changes with a strict table's `read_only` or successor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only_version: Option<u64>,
    /// The cluster whose standby has taken over the table, or is doing so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
    /// The number of nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<u32>,
    /// The newest data format that all of the source's nodes support. A source that omits it is too old.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_format: Option<u32>,
}

/// The version of a module that a source table uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ModuleDescription {
    pub digest: String,
    /// Whether the source's operator accepted the module although it violates a merge law.
    pub is_unlawful: bool,
}

/// The status of a replication into a source table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InboundReplication {
    pub source_cluster: String,
    pub state: State,
    pub lag_ms: u64,
    /// When the replication failed with a gap, on the clock of [`TableDescription::time_us`].
    pub gap_at_us: Option<u64>,
}

fn write_definition<S: Serializer>(
    definition: &TableDefinition,
    out: S,
) -> Result<S::Ok, S::Error> {
    definition.to_json().serialize(out)
}

/// Decodes a definition. Ignores the settings of later releases, so sites can upgrade separately.
fn read_definition<'de, D: Deserializer<'de>>(input: D) -> Result<TableDefinition, D::Error> {
    let mut settings = Map::<String, Value>::deserialize(input)?;
    settings.retain(|name, _| table_spec::introduction_of(name).is_some());
    TableDefinition::from_json(settings).map_err(serde::de::Error::custom)
}

/// Returns whether `text` is short and plain enough to be stored and shown as a cluster id.
pub fn is_successor_id(text: &str) -> bool {
    (1..=16).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Returns whether the source no longer has the table that a request identified.
pub(crate) fn is_gone(error: &SourceError) -> bool {
    [TABLE_DROPPED, OTHER_CLUSTER].contains(&error.code())
}

impl TableDescription {
    /// Returns whether a received description has the supported format and valid fields.
    pub fn is_well_formed(&self) -> bool {
        self.format == FORMAT_VERSION
            && self.cluster.len() == 16
            && self.cluster.bytes().all(|byte| byte.is_ascii_hexdigit())
            && self.successor.as_deref().is_none_or(is_successor_id)
            && (1..=MAX_PARTITIONS).contains(&self.partitions)
    }

    /// Returns how the source's module differs from that of `local`, or `None` if it is the same.
    pub fn module_difference(&self, local: &Table) -> Option<String> {
        let source = self.module.as_ref().map_or("none", |module| &module.digest);
        let local = module_digest(local);
        (source != local).then(|| {
            format!(
                "the module digests differ: {source:.MAX_DIGEST_CHARS$} at the source, and {local} \
                 here"
            )
        })
    }

    /// Returns whether the source's validator differs from that of `local`.
    pub fn has_other_validator(&self, local: &Table) -> bool {
        self.validator.as_ref().map(|module| module.digest.clone())
            != local.validator.as_ref().map(|module| module.digest.to_string())
    }

    /// Returns the first limit of an eventual table that differs from `local`, or `None`.
    pub fn limit_difference(&self, local: &TableDefinition) -> Option<String> {
        let source = &self.definition;
        let limits = [
            ("max_actors", source.max_actors.into(), local.max_actors.into()),
            ("max_siblings", source.max_siblings.into(), local.max_siblings.into()),
            ("max_value_bytes", source.max_value_bytes, local.max_value_bytes),
        ];
        let (name, source, local): (_, u64, u64) =
            limits.into_iter().find(|(_, source, local)| source != local)?;
        Some(format!("{name} is {source} at the source and {local} here, but must be equal"))
    }
}

/// Returns the digest of the table's module, or `none`.
pub(super) fn module_digest(table: &Table) -> String {
    table.module.as_ref().map_or_else(|| "none".to_owned(), |module| module.digest.to_string())
}

/// Returns the error message for an eventual source table without a change feed.
pub fn no_change_feed(name: &str) -> String {
    format!(
        "{name} does not keep which items changed; run `kinfold table set {name} --changes 7d` at \
         the source"
    )
}

impl Replicator {
    /// Describes a table of this cluster to a destination.
    pub async fn describe(&self, node: &Node, name: &str) -> Result<TableDescription, Error> {
        let cluster = node.replication.cluster_id()?.to_string();
        let definitions = self.definitions(node).await?;
        let successor = Successor::load(node, name).await?;
        // The definition and the version of `read_only` must come from the same catalog.
        let catalog = node.catalog();
        let generation = catalog.generation(name);
        let definition = catalog.table(name).ok_or(AdminError::NoSuchTable)?.clone();
        let table = node.tables().get(name).cloned().ok_or(AdminError::NoSuchTable)?;
        let time_us = node.cluster.cluster_time_us();
        let inbound = definitions.iter().filter_map(|(replication_name, replication)| {
            let entry = replication.table(name).filter(|entry| entry.generation == generation)?;
            let status = self.table_status(node, replication_name, replication, entry);
            Some(InboundReplication {
                source_cluster: replication.source_cluster.clone(),
                state: status.state,
                lag_ms: status.lag_ms,
                gap_at_us: entry.failure.as_ref().and_then(|failure| failure.gap_at_us),
            })
        });
        let describe_module = |module: &ModuleInfo| ModuleDescription {
            digest: module.digest.to_string(),
            is_unlawful: matches!(module.law_check, LawCheckResult::Unlawful { .. }),
        };
        Ok(TableDescription {
            format: FORMAT_VERSION,
            cluster,
            generation,
            partitions: node
                .cluster
                .partition_and_replica_counts()
                .map_or(0, |(partitions, _)| partitions),
            time_us,
            definition,
            module: table.module.as_ref().map(describe_module),
            validator: table.validator.as_ref().map(describe_module),
            inbound: inbound.collect(),
            read_only_version: successor
                .as_ref()
                .map(|successor| successor.combined_version(&catalog)),
            successor: successor.and_then(|successor| successor.record.cluster),
            nodes: Some(node.cluster.member_count()),
            data_format: Some(node.replication.format_version()),
        })
    }
}

pub(crate) fn mismatch(code: &'static str, detail: impl std::fmt::Display) -> Error {
    Error::Mismatch { code, detail: detail.to_string() }
}

/// Rejects a destination that uses another [`FORMAT_VERSION`].
pub fn check_format(format: Option<&str>) -> Result<(), Error> {
    if format.and_then(|format| format.parse().ok()) == Some(FORMAT_VERSION) {
        return Ok(());
    }
    let detail = format!(
        "the source supports only replication format {FORMAT_VERSION}; upgrade the older cluster"
    );
    Err(mismatch("unsupported_format", detail))
}

/// Rejects a request whose `identity`, the value of [`IDENTITY_HEADER`], does not match the table.
pub fn check_identity(node: &Node, name: &str, identity: &str) -> Result<(), Error> {
    let mut fields = identity.split(' ');
    check_format(fields.next())?;
    let cluster = node.replication.cluster_id()?.to_string();
    if fields.next() != Some(cluster.as_str()) {
        return Err(mismatch(
            OTHER_CLUSTER,
            format_args!("the URL belongs to another cluster ({cluster})"),
        ));
    }
    let generation = fields.next().and_then(|generation| generation.parse().ok());
    let generation = generation.ok_or(Error::Malformed(IDENTITY_HEADER))?;
    let (catalog, tables) = (node.catalog(), node.tables());
    if is_dropped(&catalog, name, generation) {
        return Err(mismatch(TABLE_DROPPED, "the table was dropped at the source"));
    }
    let table =
        tables.get(name).filter(|_| catalog.generation(name) == generation).ok_or_else(|| {
            Error::NotReady("this node has not received the table yet; retry".to_owned())
        })?;
    if fields.next().is_some_and(|digest| digest != module_digest(table)) {
        return Err(mismatch("other_module", "the module digests differ"));
    }
    Ok(())
}
