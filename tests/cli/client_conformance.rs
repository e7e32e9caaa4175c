//! Tests the Rust client against real nodes, including the conformance suite `clients/cases.json`
//! that all clients share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kinfold_client::{
    BatchRequest, BatchResult, Call, Client, ClientError, Context, Found, IndexQuery, Item, Key,
    Problem, Request, Transaction, Value as Bytes,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::http::runtime;
use crate::common::{Cluster, ClusterConfig, Node, wait_until};

/// Maximum number of polls, 100 ms apart, for an eventually consistent result.
const MAX_POLLS: usize = 600;
const CONFORMANCE_SUITE_JSON: &str = include_str!("../../clients/cases.json");

#[derive(Deserialize)]
struct ConformanceSuite {
    tables: BTreeMap<String, Value>,
    cases: Vec<ConformanceCase>,
}

#[derive(Deserialize)]
struct ConformanceCase {
    name: String,
    /// Whether the case applies only to libraries that distinguish strings from bytes.
    #[serde(default)]
    needs_strings: bool,
    steps: Vec<Value>,
}

/// The part of an object that an `assign` step knows.
#[derive(Serialize, Deserialize)]
struct Assigned {
    number: f64,
}

fn text(field: &Value) -> String {
    field.as_str().expect("a text").to_owned()
}

fn decode_base64(field: &Value) -> Vec<u8> {
    STANDARD.decode(field.as_str().expect("base64")).expect("base64")
}

/// Parses a partition or sort key, given as a string or as `{"base64": …}`.
fn parse_key_part(field: &Value) -> Vec<u8> {
    match field.get("base64") {
        Some(bytes) => decode_base64(bytes),
        None => text(field).into_bytes(),
    }
}

fn parse_key(args: &Value) -> Key {
    let partition = parse_key_part(&args["key"]);
    match args.get("sort") {
        Some(sort) => Key::sorted(partition, parse_key_part(sort)),
        None => partition.into(),
    }
}

/// Returns the body and content type specified by a step's arguments.
fn parse_value(args: &Value) -> (Vec<u8>, &'static str) {
    if let Some(json) = args.get("json") {
        return (json.to_string().into_bytes(), "application/json");
    }
    match args.get("text") {
        Some(field) => (text(field).into_bytes(), "text/plain; charset=utf-8"),
        None => (decode_base64(&args["base64"]), "application/octet-stream"),
    }
}

/// Converts an item to JSON in the same shape as `expected`, for comparison.
fn item_to_json(item: &Item, expected: &Value) -> Value {
    let parse_json = |value: &Bytes| value.json::<Value>().expect("JSON");
    match &item.found {
        Found::Absent => json!({"absent": true}),
        Found::Siblings(siblings) => {
            let values = siblings.iter().filter_map(|entry| entry.value.as_ref());
            let mut values: Vec<Value> = values.map(parse_json).collect();
            values.sort_by_key(Value::to_string);
            json!({"siblings": values})
        }
        Found::Value(value) => match expected {
            _ if expected.get("conflicts").is_some() => json!({"conflicts": item.conflicts}),
            _ if expected.get("text").is_some() => {
                json!({"text": String::from_utf8_lossy(&value.bytes)})
            }
            _ if expected.get("base64").is_some() => {
                json!({"base64": STANDARD.encode(&value.bytes)})
            }
            _ if expected.get("entries").is_some() => {
                json!({"entries": parse_json(value).as_array().map(Vec::len)})
            }
            _ => json!({"json": parse_json(value)}),
        },
    }
}

/// Returns an item's JSON value, or null if it is absent.
fn json_value(item: &Item) -> Value {
    item.values().next().map_or(Value::Null, |value| value.json().expect("JSON"))
}

fn warning_code(context: &Context) -> Option<&str> {
    context.warning()?.split(':').next()
}

/// Returns the arguments of a step that are plain query parameters.
fn parameters(args: &Value) -> impl Iterator<Item = (&'static str, String)> {
    let names = ["r", "w", "timeout_ms", "segment", "keys_only", "background", "reverse"];
    names.into_iter().filter_map(|name| Some((name, args.get(name)?.to_string().replace('"', ""))))
}

