//! Tests the DynamoDB API over HTTP, against one node that runs in this process on SQLite.
//!
//! All tests share the node, and each uses its own tables. `tests/dynamodb/` tests real SDKs against
//! three server processes.

mod items;
mod queries;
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

use self::wait::until;

/// The in-process node under test and a client connected to it.
struct Server {
    runtime: Runtime,
    client: Client,
}

static SERVER: LazyLock<Server> = LazyLock::new(|| {
    // A static is never dropped, so each run clears the directory of the previous one.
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
        let served = kinfold::server::run(config, listener, std::future::pending(), reloads);
        served.await.expect("the node runs");
    });
    let client = Client::with_timeout(&address, wait::TIMEOUT).expect("a valid endpoint");
    until("the node is ready", || {
        let reply = runtime.block_on(client.send(Request::get("/readyz")));
        reply.is_ok_and(|reply| reply.status == 200)
    });
    Server { runtime, client }
});

/// Sends a POST request with the given body and headers to the DynamoDB endpoint.
fn post(body: &str, headers: &[(&'static str, &str)]) -> Reply {
    let mut request = Request::post("/", body.to_owned());
    for (name, value) in headers {
        let name = HeaderName::from_static(name);
        request = request.header(name, value).expect("a valid header");
    }
    let reply = SERVER.runtime.block_on(SERVER.client.send(request));
    reply.expect("the node responds")
}

/// Sends an operation with additional headers, and returns the status and body of the response.
fn send(operation: &str, request: &Value, headers: &[(&'static str, &str)]) -> (u16, Value) {
    let service = match operation {
        "ListStreams" | "DescribeStream" | "GetShardIterator" | "GetRecords" => "DynamoDBStreams",
        _ => "DynamoDB",
    };
    let target = format!("{service}_20120810.{operation}");
    let usual = [
        ("content-type", "application/x-amz-json-1.0"),
        ("x-amz-target", &target),
        // A node without access keys accepts any signature, but requires one.
        ("x-amz-date", "20260101T000000Z"),
        (
            "authorization",
            "AWS4-HMAC-SHA256 Credential=any/20260101/us-east-1/dynamodb/aws4_request, \
             SignedHeaders=host, Signature=00",
        ),
    ];
    let reply = post(&request.to_string(), &[&usual[..], headers].concat());
    (reply.status.as_u16(), reply.json().expect("a JSON body"))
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
fn rejected(operation: &str, request: Value, exception: &str) -> Value {
    let (status, response) = send(operation, &request, &[]);
    let kind = response["__type"].as_str().unwrap_or_default();
    assert!(
        status == 400 && kind.ends_with(&format!("#{exception}")),
        "{operation} {request}: {status} {response}"
    );
    response
}

/// Returns the JSON object `object` extended with the fields of `extra`.
fn merged(mut object: Value, more: Value) -> Value {
    let Value::Object(more) = more else {
        panic!("{more} is not an object");
    };
    object.as_object_mut().expect("an object").extend(more);
    object
}

/// Builds a `CreateTable` request with the string `pk` as partition key and the number `sk` as sort
/// key.
fn definition(name: &str) -> Value {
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
struct Table(&'static str);

impl Table {
    /// Creates a table from [`table_definition`], with extra request parameters.
    #[track_caller]
    fn create(name: &'static str, more: Value) -> Self {
        call("CreateTable", merged(definition(name), more));
        Table(name)
    }

    fn request(&self, members: Value) -> Value {
        merged(json!({"TableName": self.0}), members)
    }

    #[track_caller]
    fn call(&self, operation: &str, members: Value) -> Value {
        call(operation, self.request(members))
    }

    #[track_caller]
    fn rejected(&self, operation: &str, members: Value, exception: &str) -> Value {
        rejected(operation, self.request(members), exception)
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
    fn pages(&self, operation: &str, mut members: Value) -> Vec<Value> {
        let mut items = Vec::new();
        loop {
            let mut page = self.call(operation, members.clone());
            items.append(page["Items"].as_array_mut().expect("items"));
            match page["LastEvaluatedKey"].take() {
                Value::Null => return items,
                last => members["ExclusiveStartKey"] = last,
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
        let reply = post(body, &headers);
        let text = String::from_utf8_lossy(&reply.body);
        assert!(reply.status == status && text.contains(expected), "{text}");
        assert_eq!(reply.header("x-amzn-requestid").map(str::len), Some(52));
        assert!(reply.header("x-amz-crc32").is_some());
    }
    rejected("ListTables", json!({"Limit": "1"}), "SerializationException");
    rejected("ListTables", json!({"Limit": 0}), "ValidationException");
}
