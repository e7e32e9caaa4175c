//! `GET /v1/tables/{table}/replication`: describes a source table to a destination cluster.
//!
//! The destination repeats the table's identity in [`IDENTITY_HEADER`] on every later request.
//!
//! Guarantees: such a request succeeds only in the same cluster, on the same generation of the
//! table, and in a supported [`FORMAT_VERSION`].

use bytes::Bytes;
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::{LawCheckResult, ModuleInfo, Table, TableDefinition, table_spec};
use kinfold_cluster::layout::MAX_PARTITIONS;
use kinfold_node::Node;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::definition::is_dropped;
use super::source::{ResponseLimits, SourceCall, SourceClient, SourceError};
use super::status::State;
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::no_such_table;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::{Api, ApiRequest, ApiResult, path};

/// The version of all requests and responses between clusters.
pub const FORMAT_VERSION: u32 = 1;
/// Holds the format version, the cluster id, the table's generation and optionally its module's
/// digest, separated by spaces.
pub const IDENTITY_HEADER: &str = "x-kinfold-replication";
/// The `mismatch` of a request that reached another cluster.
pub const OTHER_CLUSTER: &str = "other_cluster";
/// The `mismatch` of a request for a table that was dropped.
pub const TABLE_DROPPED: &str = "table_dropped";

/// A table of the source cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TableDescription {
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
}

/// The version of a module that a source table uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ModuleDescription {
    pub digest: String,
    /// Whether the source's operator accepted the module although it violates a merge law.
    pub is_unlawful: bool,
}

/// The status of a replication into a source table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct InboundReplication {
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
    settings.retain(|name, _| table_spec::setting_format_version(name).is_some());
    TableDefinition::from_json(settings).map_err(serde::de::Error::custom)
}

impl TableDescription {
    /// Requests the description of `table` from the source.
    pub async fn fetch(
        source: &SourceClient,
        table: &str,
        headers: &[(&'static str, &str)],
    ) -> Result<Self, SourceError> {
        let path = format!("/v1/tables/{table}/replication?format={FORMAT_VERSION}");
        let (body, limits) = (Bytes::new(), ResponseLimits::METADATA);
        let response =
            source.send(SourceCall { method: Method::GET, path, headers, body, limits }).await?;
        let description = serde_json::from_slice(response.body()).ok().filter(Self::is_well_formed);
        description.ok_or_else(|| {
            SourceError::Invalid(format!(
                "expected a kinfold table description in format {FORMAT_VERSION}"
            ))
        })
    }

    fn is_well_formed(&self) -> bool {
        self.format == FORMAT_VERSION
            && self.cluster.len() == 16
            && self.cluster.bytes().all(|byte| byte.is_ascii_hexdigit())
            && (1..=MAX_PARTITIONS).contains(&self.partitions)
    }

    /// Returns how the source's module differs from that of `local`, or `None` if it is the same.
    pub fn module_difference(&self, local: &Table) -> Option<String> {
        let source = self.module.as_ref().map_or("none", |module| path::truncate(&module.digest));
        let local = module_digest(local);
        (source != local)
            .then(|| format!("the module digests differ: {source} at the source, and {local} here"))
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

impl Endpoint {
    /// Describes a table to a destination cluster, or returns one of its modules (`?module=DIGEST`).
    pub const REPLICATION_SOURCE: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| {
            auth.authorize_table(Action::Read)?;
            auth.authorize_table(Action::Observe)
        }),
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(describe(api, path_params[0], request))
        }),
        paths: &[("/v1/tables/{table}/replication", "")],
    };
}

async fn describe(api: &Api, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    let node = &api.node;
    let query = Query::parse(request.parts.uri.query(), &["format", "module"])?;
    check_format(query.get("format"))?;
    let cluster = node.replication_cluster_id()?.to_string();
    let name = path::decode_string(name)?.unwrap_or_default();
    let generation = node.catalog().generation(&name);
    let table = node.tables().get(name.as_str()).cloned().ok_or_else(|| no_such_table(node))?;
    if let Some(digest) = query.get("module") {
        let mut modules = table.module.iter().chain(&table.validator);
        let module = modules.find(|module| digest.parse() == Ok(module.digest));
        let bytes =
            module.and_then(|module| node.module_bytes(module.digest)).ok_or_else(|| {
                Problem::new(
                    ErrorCode::NotReady,
                    "the table does not use this module on this node; retry",
                )
            })?;
        return Ok(Response::new(bytes.into()));
    }
    let definitions = api.replicator.definitions(node).await?;
    let time_us = node.cluster_time_us();
    let inbound = definitions.values().filter_map(|replication| {
        let entry = replication.table(&name).filter(|entry| entry.generation == generation)?;
        let status = api.replicator.table_status(node, replication, entry);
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
    let description = TableDescription {
        format: FORMAT_VERSION,
        cluster,
        generation,
        partitions: node.partition_and_replica_counts().map_or(0, |(partitions, _)| partitions),
        time_us,
        definition: table.definition.clone(),
        module: table.module.as_ref().map(describe_module),
        validator: table.validator.as_ref().map(describe_module),
        inbound: inbound.collect(),
    };
    Ok(crate::json_response(StatusCode::OK, &description))
}

fn mismatch(code: &str, detail: impl std::fmt::Display) -> Problem {
    Problem::new(ErrorCode::ReplicationConflict, detail).with_field("mismatch", code.into())
}

fn check_format(format: Option<&str>) -> Result<(), Problem> {
    if format.and_then(|format| format.parse().ok()) == Some(FORMAT_VERSION) {
        return Ok(());
    }
    let detail = format!(
        "the source supports only replication format {FORMAT_VERSION}; upgrade the older cluster"
    );
    Err(mismatch("unsupported_format", detail))
}

/// Rejects a request whose [`IDENTITY_HEADER`] does not match the table in its path.
pub fn check_identity(node: &Node, parts: &Parts) -> Result<(), Problem> {
    let Some(header) = parts.headers.get(IDENTITY_HEADER) else { return Ok(()) };
    let ["v1", "tables", name, ..] = *path::segments(parts.uri.path()) else { return Ok(()) };
    let mut fields = header.to_str().unwrap_or_default().split(' ');
    check_format(fields.next())?;
    let cluster = node.replication_cluster_id()?.to_string();
    if fields.next() != Some(cluster.as_str()) {
        return Err(mismatch(
            OTHER_CLUSTER,
            format_args!("the URL belongs to another cluster ({cluster})"),
        ));
    }
    let generation = fields.next().and_then(|generation| generation.parse().ok());
    let generation = generation
        .ok_or_else(|| Problem::bad_request(format_args!("{IDENTITY_HEADER} is malformed")))?;
    let (catalog, tables) = (node.catalog(), node.tables());
    if is_dropped(&catalog, name, generation) {
        return Err(mismatch(TABLE_DROPPED, "the table was dropped at the source"));
    }
    let table =
        tables.get(name).filter(|_| catalog.generation(name) == generation).ok_or_else(|| {
            Problem::new(ErrorCode::NotReady, "this node has not received the table yet; retry")
        })?;
    if fields.next().is_some_and(|digest| digest != module_digest(table)) {
        return Err(mismatch("other_module", "the module digests differ"));
    }
    Ok(())
}
