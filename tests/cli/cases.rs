//! Tests the Rust client against real nodes, including the conformance suite `clients/cases.json`
//! that all clients share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kinfold_client::{
    Answer, Ask, Client, ClientError, Context, Found, Item, Key, Problem, Value as Bytes,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::common::http::runtime;
use crate::common::{Cluster, Node, Plan, until};

const CASES: &str = include_str!("../../clients/cases.json");

#[derive(Deserialize)]
struct Cases {
    tables: BTreeMap<String, Value>,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    steps: Vec<Value>,
}

fn text(of: &Value) -> String {
    of.as_str().expect("a text").to_owned()
}

fn decoded(of: &Value) -> Vec<u8> {
    STANDARD.decode(of.as_str().expect("base64")).expect("base64")
}

/// Parses a partition or sort key, given as a string or as `{"base64": …}`.
fn key_part(of: &Value) -> Vec<u8> {
    match of.get("base64") {
        Some(bytes) => decoded(bytes),
        None => text(of).into_bytes(),
    }
}

fn key(args: &Value) -> Key {
    let partition = key_part(&args["key"]);
    match args.get("sort") {
        Some(sort) => Key::sorted(partition, key_part(sort)),
        None => partition.into(),
    }
}

/// Returns the body and content type specified by a step's arguments.
fn value(args: &Value) -> (Vec<u8>, &'static str) {
    if let Some(json) = args.get("json") {
        return (json.to_string().into_bytes(), "application/json");
    }
    match args.get("text") {
        Some(of) => (text(of).into_bytes(), "text/plain; charset=utf-8"),
        None => (decoded(&args["base64"]), "application/octet-stream"),
    }
}

/// Converts an item to JSON in the same shape as `expected`, for comparison.
fn shown(item: &Item, expected: &Value) -> Value {
    let parsed = |value: &Bytes| value.json::<Value>().expect("JSON");
    match &item.found {
        Found::Absent => json!({"absent": true}),
        Found::Siblings(siblings) => {
            let values = siblings.iter().filter_map(|one| one.value.as_ref());
            let mut values: Vec<Value> = values.map(parsed).collect();
            values.sort_by_key(Value::to_string);
            json!({"siblings": values})
        }
        Found::Value(value) => match expected {
            _ if expected.get("text").is_some() => {
                json!({"text": String::from_utf8_lossy(&value.bytes)})
            }
            _ if expected.get("base64").is_some() => {
                json!({"base64": STANDARD.encode(&value.bytes)})
            }
            _ if expected.get("entries").is_some() => {
                json!({"entries": parsed(value).as_array().map(Vec::len)})
            }
            _ => json!({"json": parsed(value)}),
        },
    }
}

fn with_entry(versions: Vec<Vec<String>>, entry: &str) -> Vec<String> {
    let mut all: Vec<String> = versions.into_iter().flatten().collect();
    all.push(entry.to_owned());
    all.sort();
    all.dedup();
    all
}

/// Executes the steps of the conformance suite.
struct Runner<'c> {
    client: Client,
    cluster: &'c Cluster,
    /// The change feed cursor for each table.
    cursors: BTreeMap<String, String>,
    /// Contexts saved by earlier steps, keyed by name.
    kept: RefCell<BTreeMap<String, Context>>,
}

/// Returns a step's expectation without its ETag and version checks (`is` and `after`).
fn without_version(expected: &Value) -> Value {
    let mut expected = expected.clone();
    if let Some(fields) = expected.as_object_mut() {
        fields.retain(|name, _| name != "is" && name != "after");
    }
    match expected.as_object().is_some_and(serde_json::Map::is_empty) {
        true => Value::Null,
        false => expected,
    }
}