fn parse_index_query(args: &Value) -> IndexQuery {
    let fields = args.as_object().expect("arguments").clone().into_iter();
    fields.fold(IndexQuery::new(text(&args["index"])), |query, (name, value)| match &*name {
        "value" => query.value(value),
        "partition_key" => query.partition_key(text(&value)),
        "prefix" => query.prefix(value),
        "start" => query.start(value),
        "end" => query.end(value),
        _ => query,
    })
}

fn parse_raw_request(args: &Value) -> Request {
    let request =
        Request::new(text(&args["method"]).parse().expect("a method"), text(&args["path"]));
    match args.get("json") {
        Some(body) => {
            request.body(body.to_string()).content_type("application/json").expect("a type")
        }
        None => request,
    }
}

/// Merges siblings, and appends `entry`. A single version keeps its order, because concurrent moves
/// of an element in a `json` array can duplicate it.
fn union_with_entry(versions: Vec<Vec<String>>, entry: &str) -> Vec<String> {
    let mut entries = versions.concat();
    if versions.len() > 1 {
        entries.sort();
        entries.dedup();
    }
    if !entries.iter().any(|present| present == entry) {
        entries.push(entry.to_owned());
    }
    entries
}

/// Executes the steps of the conformance suite.
struct ConformanceRunner<'c> {
    client: Client,
    cluster: &'c Cluster,
    /// The change feed cursor for each table.
    cursors: BTreeMap<String, String>,
    /// Item contexts (including ETag and item version) that earlier conformance steps saved, keyed
    /// by name.
    saved_contexts: RefCell<BTreeMap<String, Context>>,
}

/// Returns a conformance step's expected result without the `is` and `after` fields, which compare
/// ETags and item versions.
fn without_version(expected: &Value) -> Value {
    let mut expected = expected.clone();
    if let Some(fields) = expected.as_object_mut() {
        fields.retain(|name, _| name != "is" && name != "after");
    }
    if expected.as_object().is_some_and(serde_json::Map::is_empty) { Value::Null } else { expected }
}

