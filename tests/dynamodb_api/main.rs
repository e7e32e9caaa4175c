//! Tests the DynamoDB API over HTTP, against one node that runs in this process on SQLite.
//!
//! All tests share the node, and each uses its own tables. `tests/dynamodb/` tests real SDKs against
//! three server processes.

mod hot_keys;
mod items;
mod multi_attribute_keys;
mod partiql;
mod queries;
mod rate_limits;
mod recovery;
mod request_rules;
mod retries;
mod streams;
mod tables;
mod transactions;

#[path = "../common/wait.rs"]
mod wait;

use std::sync::LazyLock;

use hyper::header::HeaderName;
use kinfold::config::{Config, Durability, NodeSettings};
use kinfold_client::{Client, Reply, Request};
use kinfold_net::Listener;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use self::wait::wait_until;

/// The in-process node under test and a client connected to it.
struct TestServer {
    runtime: Runtime,
    client: Client,
}

static SERVER: LazyLock<TestServer> = LazyLock::new(|| {
    // Delete the previous run's data directory here, because a static is never dropped and so
    // cannot clean up.
    let data_dir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("dynamodb-api");
    if data_dir.exists() {
        std::fs::remove_dir_all(&data_dir).expect("the previous run's data can be removed");
    }
    let runtime = Runtime::new().expect("a runtime");
    let listener = {
        let _context = runtime.enter();
        Listener::bind(([127, 0, 0, 1], 0).into()).expect("a free port")
    };
    let address = listener.address().to_string();
    let settings = NodeSettings {
        name: Some("a".to_owned()),
        listen: Some(address.clone()),
        data_dir: Some(data_dir),
        durability: Some(Durability::Os),
        ..NodeSettings::default()
    };
    let config = Config::parse("[cluster]\npartitions = 4\n", "test", settings);
    let mut config = config.expect("a valid config");
    config.node.has_built_ins = false;
    runtime.spawn(async move {
        let (_reload, reloads) = watch::channel(config.clone());
        let server = kinfold::server::run(config, listener, std::future::pending(), reloads);
        server.await.expect("the node runs");
    });
    let client = Client::with_timeout(&address, wait::TIMEOUT).expect("a valid endpoint");
    wait_until("the node is ready", || {
        let response = runtime.block_on(client.send(Request::get("/readyz")));
        response.is_ok_and(|response| response.status == 200)
    });
    TestServer { runtime, client }
});