impl Runner<'_> {
    fn kept(&self, name: &Value) -> Context {
        self.kept.borrow()[name.as_str().expect("a name")].clone()
    }

    /// Saves the context if the step has a `keep` name, and checks its ETag and version against
    /// `is` and `after`.
    fn keep(&self, args: &Value, expected: &Value, seen: &Context) {
        if let Some(name) = args["keep"].as_str() {
            self.kept.borrow_mut().insert(name.to_owned(), seen.clone());
        }
        if expected["is"].is_string() {
            let kept = self.kept(&expected["is"]);
            let of = |context: &Context| (context.etag().to_owned(), context.version());
            assert_eq!(of(seen), of(&kept), "{expected}");
        }
        if expected["after"].is_string() {
            let kept = self.kept(&expected["after"]);
            assert!(seen.version() > kept.version(), "{expected}");
            assert_ne!(seen.etag(), kept.etag(), "{expected}");
        }
    }

    /// Checks the current item state that a failed precondition returns.
    fn check_present(&self, problem: &Problem, expected: &Value) {
        if expected.is_null() {
            return;
        }
        let present = problem.context().expect("it is about a condition");
        self.keep(&Value::Null, expected, present);
        let expected = without_version(expected);
        if !expected.is_null() {
            let item = problem.item().expect("the answer has the item");
            assert_eq!(shown(item, &expected), expected);
        }
    }

    fn node(&self, name: &Value) -> &Node {
        &self.cluster.nodes[self.cluster.index(name.as_str().expect("a name"))]
    }

    /// Executes a step's client call and returns the result as JSON. `call_index` distinguishes
    /// concurrent calls of the same step.
    async fn call(
        &self,
        verb: &str,
        args: &Value,
        expected: &Value,
        turn: Option<usize>,
    ) -> Result<Value, ClientError> {
        let table = self.client.table(args["table"].as_str().unwrap_or_default());
        Ok(match verb {
            "get" => {
                let item = table.get(key(args)).await?;
                self.keep(args, expected, item.context());
                match expected.get("expires") {
                    Some(_) => json!({"expires": item.expires}),
                    None => shown(&item, expected),
                }
            }
            "put" => {
                let (bytes, media_type) = value(args);
                let mut put = table.put(key(args), bytes).content_type(media_type);
                if let Some(end) = args["expires"].as_str() {
                    put = put.expires(end);
                }
                if let Some(name) = args["idempotency_key"].as_str() {
                    put = put.idempotency_key(name);
                }
                if args["if_absent"] == true {
                    put = put.if_absent();
                }
                if args["if_match"].is_string() {
                    put = put.if_match(self.kept(&args["if_match"]).etag());
                }
                self.keep(args, expected, &put.await?);
                Value::Null
            }
            "delete" => {
                let mut delete = table.delete(key(args));
                if args["if_match"].is_string() {
                    delete = delete.if_match(self.kept(&args["if_match"]).etag());
                }
                delete.await?;
                Value::Null
            }
            "update" => {
                let entry = match turn {
                    Some(turn) => format!("{}{turn}", text(&args["add"])),
                    None => text(&args["add"]),
                };
                let change = |versions| with_entry(versions, &entry);
                json!({"json": table.update(key(args), change).await?})
            }
            "operate" => {
                let mut call = table.operate(key(args), args["operation"].to_string());
                if let Some(name) = args["idempotency_key"].as_str() {
                    call = call.idempotency_key(name);
                }
                shown(&call.await?, expected)
            }
            "count" => {
                let counters = self.client.counters(text(&args["table"]));
                let number = match args["set"].as_i64() {
                    Some(set) => counters.set(key(args), set, args["min"].as_i64()).await?,
                    None => {
                        let add = args["add"].as_i64().expect("a number");
                        counters.add(key(args), add).await?
                    }
                };
                json!({ "json": number })
            }
            "list" => self.list(args, expected).await?,
            "batch" => self.batch(args).await?,
            other => panic!("nobody knows the step {other}"),
        })
    }

    async fn list(&self, args: &Value, expected: &Value) -> Result<Value, ClientError> {
        let table = self.client.table(text(&args["table"]));
        let mut list = match args.get("key") {
            Some(key) => table.list(key_part(key)),
            None => table.list_all(),
        };
        if let Some(prefix) = args["prefix"].as_str() {
            list = list.prefix(prefix);
        }
        if let Some(start) = args["start"].as_str() {
            list = list.start(start);
        }
        if args["reverse"] == true {
            list = list.parameter("reverse", true);
        }
        if let Some(page) = args["page"].as_u64() {
            list = list.parameter("limit", page);
        }
        let (mut entries, mut keys) = (list.entries(), Vec::new());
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
                Ask::put(&table, number.as_str(), number.clone(), "application/json")
            };
            let asks: Vec<Ask> = (0..count).map(put).collect();
            let answers = self.client.batch(&asks).await?;
            let is_written = |answer: &&Answer| matches!(answer, Answer::Written(_));
            return Ok(json!({"written": answers.iter().filter(is_written).count()}));
        }
        let keys = args["gets"].as_array().expect("keys");
        let asks: Vec<Ask> = keys.iter().map(|key| Ask::get(&table, text(key))).collect();
        let values = self.client.batch(&asks).await?.into_iter().map(|answer| {
            let Answer::Item(item) = answer else { panic!("{answer:?}") };
            let value = item.values().next().map(|value| value.json::<Value>());
            value.map_or(Value::Null, |value| value.expect("JSON"))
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
        let items = items.filter(|one| matches!(one.item.found, Found::Absent) == wants_deleted);
        let keys = items.map(|one| String::from_utf8_lossy(one.key.partition()).into_owned());
        let keys: Vec<String> = keys.collect();
        match wants_deleted {
            true => json!({"deleted": keys}),
            false => json!({"keys": keys}),
        }
    }

    async fn step(&mut self, step: &Value) {
        let fields = step.as_object().expect("a step");
        let is_verb = |name: &&String| {
            !["gives", "fails", "times", "done", "within"].contains(&name.as_str())
        };
        let verb = fields.keys().find(is_verb).expect("what to do");
        let args = &step[verb];
        let expected = &step["gives"];
        let came = match verb.as_str() {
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
                // `wait_ready` calls `block_on`, which is not allowed directly in an async task.
                return tokio::task::block_in_place(|| {
                    node.start();
                    node.wait_ready();
                });
            }
            "changes" => Ok(self.changes(args, expected).await),
            _ => match step["times"].as_u64() {
                None => self.call(verb, args, expected, None).await,
                Some(times) => {
                    let all = (0..times as usize).map(|turn| {
                        let runner = &*self;
                        async move { runner.call(verb, args, expected, Some(turn)).await }
                    });
                    let all = together(all).await;
                    let is_so = |came: &&Result<Value, ClientError>| match (came, &step["fails"]) {
                        (Err(ClientError::Refused(problem)), code) => *code == problem.code,
                        _ => false,
                    };
                    let failed = all.iter().filter(is_so).count();
                    let done = all.iter().filter(|came| came.is_ok()).count();
                    assert_eq!(failed + done, all.len(), "{step}: {all:?}");
                    let expected = step["done"].as_u64().unwrap_or(times);
                    assert_eq!(done as u64, expected, "{step}");
                    return;
                }
            },
        };
        match (came, step["fails"].as_str()) {
            (Ok(came), None) => {
                let expected = without_version(expected);
                assert!(expected.is_null() || came == expected, "{step}: {came}");
            }
            (Err(ClientError::Refused(problem)), Some(code)) => {
                assert_eq!(problem.code, code);
                self.check_present(&problem, expected);
            }
            (came, _) => panic!("{step}: {came:?}"),
        }
    }
}