impl ConformanceRunner<'_> {
    fn saved_context(&self, name: &Value) -> Context {
        self.saved_contexts.borrow()[name.as_str().expect("a name")].clone()
    }

    /// Saves the item's context under the step's `keep` name, if any. Then checks that the ETag and
    /// item version equal those saved under the name in `is`, or follow those saved under the name
    /// in `after`.
    fn save_and_check_version(&self, args: &Value, expected: &Value, actual: &Context) {
        if let Some(name) = args["keep"].as_str() {
            self.saved_contexts.borrow_mut().insert(name.to_owned(), actual.clone());
        }
        if expected["is"].is_string() {
            let saved = self.saved_context(&expected["is"]);
            let etag_and_version =
                |context: &Context| (context.etag().to_owned(), context.version());
            assert_eq!(etag_and_version(actual), etag_and_version(&saved), "{expected}");
        }
        if expected["after"].is_string() {
            let saved = self.saved_context(&expected["after"]);
            assert!(actual.version() > saved.version(), "{expected}");
            assert_ne!(actual.etag(), saved.etag(), "{expected}");
        }
    }

    /// Checks the current item state that a failed precondition returns.
    fn check_current_item(&self, problem: &Problem, expected: &Value) {
        if expected.is_null() {
            return;
        }
        let current = problem.context().expect("a failed precondition has a context");
        self.save_and_check_version(&Value::Null, expected, current);
        let expected = without_version(expected);
        if !expected.is_null() {
            let item = problem.item().expect("the response has the item");
            assert_eq!(item_to_json(item, &expected), expected);
        }
    }

    fn node(&self, name: &Value) -> &Node {
        &self.cluster.nodes[self.cluster.node_index(name.as_str().expect("a name"))]
    }

    /// Applies the options in a step's arguments to a call.
    fn configure<T>(&self, call: Call<T>, args: &Value) -> Call<T> {
        let call = parameters(args).fold(call, |call, (name, value)| call.parameter(name, value));
        args.as_object().expect("arguments").iter().fold(
            call,
            |call, (name, value)| match &**name {
                "expires" => call.expires(&text(value)),
                "idempotency_key" => call.idempotency_key(text(value)),
                "if_absent" => call.if_absent(),
                "if_match" => call.if_match(self.saved_context(value).etag()),
                "context" => call.context(&self.saved_context(value)),
                "wait" => call.wait(&text(value)),
                "page" => call.parameter("limit", value),
                _ => call,
            },
        )
    }

    /// Parses one request of a `send` step.
    fn parse_request(&self, step: &Value) -> BatchRequest {
        let (verb, args) = step.as_object().and_then(|step| step.iter().next()).expect("a request");
        let (table, key) = (text(&args["table"]), parse_key(args));
        let request = match &**verb {
            "get" => BatchRequest::get(table, key),
            "put" => {
                let (bytes, media_type) = parse_value(args);
                BatchRequest::put(table, key, bytes, media_type)
            }
            "delete" => BatchRequest::delete(table, key),
            "check" => BatchRequest::check(table, key),
            _ => BatchRequest::operate(table, key, args["operation"].to_string()).expect("JSON"),
        };
        let request =
            parameters(args).fold(request, |request, (name, value)| request.parameter(name, value));
        args.as_object().expect("arguments").iter().fold(request, |request, (name, value)| {
            match &**name {
                "expires" => request.expires(text(value)),
                "if_absent" => request.if_absent(),
                "replace" => request.replace(),
                "if_match" => request.if_match(self.saved_context(value).etag()),
                "context" => request.context(&self.saved_context(value)),
                _ => request,
            }
        })
    }

    async fn send(&self, args: &Value) -> Result<Value, ClientError> {
        let requests = args["requests"].as_array().expect("requests").iter();
        let requests: Vec<BatchRequest> =
            requests.map(|request| self.parse_request(request)).collect();
        let work = async |transaction: &mut Transaction| {
            for read in args["reads"].as_array().into_iter().flatten() {
                transaction.get(text(&read["table"]), parse_key(read)).await?;
            }
            Ok(requests
                .iter()
                .map(|request| transaction.write(request.clone()))
                .collect::<Vec<_>>())
        };
        let results = match &*text(&args["via"]) {
            "batch" => self.client.batch(&requests).await?,
            "atomic_batch" => {
                self.client.atomic_batch(&requests, args["idempotency_key"].as_str()).await?
            }
            _ => {
                let writes = self.client.transact(work).await?;
                writes.iter().map(|write| write.result().expect("committed").clone()).collect()
            }
        };
        let results = results.iter().map(|result| match result {
            BatchResult::Item(item) => json_value(item),
            BatchResult::Written(context) => json!(warning_code(context).unwrap_or("written")),
            BatchResult::Failed(problem) => json!(problem.code),
        });
        Ok(json!({"results": results.collect::<Vec<_>>()}))
    }

    async fn edit(&self, args: &Value) -> Result<Value, ClientError> {
        let mut requests = args["meanwhile"].as_array().into_iter().flatten();
        let change = |mut versions: Vec<serde_json::Map<String, Value>>| {
            for request in requests.by_ref() {
                let send = || self.cluster.client(0).send(parse_raw_request(request));
                assert!(tokio::task::block_in_place(send).status.is_success(), "{request}");
            }
            let mut document = versions.pop().unwrap_or_default();
            document.extend(args["set"].as_object().expect("fields").clone());
            if let Some(name) = args["reverse"].as_str() {
                document[name].as_array_mut().expect("an array").reverse();
            }
            if let Some(moved) =
                args["move"]["from"].as_str().and_then(|name| document.remove(name))
            {
                document.insert(text(&args["move"]["to"]), moved);
            }
            document
        };
        self.client.table(text(&args["table"])).update(parse_key(args), change).await?;
        Ok(Value::Null)
    }

    async fn assign(&self, args: &Value) -> Result<Value, ClientError> {
        let number = text(&args["number"]).parse().expect("a float");
        let table = self.client.table(text(&args["table"]));
        table.update(parse_key(args), |_| Assigned { number }).await?;
        Ok(Value::Null)
    }

    /// Applies an array of operations with the handle for the table's data type.
    async fn apply(&self, args: &Value) -> Result<Value, ClientError> {
        let (client, table, key) = (&self.client, text(&args["table"]), parse_key(args));
        let array = args["operation"].as_array().expect("an array").clone();
        let view = match &*table {
            "carts" => json!(self.configure(client.carts(table).apply(key, array), args).await?),
            "settings" => json!(self.configure(client.maps(table).apply(key, array), args).await?),
            "tags" => {
                Value::Array(self.configure(client.sets(table).apply(key, array), args).await?)
            }
            _ => json!(self.configure(client.counters(table).apply(key, array), args).await?),
        };
        Ok(json!({"json": view}))
    }

    async fn history(&self, args: &Value) -> Result<Value, ClientError> {
        let table = self.client.table(text(&args["table"]));
        let (mut cursor, mut records) = ("start".to_owned(), Vec::new());
        loop {
            let page = self.configure(table.history().since(&cursor), args).await?;
            if page.items.is_empty() {
                return Ok(json!({"records": records}));
            }
            for record in page.items {
                let old = record.old.as_ref().map(json_value);
                records.push(json!([old, json_value(&record.item), record.transaction.is_some()]));
            }
            cursor = page.cursor;
        }
    }

    /// Repeats a call until it returns the expected result, or returns its last result.
    async fn poll(&self, verb: &str, args: &Value, expected: &Value) -> Result<Value, ClientError> {
        let mut result = self.call(verb, args, expected, None).await;
        for _ in 0..MAX_POLLS {
            if result.as_ref().is_ok_and(|result| result == expected) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            result = self.call(verb, args, expected, None).await;
        }
        result
    }

    /// Executes a step's client call and returns the result as JSON. `call_index` distinguishes
    /// concurrent calls of the same step.
    async fn call(
        &self,
        verb: &str,
        args: &Value,
        expected: &Value,
        call_index: Option<usize>,
    ) -> Result<Value, ClientError> {
        let table = self.client.table(args["table"].as_str().unwrap_or_default());
        Ok(match verb {
            "get" if args["if_none_match"].is_string() => {
                let saved = self.saved_context(&args["if_none_match"]);
                let get = table.get_if_changed(parse_key(args), saved.etag());
                let item = self.configure(get, args).await?;
                item.map_or(json!({"unchanged": true}), |item| item_to_json(&item, expected))
            }
            "get" => {
                let mut get = self.configure(table.get(parse_key(args)), args);
                if args["stale"] == true {
                    get = get.stale();
                }
                if args["siblings"] == true {
                    get = get.siblings();
                }
                let item = get.await?;
                self.save_and_check_version(args, expected, item.context());
                match expected.get("expires") {
                    Some(_) => json!({"expires": item.expires}),
                    None => item_to_json(&item, expected),
                }
            }
            "put" => {
                let (bytes, media_type) = parse_value(args);
                let media_type = args["content_type"].as_str().unwrap_or(media_type);
                let put = self
                    .configure(table.put(parse_key(args), bytes).content_type(media_type), args);
                let put = if args["replace"] == true { put.replace() } else { put };
                if args["return_item"] == true {
                    return Ok(item_to_json(&put.return_item().await?, expected));
                }
                let context = put.await?;
                self.save_and_check_version(args, expected, &context);
                json!({"warning": warning_code(&context).unwrap_or_default()})
            }
            "delete" => {
                self.configure(table.delete(parse_key(args)), args).await?;
                Value::Null
            }
            "update" => {
                let entry = match call_index {
                    Some(call_index) => format!("{}{call_index}", text(&args["add"])),
                    None => text(&args["add"]),
                };
                let change = |versions| union_with_entry(versions, &entry);
                json!({"json": table.update(parse_key(args), change).await?})
            }
            "apply" => self.apply(args).await?,
            "edit" => self.edit(args).await?,
            "clear" => {
                let carts = self.client.carts(text(&args["table"]));
                let read = self.saved_context(&args["context"]);
                json!({"json": carts.clear(parse_key(args), Some(&read)).await?})
            }
            "conflicts" => {
                let conflicts = table.conflicts(parse_key(args)).await?.into_iter();
                let fields = conflicts.map(|field| json!({"path": field.path, "removed": field.removed, "values": field.values}));
                json!({"json": Vec::from_iter(fields)})
            }
            "operate" | "patch" => {
                let call = match verb {
                    "patch" => table.patch(parse_key(args), &args["operation"]),
                    _ => table.operate(parse_key(args), args["operation"].to_string()),
                };
                let call = self.configure(call, args);
                if args["minimal"] == true {
                    self.save_and_check_version(args, expected, &call.minimal().await?);
                    return Ok(json!({"absent": true}));
                }
                let item = call.await?;
                self.save_and_check_version(args, expected, item.context());
                if expected.is_null() { Value::Null } else { item_to_json(&item, expected) }
            }
            "count" => {
                let counters = self.client.counters(text(&args["table"]));
                let number = match args["set"].as_i64() {
                    Some(set) => counters.set(parse_key(args), set, args["min"].as_i64()).await?,
                    None => {
                        let add = args["add"].as_i64().expect("a number");
                        counters.add(parse_key(args), add).await?
                    }
                };
                json!({ "json": number })
            }
            "explain" => json!({"status": table.explain(parse_key(args)).await?["status"]}),
            "hot_keys" => {
                let keys = self.configure(table.hot_keys(), args).await?.keys;
                let rows = keys.iter().map(|key| {
                    (&key.partition_key, key.reads_per_second > 0.0, key.writes_per_second > 0.0)
                });
                json!({"hot": rows.collect::<Vec<_>>()})
            }
            "yjs" => {
                let room = text(&args["key"]);
                if let Some(update) = args.get("base64") {
                    table.yjs_apply(&room, decode_base64(update)).await?;
                }
                json!({"base64": STANDARD.encode(table.yjs_document(&room).await?)})
            }
            "yjs_token" => {
                let (access, expires) = (kinfold_client::YjsAccess::Read, text(&args["expires"]));
                let token = table.yjs_token(&text(&args["key"]), access, &expires).await?;
                let request = Request::get(text(&args["path"]) + &token);
                json!({"status": self.client.send(request).await?.status.as_u16()})
            }
            "tables" => {
                let tables = self.client.tables().await?;
                json!({"reconciler": tables[&text(&args["table"])]["reconciler"]})
            }
            "request" => {
                let reply = self.client.send(parse_raw_request(args)).await?;
                if expected["body"].is_string() {
                    json!({"body": String::from_utf8_lossy(&reply.body)})
                } else if expected["content_type"].is_string() {
                    json!({"content_type": reply.header("content-type")})
                } else {
                    json!({"status": reply.status.as_u16()})
                }
            }
            "send" => self.send(args).await?,
            "history" => self.history(args).await?,
            "list" | "query" => self.list(args, expected).await?,
            "batch" => self.batch(args).await?,
            other => panic!("unknown step {other}"),
        })
    }

    async fn list(&self, args: &Value, expected: &Value) -> Result<Value, ClientError> {
        let table = self.client.table(text(&args["table"]));
        let mut list = match args.get("key") {
            Some(key) => table.list(parse_key_part(key)),
            None => table.list_all(),
        };
        if let Some(prefix) = args["prefix"].as_str() {
            list = list.prefix(prefix);
        }
        if let Some(start) = args["start"].as_str() {
            list = list.start(start);
        }
        if args["index"].is_string() {
            list = table.query(parse_index_query(args));
        }
        let (mut entries, mut keys) = (self.configure(list, args).entries(), Vec::new());
        while let Some(entry) = entries.next().await? {
            keys.push(String::from_utf8_lossy(entry.key.sort().unwrap_or_default()).into_owned());
        }
        Ok(match expected.get("count") {
            Some(_) => json!({"count": keys.len()}),
            None => json!({"sort_keys": keys}),
        })
    }

    async fn batch(&self, args: &Value) -> Result<Value, ClientError> {
        let table = text(&args["table"]);
        if let Some(count) = args["puts"].as_u64() {
            let put = |number: u64| {
                let number = number.to_string();
                BatchRequest::put(&table, number.as_str(), number.clone(), "application/json")
            };
            let requests: Vec<BatchRequest> = (0..count).map(put).collect();
            let responses = self.client.batch(&requests).await?;
            let is_written = |response: &&BatchResult| matches!(response, BatchResult::Written(_));
            return Ok(json!({"written": responses.iter().filter(is_written).count()}));
        }
        let keys = args["gets"].as_array().expect("keys");
        let requests: Vec<BatchRequest> =
            keys.iter().map(|key| BatchRequest::get(&table, text(key))).collect();
        let values = self.client.batch(&requests).await?.into_iter().map(|response| {
            let BatchResult::Item(item) = response else { panic!("{response:?}") };
            json_value(&item)
        });
        Ok(json!({"values": values.collect::<Vec<_>>()}))
    }

    async fn changes(&mut self, args: &Value, expected: &Value) -> Value {
        let name = text(&args["table"]);
        let table = self.client.table(&name);
        let mut call = table.changes().parameter("limit", 1000);
        if let Some(cursor) = self.cursors.get(&name) {
            call = call.since(cursor);
        }
        if *expected != json!({"keys": []}) {
            // Long-poll, because the feed is read from one primary, which may not have the writes
            // yet.
            call = call.wait("20s");
        }
        let changes = call.await.expect("changes");
        self.cursors.insert(name, changes.cursor);
        let wants_deleted = expected.get("deleted").is_some();
        let items = changes.items.iter();
        let items =
            items.filter(|entry| matches!(entry.item.found, Found::Absent) == wants_deleted);
        let keys = items.map(|entry| String::from_utf8_lossy(entry.key.partition()).into_owned());
        let keys: Vec<String> = keys.collect();
        if wants_deleted { json!({"deleted": keys}) } else { json!({"keys": keys}) }
    }

    async fn run_step(&mut self, step: &Value) {
        let fields = step.as_object().expect("a step");
        let is_verb = |name: &&String| {
            !["gives", "fails", "invalid", "times", "done", "within", "eventually"]
                .contains(&name.as_str())
        };
        let verb = fields.keys().find(is_verb).expect("the step has a verb");
        let args = &step[verb];
        let expected = &step["gives"];
        let result = match verb.as_str() {
            "wait" => {
                let wait = Duration::from_secs_f64(args.as_f64().expect("seconds"));
                tokio::time::sleep(wait).await;
                return;
            }
            "kill" => return self.node(args).kill9(),
            "pause" => return self.node(args).pause(),
            "resume" => return self.node(args).resume(),
            "start" => {
                let node = self.node(args);
                // Start the node inside `block_in_place`: `wait_ready` calls `block_on`, which is
                // not allowed directly in an async task.
                return tokio::task::block_in_place(|| node.start_and_wait());
            }
            "assign" => self.assign(args).await,
            "changes" => Ok(self.changes(args, expected).await),
            _ if step["eventually"] == true => self.poll(verb, args, expected).await,
            _ => match step["times"].as_u64() {
                None => self.call(verb, args, expected, None).await,
                Some(times) => {
                    let calls = (0..times as usize).map(|call_index| {
                        let runner = &*self;
                        async move { runner.call(verb, args, expected, Some(call_index)).await }
                    });
                    let calls = join_all(calls).await;
                    let is_expected_failure =
                        |result: &&Result<Value, ClientError>| match (result, &step["fails"]) {
                            (Err(ClientError::Refused(problem)), code) => *code == problem.code,
                            _ => false,
                        };
                    let failure_count = calls.iter().filter(is_expected_failure).count();
                    let success_count = calls.iter().filter(|result| result.is_ok()).count();
                    assert_eq!(failure_count + success_count, calls.len(), "{step}: {calls:?}");
                    let expected = step["done"].as_u64().unwrap_or(times);
                    assert_eq!(success_count as u64, expected, "{step}");
                    return;
                }
            },
        };
        if let Some(message) = step["invalid"].as_str() {
            let error = result.expect_err(&step.to_string()).to_string();
            return assert!(error.contains(message), "{step}: {error}");
        }
        match (result, step["fails"].as_str()) {
            (Ok(result), None) => {
                let expected = without_version(expected);
                assert!(expected.is_null() || result == expected, "{step}: {result}");
            }
            (Err(ClientError::Refused(problem)), Some(code)) => {
                assert_eq!(problem.code, code);
                self.check_current_item(&problem, expected);
            }
            (result, _) => panic!("{step}: {result:?}"),
        }
    }
}

