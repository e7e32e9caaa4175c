//! `GET /v1/tables/{table}/indexes/{index}/{value}`: secondary index queries.
//!
//! This module parses the query. Pagination and streaming are shared with [scans](crate::scans).

use std::sync::Arc;

use hyper::Response;
use hyper::header::{HeaderValue, RETRY_AFTER};
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::Table;
use kinfold_net::headers::is_json;
use kinfold_node::{KeyAccess, Node};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::field::{FieldError, IndexedValue, MAX_FIELD_BYTES};
use kinfold_strict::derived::index::{IndexLookup, SecondaryIndex};
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS};
use crate::limiter::ConcurrencyLimiter;
use crate::lookup_errors::or_not_ready;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::response_body::ResponseBody;
use crate::scans::{self, Scan, ScanRange};
use crate::{ApiRequest, items, path};

/// The query parameters that select index entries.
const LOOKUP_PARAMS: [&str; 5] = ["partition_key", "prefix", "start", "end", "reverse"];

impl Endpoint {
    /// Queries a table by one of its secondary indexes.
    pub const INDEX: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Table(Action::Read),
        metric_label: "index",
        handler: Handler::Function(|api, path_params, request| {
            let limiter = api.scan_limiter(request.parts);
            Box::pin(handle(&api.node, limiter, path_params, request))
        }),
        paths: &[
            (
                "/v1/tables/{table}/indexes/{index}/{value}",
                r#"{
  "get": {
    "tags": ["items"], "operationId": "lookUp", "summary": "Query a secondary index",
    "description": [
      "Ordered by the index's sort field, then by item key. A global index reflects",
      "writes within a second, and returns only keys with keys_only.",
      "For a multi-attribute key of a DynamoDB table, the value is a JSON array,",
      "and prefix, start and end are arrays of leading sort key values."
    ],
    "parameters": [
      "limit", "cursor", "keys_only", "timeout_ms", "background", "filter", "params", "count",
      {
        "name": "partition_key", "in": "query", "schema": {"type": "string"},
        "description": "Required for a local index."
      },
      {
        "name": "prefix", "in": "query", "schema": {"type": "string"},
        "description": "The sort field begins with this string, written as JSON."
      },
      {
        "name": "start", "in": "query", "schema": {"type": "string"},
        "description": "Inclusive lower bound, as JSON."
      },
      {
        "name": "end", "in": "query", "schema": {"type": "string"},
        "description": "Exclusive upper bound, as JSON."
      },
      {"name": "reverse", "in": "query", "schema": {"type": "boolean"}, "description": "Descending order."}
    ],
    "responses": {
      "200": {
        "description": "A page, or all items as x-ndjson, as for a scan.",
        "content": {"application/json": "ItemPage", "application/x-ndjson": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`, `no_such_index`", "406": "`not_acceptable`", "429": "Throttled",
      "503": "`index_building`, `quorum_unmet`, `not_ready`"
    }
  }
}"#,
            ),
            // Route without the `{value}` segment, which a local (per partition key) index on a
            // single field does not need.
            (
                "/v1/tables/{table}/indexes/{index}",
                r#"{
  "like": "/v1/tables/{table}/indexes/{index}/{value}",
  "get": {"operationId": "queryLocalIndex", "summary": "Query a local index on a single field"}
}"#,
            ),
        ],
    };
}

/// Fails with 415 unless a value is JSON and labelled as such, which a table with an index requires.
pub fn check_value(value: &[u8], content_type: &str) -> Result<(), Problem> {
    let reject = |detail| Err(Problem::new(ErrorCode::UnsupportedMediaType, detail));
    if !is_json(content_type) {
        return reject(format!(
            "a table with an index takes only JSON, and the content type is {:?}; send application/json",
            path::truncate(content_type)
        ));
    }
    let parsed = str::from_utf8(value).map_err(|error| error.to_string()).and_then(|text| {
        let json = text.trim_start_matches('\u{feff}');
        serde_json::from_str::<IgnoredAny>(json).map_err(|error| error.to_string())
    });
    parsed.map(drop).or_else(|reason| {
        reject(format!(
            "a table with an index takes only JSON in UTF-8; correct the value: {reason}"
        ))
    })
}

/// Applies [`check_value`] if the table has an index.
pub(crate) fn check_put(table: &Table, value: &[u8], content_type: &str) -> Result<(), Problem> {
    if table.definition.indexes.is_empty() { Ok(()) } else { check_value(value, content_type) }
}

/// Handles an index query. `path_params` are the table, the literal `indexes`, the index name and
/// optionally the value.
async fn handle(
    node: &Arc<Node>,
    limiter: &Arc<ConcurrencyLimiter>,
    path_params: &[&str],
    request: &ApiRequest<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let mut permit = limiter.try_acquire()?;
    let table = items::resolve_table(node, path_params[0])?;
    let is_streaming = scans::wants_stream(request.parts)?;
    let parse_request = || {
        let index = find_index(&table, path_params[2])?;
        let query = scans::parse_query(request.parts, &LOOKUP_PARAMS)?;
        let lookup = parse_lookup(&index, path_params.get(3).copied(), &query)?;
        if index.is_local {
            node.hot_keys.record(table.id, &lookup.partition_key, KeyAccess::Read);
        }
        let scan_range = index_scan_range(node, &table, index.clone(), &lookup, &query)?;
        Ok((Scan::from_range(table.clone(), scan_range, &query, is_streaming)?, index))
    };
    let (scan, index) = parse_request().map_err(|problem| or_not_ready(node, problem))?;
    if let Some(built_partitions) = node.indexes.backfill_progress(&table, &index).await? {
        let partition_count = node.cluster.partition_count();
        let detail = format_args!(
            "{} has indexed {built_partitions} of {partition_count} partitions so far; retry \
             shortly",
            index.name
        );
        let problem = Problem::new(ErrorCode::IndexBuilding, detail);
        let problem = problem.with_field(
            "percent",
            json!(100 * u64::from(built_partitions) / u64::from(partition_count.max(1))),
        );
        return Err(problem.with_header(RETRY_AFTER, HeaderValue::from_static("1")));
    }
    let authorization = request.caller.read_authorization(&table.name, None);
    scan.respond(node, (limiter, &mut permit), (request.caller, authorization), is_streaming).await
}

fn find_index(table: &Table, segment: &str) -> Result<SecondaryIndex, Problem> {
    let name = path::decode_string(segment)?.unwrap_or_default();
    derivations::index_definition(table, &name).ok_or_else(|| {
        let index_names: Vec<&str> =
            table.definition.indexes.0.keys().map(|entry| &**entry).collect();
        let hint = if index_names.is_empty() {
            "the table has none; define them with the indexes setting of a strict table".to_owned()
        } else {
            format!("available indexes: {}", index_names.join(", "))
        };
        let (table, name) = (&table.name, path::truncate(&name));
        Problem::new(ErrorCode::NoSuchIndex, format_args!("{table} has no index {name:?}; {hint}"))
    })
}

/// Parses a URL parameter as a value of the index field `field`. A multi-attribute key takes a JSON
/// array. If `is_bound`, the array may omit trailing attributes.
fn parse_field(
    param_name: &str,
    json: &[u8],
    field: &str,
    is_bound: bool,
) -> Result<IndexedValue, Problem> {
    let max_count = IndexedValue::component_count(field);
    if max_count == 1 {
        return parse_scalar(param_name, json, field);
    }
    let elements: Vec<&RawValue> = serde_json::from_slice(json).unwrap_or_default();
    let (min_count, quantifier) = if is_bound { (1, "1 to ") } else { (max_count, "") };
    if !(min_count..=max_count).contains(&elements.len()) {
        return Err(Problem::bad_request(format_args!(
            "{param_name} must be a JSON array of {quantifier}{max_count} values, for {field}"
        )));
    }
    let components =
        elements.iter().map(|element| parse_scalar(param_name, element.get().as_bytes(), field));
    Ok(IndexedValue::tuple(&components.collect::<Result<Vec<_>, _>>()?))
}

/// Parses the value of one attribute of the index field `field`.
fn parse_scalar(param_name: &str, json: &[u8], field: &str) -> Result<IndexedValue, Problem> {
    let text = String::from_utf8_lossy(json);
    let parsed = std::str::from_utf8(json)
        .map_or(Err(FieldError::NotIndexable), |json| IndexedValue::parse_operand(json, field));
    parsed.map_err(|error| match error {
        FieldError::TooLong => Problem::bad_request(format_args!(
            "{param_name} has more than {MAX_FIELD_BYTES} bytes, the limit for an indexed field"
        )),
        FieldError::NotIndexable => Problem::bad_request(format_args!(
            "{param_name} is {:?}, but must be a JSON string, number or boolean: a string \
             goes in quotes, like %22ada%22",
            path::truncate(&text)
        )),
    })
}

fn parse_lookup(
    index: &SecondaryIndex,
    value: Option<&str>,
    query: &Query,
) -> Result<IndexLookup, Problem> {
    let param = |name| query.bytes(name).filter(|param| !param.is_empty());
    let sort_field = index.sort_field.as_ref().unwrap_or(&index.lookup_field);
    let bound =
        |name| param(name).map(|json| parse_field(name, json, sort_field, true)).transpose();
    let value = value.filter(|value| !value.is_empty());
    let value = value
        .map(|value| parse_field("the value", &path::decode(value)?, &index.lookup_field, false));
    let lookup = IndexLookup {
        partition_key: param("partition_key").unwrap_or_default().to_vec(),
        value: value.transpose()?,
        prefix: bound("prefix")?,
        start: bound("start")?,
        end: bound("end")?,
    };
    let is_bounded = lookup.prefix.is_some() || lookup.start.is_some() || lookup.end.is_some();
    let is_too_long = [&lookup.prefix, &lookup.start, &lookup.end]
        .into_iter()
        .flatten()
        .chain(lookup.value.as_ref().filter(|_| index.sorts_by_lookup_field()))
        .any(IndexedValue::is_too_long);
    let error_detail = if index.is_local && lookup.partition_key.is_empty() {
        "is local to each partition key: specify one with ?partition_key="
    } else if !index.is_local && !lookup.partition_key.is_empty() {
        "is global: omit partition_key"
    } else if lookup.value.is_none() && !index.sorts_by_lookup_field() {
        "needs a value to look up: put it after the index name in the path, as JSON"
    } else if is_bounded && index.sort_field.is_none() && !index.sorts_by_lookup_field() {
        "has no second field to sort by: leave out prefix, start and end"
    } else if is_too_long {
        "cannot hold a sort key of this length: use a shorter value"
    } else if IndexedValue::component_count(sort_field) == 1
        && lookup.prefix.as_ref().is_some_and(|entry| !entry.is_string())
    {
        "takes only a string as prefix, like %222026-%22"
    } else {
        return Ok(lookup);
    };
    Err(Problem::bad_request(format_args!("the index {} {error_detail}", index.name)))
}

/// Computes the partition and key range that hold a lookup's index entries.
fn index_scan_range(
    node: &Node,
    table: &Table,
    index: SecondaryIndex,
    lookup: &IndexLookup,
    query: &Query,
) -> Result<ScanRange, Problem> {
    let partition = if index.is_local {
        node.cluster.partition(&table.name, &lookup.partition_key)
    } else {
        index.lookup_partition(lookup, node.cluster.partition_count().max(1))
    };
    let range = index.query_range(table.id, lookup);
    let bounds = [range.start(), range.end().unwrap_or_default()];
    let mut cursor_scope = bounds.map(<[u8]>::to_vec).to_vec();
    cursor_scope.push(vec![u8::from(query.flag("reverse")?)]);
    Ok(ScanRange {
        first_partition: partition,
        last_partition: partition,
        range,
        cursor_scope,
        index: Some(index),
    })
}