/// Sends a POST request with the given body and headers to the DynamoDB endpoint.
fn post(body: &str, headers: &[(&'static str, &str)]) -> Reply {
    let mut request = Request::post("/", body.to_owned());
    for (name, value) in headers {
        let name = HeaderName::from_static(name);
        request = request.header(name, value).expect("a valid header");
    }
    let response = SERVER.runtime.block_on(SERVER.client.send(request));
    response.expect("the node responds")
}

/// Sends an operation with additional headers, and returns the status and body of the response.
fn send(operation: &str, request: &Value, headers: &[(&'static str, &str)]) -> (u16, Value) {
    let service = match operation {
        "ListStreams" | "DescribeStream" | "GetShardIterator" | "GetRecords" => "DynamoDBStreams",
        _ => "DynamoDB",
    };
    let target = format!("{service}_20120810.{operation}");
    let default_headers = [
        ("content-type", "application/x-amz-json-1.0"),
        ("x-amz-target", &target),
        // Send a dummy SigV4 signature: a node without access keys requires a signature but does
        // not verify it.
        ("x-amz-date", "20260101T000000Z"),
        (
            "authorization",
            "AWS4-HMAC-SHA256 Credential=any/20260101/us-east-1/dynamodb/aws4_request, \
             SignedHeaders=host, Signature=00",
        ),
    ];
    let response = post(&request.to_string(), &[&default_headers[..], headers].concat());
    (response.status.as_u16(), response.json().expect("a JSON body"))
}

/// Sends an operation that must succeed, and returns the response.
#[track_caller]
fn call(operation: &str, request: Value) -> Value {
    let (status, response) = send(operation, &request, &[]);
    assert_eq!(status, 200, "{operation} {request}: {response}");
    response
}

/// Sends an operation that must fail with this exception, and returns the response.
#[track_caller]
fn assert_rejected(operation: &str, request: Value, exception: &str) -> Value {
    let (status, response) = send(operation, &request, &[]);
    let kind = response["__type"].as_str().unwrap_or_default();
    assert!(
        status == 400 && kind.ends_with(&format!("#{exception}")),
        "{operation} {request}: {status} {response}"
    );
    response
}

/// Asserts that a request fails with a `ValidationException` whose message contains `text`.
#[track_caller]
fn assert_invalid(operation: &str, request: Value, text: &str) {
    let error = assert_rejected(operation, request, "ValidationException");
    assert!(error["message"].as_str().is_some_and(|message| message.contains(text)), "{error}");
}

/// Returns the JSON object `object` extended with the fields of `extra`.
fn merge_objects(mut object: Value, extra: Value) -> Value {
    let Value::Object(extra) = extra else {
        panic!("{extra} is not an object");
    };
    object.as_object_mut().expect("an object").extend(extra);
    object
}

/// Builds a `CreateTable` request with the string `pk` as partition key and the number `sk` as sort
/// key.
fn table_definition(name: &str) -> Value {
    json!({
        "TableName": name,
        "BillingMode": "PAY_PER_REQUEST",
        "AttributeDefinitions": [
            {"AttributeName": "pk", "AttributeType": "S"},
            {"AttributeName": "sk", "AttributeType": "N"},
        ],
        "KeySchema": key_schema("pk", "sk"),
    })
}

fn key_schema(partition_key: &str, sort_key: &str) -> Value {
    json!([
        {"AttributeName": partition_key, "KeyType": "HASH"},
        {"AttributeName": sort_key, "KeyType": "RANGE"},
    ])
}

fn key(pk: &str, sk: i64) -> Value {
    json!({"pk": {"S": pk}, "sk": {"N": sk.to_string()}})
}

/// A table handle that adds `TableName` to each request.
struct TestTable(&'static str);

impl TestTable {
    /// Creates a table from [`table_definition`], with extra request parameters.
    #[track_caller]
    fn create(name: &'static str, extra: Value) -> Self {
        call("CreateTable", merge_objects(table_definition(name), extra));
        TestTable(name)
    }

    fn request(&self, params: Value) -> Value {
        merge_objects(json!({"TableName": self.0}), params)
    }

    #[track_caller]
    fn call(&self, operation: &str, params: Value) -> Value {
        call(operation, self.request(params))
    }

    #[track_caller]
    fn assert_rejected(&self, operation: &str, params: Value, exception: &str) -> Value {
        assert_rejected(operation, self.request(params), exception)
    }

    #[track_caller]
    fn put(&self, item: Value) {
        self.call("PutItem", json!({"Item": item}));
    }

    /// Reads an item with a consistent read. Returns `null` if it does not exist.
    #[track_caller]
    fn get(&self, key: Value) -> Value {
        self.call("GetItem", json!({"Key": key, "ConsistentRead": true}))["Item"].take()
    }

    fn describe(&self) -> Value {
        self.call("DescribeTable", json!({}))["Table"].take()
    }

    /// Returns the items of all pages of a `Query` or `Scan`.
    #[track_caller]
    fn collect_pages(&self, operation: &str, mut params: Value) -> Vec<Value> {
        let mut items = Vec::new();
        loop {
            let mut page = self.call(operation, params.clone());
            items.append(page["Items"].as_array_mut().expect("items"));
            match page["LastEvaluatedKey"].take() {
                Value::Null => return items,
                last_key => params["ExclusiveStartKey"] = last_key,
            }
        }
    }
}

#[test]
fn malformed_requests_get_errors_in_the_format_of_dynamodb() {
    let (json, list) = ("application/x-amz-json-1.0", "DynamoDB_20120810.ListTables");
    for (body, content_type, target, status, expected) in [
        ("{}", "text/plain", list, 404, "<UnknownOperationException/>"),
        ("{", json, list, 400, "#SerializationException"),
        ("{}", json, "nothing", 400, "#UnknownOperationException"),
    ] {
        let headers = [("content-type", content_type), ("x-amz-target", target)];
        let response = post(body, &headers);
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == status && text.contains(expected), "{text}");
        assert_eq!(response.header("x-amzn-requestid").map(str::len), Some(52));
        assert!(response.header("x-amz-crc32").is_some());
    }
    assert_rejected("ListTables", json!({"Limit": "1"}), "SerializationException");
    assert_rejected("ListTables", json!({"Limit": 0}), "ValidationException");
}
