//! `GET /v1/tables/{table}/indexes/{index}/{value}`: secondary index queries.
//!
//! This module parses the query. Pagination and streaming are shared with [scans](super::lists).

use std::sync::Arc;

use hyper::Response;
use hyper::header::{HeaderValue, RETRY_AFTER};
use serde_json::json;

use super::access::Right;
use super::endpoint::{About, Endpoint, Handler, READ};
use super::gate::Gate;
use super::lists::{Extent, List};
use super::problem::{Code, Problem};
use super::query::Query;
use super::sent::Sent;
use super::unknown::unless_early;
use super::{Call, items, lists, path};
use crate::node::Node;
use crate::protocol::access::Action;
use crate::protocol::catalog::Table;
use crate::protocol::groups::derivations;
use crate::protocol::strict::derived::field::{Field, MAX_BYTES, NoField};
use crate::protocol::strict::derived::index::{Index, Lookup};

/// The query parameters that select index entries.
const OF_LOOKUP: [&str; 5] = ["partition_key", "prefix", "start", "end", "reverse"];

impl Endpoint {
    /// Queries a table by one of its secondary indexes.
    pub const INDEX: Self = Endpoint {
        methods: READ,
        about: About::Items,
        right: Right::Table(Action::Read),
        metric: "index",
        handler: Handler::Call(|api, names, call| {
            let gate = api.gate_of_list(call.parts);
            Box::pin(handle(&api.service, gate, names, call))
        }),
        paths: &[
            (
                "/v1/tables/{table}/indexes/{index}/{value}",
                r#"{
  "get": {
    "tags": ["items"], "operationId": "lookUp", "summary": "List the items that have a value in a field",
    "description": [
      "In the order of the index's second field, then of their keys. An index across partitions follows",
      "writes within a second, and with keys_only gives nothing but keys."
    ],
    "parameters": [
      "limit", "cursor", "keys_only", "timeout_ms", "background",
      {
        "name": "partition_key", "in": "query", "schema": {"type": "string"},
        "description": "Needed by an index within partition keys."
      },
      {
        "name": "prefix", "in": "query", "schema": {"type": "string"},
        "description": "The field that sorts begins with this string, written as JSON."
      },
      {
        "name": "start", "in": "query", "schema": {"type": "string"},
        "description": "It is this JSON value, or a later one."
      },
      {
        "name": "end", "in": "query", "schema": {"type": "string"},
        "description": "It comes before this JSON value."
      },
      {"name": "reverse", "in": "query", "schema": {"type": "boolean"}, "description": "The last one first."}
    ],
    "responses": {
      "200": {
        "description": "A page, or all items as x-ndjson, as of a list.",
        "content": {"application/json": "ItemPage", "application/x-ndjson": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`, `no_such_index`", "406": "`not_acceptable`", "429": "Throttled",
      "503": "`index_building`, `quorum_unmet`, `not_ready`"
    }
  }
}"#,
            ),
            // The value may be omitted for a local (per partition key) index on a single field.
            ("/v1/tables/{table}/indexes/{index}", ""),
        ],
    };
}

/// Handles an index query. `path_params` are the table, the literal `indexes`, the index name and
/// optionally the value.
async fn handle(
    service: &Arc<Node>,
    gate: &Arc<Gate>,
    names: &[&str],
    call: &Call<'_>,
) -> Result<Response<Sent>, Problem> {
    let _pass = gate.enter()?;
    let table = items::table(service, names[0])?;
    let streams = lists::streams(call.parts)?;
    let read = || {
        let index = index(&table, names[2])?;
        let query = lists::query(call.parts, &OF_LOOKUP)?;
        let lookup = lookup(&index, names.get(3).copied(), &query)?;
        let extent = extent(service, &table, index.clone(), &lookup, &query)?;
        Ok((List::of(table.clone(), extent, &query, streams)?, index))
    };
    let (list, index) = read().map_err(|problem| unless_early(service, problem))?;
    if let Some(built) = service.index_progress(&table, &index).await? {
        let all = service.partition_count();
        let detail = format_args!(
            "{} has the items of {built} partitions of {all} so far; ask again in a moment",
            index.name
        );
        let problem = Problem::new(Code::IndexBuilding, detail);
        let problem =
            problem.with_member("percent", json!(100 * u64::from(built) / u64::from(all.max(1))));
        return Err(problem.with(RETRY_AFTER, HeaderValue::from_static("1")));
    }
    let standing = call.caller.standing(&table.name, None);
    list.answer(service, gate, (call.caller, standing), streams).await
}

fn index(table: &Table, segment: &str) -> Result<Index, Problem> {
    let name = path::name(segment)?.unwrap_or_default();
    derivations::index(table, &name).ok_or_else(|| {
        let names: Vec<&str> = table.definition.indexes.0.keys().map(|it| &**it).collect();
        let known = match names.is_empty() {
            true => "it has none, and a strict table gets some with its setting indexes".to_owned(),
            false => format!("it has {}", names.join(", ")),
        };
        let (table, name) = (&table.name, path::shorten(&name));
        Problem::new(Code::NoSuchIndex, format_args!("{table} has no index {name:?}; {known}"))
    })
}

/// Parses a JSON scalar from the URL as an index key.
fn field(what: &str, json: &[u8]) -> Result<Field, Problem> {
    let text = String::from_utf8_lossy(json);
    let read = std::str::from_utf8(json).map_or(Err(NoField::Other), Field::parse);
    read.map_err(|why| match why {
        NoField::TooLong => Problem::bad_request(format_args!(
            "{what} has more than {MAX_BYTES} bytes, which no field in an index has"
        )),
        NoField::Other => Problem::bad_request(format_args!(
            "{what} is {:?}, and has to be a string, a number or a boolean as JSON has them: a string \
             goes in quotes, like %22ada%22",
            path::shorten(&text)
        )),
    })
}

fn lookup(index: &Index, value: Option<&str>, query: &Query) -> Result<Lookup, Problem> {
    let given = |name| query.bytes(name).filter(|given| !given.is_empty());
    let bound = |name| given(name).map(|json| field(name, json)).transpose();
    let value = value.filter(|value| !value.is_empty());
    let value = value.map(|value| field("the value", &path::decode(value)?));
    let lookup = Lookup {
        partition_key: given("partition_key").unwrap_or_default().to_vec(),
        value: value.transpose()?,
        prefix: bound("prefix")?,
        start: bound("start")?,
        end: bound("end")?,
    };
    let is_bounded = lookup.prefix.is_some() || lookup.start.is_some() || lookup.end.is_some();
    let mistake = if index.is_within && lookup.partition_key.is_empty() {
        "is kept within each partition key: name one with ?partition_key="
    } else if !index.is_within && !lookup.partition_key.is_empty() {
        "goes across partition keys: leave partition_key out"
    } else if lookup.value.is_none() && !index.sorts_by_first() {
        "needs a value to look up: put it behind its name in the path, as JSON"
    } else if is_bounded && index.second.is_none() && !index.sorts_by_first() {
        "has no second field to sort by: leave out prefix, start and end"
    } else if lookup.prefix.as_ref().is_some_and(|it| !it.is_string()) {
        "takes only a string as prefix, like %222026-%22"
    } else {
        return Ok(lookup);
    };
    Err(Problem::bad_request(format_args!("the index {} {mistake}", index.name)))
}

/// Computes the partition and key range that hold a lookup's index entries.
fn extent(
    service: &Node,
    table: &Table,
    index: Index,
    lookup: &Lookup,
    query: &Query,
) -> Result<Extent, Problem> {
    let partition = match index.is_within {
        true => service.partition(&table.name, &lookup.partition_key),
        false => index.home(lookup, service.partition_count().max(1)),
    };
    let range = index.range(table.id, lookup);
    let bounds = [range.from(), range.until().unwrap_or_default()];
    let mut words = bounds.map(<[u8]>::to_vec).to_vec();
    words.push(vec![u8::from(query.flag("reverse")?)]);
    Ok(Extent { first: partition, last: partition, range, words, index: Some(index) })
}