/// Runs futures concurrently and returns their results in order.
async fn together<T>(all: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut open: Vec<_> = all.map(|one| (Box::pin(one), None)).collect();
    std::future::poll_fn(|context| {
        let mut is_done = true;
        for (one, came) in open.iter_mut().filter(|(_, came)| came.is_none()) {
            match one.as_mut().poll(context) {
                std::task::Poll::Ready(value) => *came = Some(value),
                std::task::Poll::Pending => is_done = false,
            }
        }
        match is_done {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        }
    })
    .await;
    open.into_iter().filter_map(|(_, came)| came).collect()
}

fn client(cluster: &Cluster) -> Client {
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    Client::new(&endpoints.join(",")).expect("endpoints")
}

#[test]
fn the_rust_client_does_what_all_clients_do() {
    let cluster = Cluster::start(3, Plan::default());
    let Cases { tables, cases } = serde_json::from_str(CASES).expect("cases");
    for (name, settings) in &tables {
        let path = format!("/v1/tables/{name}");
        let put = kinfold_client::Request::put(path, settings.to_string());
        let made = cluster.at(0).send(put.content_type("application/json").expect("a type"));
        assert!(made.status.is_success(), "{name}: {:?}", made.problem());
    }
    runtime().block_on(async {
        let mut runner = Runner {
            client: client(&cluster),
            cluster: &cluster,
            cursors: BTreeMap::new(),
            kept: RefCell::default(),
        };
        for case in &cases {
            println!("{}", case.name);
            for step in &case.steps {
                let within = step["within"].as_f64().unwrap_or(600.0);
                let within = Duration::from_secs_f64(within);
                let done = tokio::time::timeout(within, runner.step(step)).await;
                assert!(done.is_ok(), "too late: {step}");
            }
        }
        a_large_value_fails_alone(&runner.client).await;
        a_list_goes_back(&runner.client).await;
    });
}