/// Runs futures concurrently and returns their results in order.
async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut pending: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|context| {
        let mut is_done = true;
        for (future, result) in pending.iter_mut().filter(|(_, result)| result.is_none()) {
            match future.as_mut().poll(context) {
                std::task::Poll::Ready(value) => *result = Some(value),
                std::task::Poll::Pending => is_done = false,
            }
        }
        if is_done { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    pending.into_iter().filter_map(|(_, result)| result).collect()
}

fn client(cluster: &Cluster) -> Client {
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    Client::new(&endpoints.join(",")).expect("endpoints")
}

#[test]
fn rust_client_passes_conformance_suite() {
    let cluster = Cluster::start(3, ClusterConfig::default());
    let ConformanceSuite { tables, cases } =
        serde_json::from_str(CONFORMANCE_SUITE_JSON).expect("cases");
    for (name, settings) in &tables {
        let path = format!("/v1/tables/{name}");
        let put = Request::put(path, settings.to_string());
        let response =
            cluster.client(0).send(put.content_type("application/json").expect("a type"));
        assert!(response.status.is_success(), "{name}: {:?}", response.problem());
    }
    runtime().block_on(async {
        let mut runner = ConformanceRunner {
            client: client(&cluster),
            cluster: &cluster,
            cursors: BTreeMap::new(),
            saved_contexts: RefCell::default(),
        };
        for case in cases.iter().filter(|case| !case.needs_strings) {
            println!("{}", case.name);
            for step in &case.steps {
                let timeout = step["within"].as_f64().unwrap_or(600.0);
                let timeout = Duration::from_secs_f64(timeout);
                let result = tokio::time::timeout(timeout, runner.run_step(step)).await;
                assert!(result.is_ok(), "timed out: {step}");
            }
        }
        check_oversized_value_does_not_fail_batch(&runner.client).await;
        check_reverse_pagination(&runner.client).await;
    });
}

async fn check_oversized_value_does_not_fail_batch(client: &Client) {
    let settings = r#"{"reconciler":"lww","max_value_bytes":"16MiB"}"#;
    client.make_table("roomy", r#"{"changes":"1d"}"#).await.expect("made");
    let reset = client.make_table("roomy", settings).await.expect_err("not confirmed");
    assert!(reset.to_string().contains("would reset changes"), "{reset}");
    client.make_table_confirmed("roomy", settings).await.expect("replaced");
    let put = |table: &str, key: &str, mebibytes: usize| {
        BatchRequest::put(table, key, vec![0_u8; mebibytes << 20], "application/x-thing")
    };
    let requests = [
        put("profiles", "before", 0),
        put("profiles", "large", 2),
        put("profiles", "larger", 3),
        put("roomy", "huge", 13),
        put("profiles", "after", 0),
    ];
    let responses = client.batch(&requests).await.expect("responses");
    let codes = responses.iter().map(|response| match response {
        BatchResult::Failed(problem) => &*problem.code,
        _ => "",
    });
    let codes: Vec<&str> = codes.collect();
    assert_eq!(codes, ["", "too_large", "too_large", "", ""]);
    for (table, key) in [("profiles", "after"), ("roomy", "huge")] {
        let item = client.table(table).get(key).await.expect("a response");
        assert_eq!(item.values().count(), 1, "{key}");
    }
    // Dropping a table that does not exist succeeds.
    for _ in 0..2 {
        client.drop_table("roomy").await.expect("dropped");
    }
    assert!(client.table("roomy").get("huge").await.is_err());
}

async fn check_reverse_pagination(client: &Client) {
    let orders = client.table("orders");
    let key = |number: u8| Key::sorted("back", [number]);
    for number in 0..6 {
        orders.put(key(number), "v").await.expect("written");
    }
    let keys = |page: kinfold_client::Page| -> Vec<Key> {
        page.items.into_iter().map(|entry| entry.key).collect()
    };
    let previous_page = orders.list("back").before(&key(4)).parameter("limit", 2);
    assert_eq!(keys(previous_page.await.expect("a page")), [key(3), key(2)]);
}

#[allow(dead_code)]
#[path = "../../examples/shop/main.rs"]
mod shop;

#[test]
fn shop_example_survives_node_restart() {
    let tables = "[tables.carts]\nreconciler = \"or-cart\"\n[tables.people]\nreconciler = \"lww-map\"\n\
                  [tables.events]\nreconciler = \"lww\"\nsort_keys = true\n[tables.sessions]\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(tables));
    let orders = runtime().block_on(async {
        let shop = client(&cluster);
        let (carts, people) = (shop.carts("carts"), shop.maps("people"));
        for round in 0..30 {
            match round {
                10 => cluster.nodes[1].kill9(),
                20 => tokio::task::block_in_place(|| cluster.restart(1)),
                _ => {}
            }
            carts.add("ada", "apple", 1).await.expect("added");
            people.set("ada", json!({"rounds": round})).await.expect("set");
            shop::order(&shop, "ada", &format!("{round:02}")).await.expect("ordered");
        }
        // A checkout keeps what was added after its read, even if that read found no cart.
        for product in ["television", "pen"] {
            let read = carts.0.get("eve").await.expect("read");
            carts.add("eve", product, 1).await.expect("added");
            let remaining = carts.clear("eve", Some(read.context())).await.expect("cleared");
            assert_eq!(json!(remaining), json!({product: 1}));
        }
        let mut list = shop.table("events").list("ada").entries();
        let mut orders = Vec::new();
        while let Some(order) = list.next().await.expect("a page") {
            let value = order.item.values().next().expect("a value");
            orders.push(value.json::<Value>().expect("JSON"));
        }
        orders
    });
    assert_eq!(orders, vec![json!({"apple": 1}); 30]);
}

#[test]
fn unmerged_yjs_document_is_an_error_with_the_reason() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    cluster.client(0).upload_module("mine", "test/misbehave.wasm");
    let client = client(&cluster);
    runtime().block_on(async {
        for (table, settings, reason) in [
            ("plain", r#"{"n":1}"#, "the table's reconciler must be yjs"),
            ("failing", r#"{"n":1,"reconciler":"mine"}"#, "asked to fail"),
        ] {
            client.make_table(table, settings).await.expect("created");
            let table = client.table(table);
            for value in ["error", "other"] {
                table.put("doc", value).await.expect("written");
            }
            let error = table.yjs_document("doc").await.expect_err("the item has siblings");
            assert!(error.to_string().contains(reason), "{error}");
        }
    });
}

#[test]
fn client_routes_requests_directly_to_primaries() {
    let cluster = Cluster::start(5, ClusterConfig::from_toml("[tables.raw]\n"));
    let forwarded_request_count =
        || -> f64 { cluster.nodes.iter().map(|node| node.metric("kinfold_forwarded_total")).sum() };
    let client = client(&cluster);
    let send_requests = || {
        runtime().block_on(async {
            let table = client.table("raw");
            for number in 0..100 {
                table.put(format!("k{number}"), "v").await.expect("written");
                table.get(format!("k{number}")).await.expect("read");
            }
        });
    };
    // Two of the five nodes are not primaries for a given item, so some requests are forwarded
    // until the client has learned the ring.
    wait_until("the client knows the ring", || {
        let before = forwarded_request_count();
        send_requests();
        forwarded_request_count() == before
    });
}