async fn a_large_value_fails_alone(client: &Client) {
    let settings = r#"{"reconciler":"lww","max_value_bytes":"16MiB"}"#;
    client.make_table("roomy", settings).await.expect("made");
    let put = |table: &str, key: &str, mebibytes: usize| {
        Ask::put(table, key, vec![0_u8; mebibytes << 20], "application/x-thing")
    };
    let asks = [
        put("profiles", "before", 0),
        put("profiles", "large", 2),
        put("profiles", "larger", 3),
        put("roomy", "huge", 13),
        put("profiles", "after", 0),
    ];
    let answers = client.batch(&asks).await.expect("answers");
    let codes = answers.iter().map(|answer| match answer {
        Answer::Failed(problem) => &*problem.code,
        _ => "",
    });
    let codes: Vec<&str> = codes.collect();
    assert_eq!(codes, ["", "too_large", "too_large", "", ""]);
    for (table, key) in [("profiles", "after"), ("roomy", "huge")] {
        let item = client.table(table).get(key).await.expect("an answer");
        assert_eq!(item.values().count(), 1, "{key}");
    }
    // Dropping a table that does not exist succeeds.
    for _ in 0..2 {
        client.drop_table("roomy").await.expect("dropped");
    }
    assert!(client.table("roomy").get("huge").await.is_err());
}

async fn a_list_goes_back(client: &Client) {
    let orders = client.table("orders");
    let key = |number: u8| Key::sorted("back", [number]);
    for number in 0..6 {
        orders.put(key(number), "v").await.expect("written");
    }
    let keys = |page: kinfold_client::Page| -> Vec<Key> {
        page.items.into_iter().map(|entry| entry.key).collect()
    };
    let back = orders.list("back").before(&key(4)).parameter("limit", 2);
    assert_eq!(keys(back.await.expect("a page")), [key(3), key(2)]);
}

#[allow(dead_code)]
#[path = "../../examples/shop/main.rs"]
mod shop;

#[test]
fn a_shop_goes_on_while_a_node_dies_and_returns() {
    let tables = "[tables.carts]\nreconciler = \"or-cart\"\n[tables.people]\nreconciler = \"lww-map\"\n\
                  [tables.events]\nreconciler = \"lww\"\nsort_keys = true\n[tables.sessions]\n";
    let cluster = Cluster::start(3, Plan::with(tables));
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
fn requests_go_to_owners_and_nobody_forwards_them() {
    let cluster = Cluster::start(5, Plan::with("[tables.raw]\n"));
    let forwarded = || -> f64 {
        let of = |node: &Node| -> f64 {
            let text = String::from_utf8(node.http().get("/metrics").body.to_vec()).expect("text");
            let mut lines = text.lines();
            let line = lines.find_map(|line| line.strip_prefix("kinfold_forwarded_total "));
            line.and_then(|count| count.parse().ok()).expect("a count")
        };
        cluster.nodes.iter().map(of).sum()
    };
    let client = client(&cluster);
    let ask = || {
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
    until("the client knows the ring", || {
        let before = forwarded();
        ask();
        forwarded() == before
    });
}
