//! A blocking HTTP client for tests, and assertions on its responses.

use std::io::ErrorKind::TimedOut;
use std::sync::OnceLock;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderName;
use kinfold_client::path::item_path;
use kinfold_client::{Access, Client, ClientError, DEFAULT_TIMEOUT, Reply, Request};
use serde_json::Value;
use tokio::runtime::Runtime;

/// Returns the Tokio runtime shared by all clients in a test binary.
pub fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a runtime")
    })
}

/// Returns the URL path of an item that has no sort key.
pub fn item_url(table: &str, key: impl AsRef<[u8]>) -> String {
    item_path(table, key.as_ref(), None)
}

/// Default request timeout. It is generous, because checking an uploaded module can take a minute
/// and the machine may be busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);

/// A blocking HTTP client for one or more nodes.
#[derive(Clone)]
pub struct HttpClient {
    client: Client,
}

impl HttpClient {
    /// Creates a client for the nodes on these localhost ports.
    pub fn for_ports(ports: &[u16]) -> Self {
        let local_address = |port: &u16| format!("127.0.0.1:{port}");
        HttpClient::new(&ports.iter().map(local_address).collect::<Vec<_>>())
    }

    /// Creates a client for the nodes at these addresses.
    pub fn new(addresses: &[String]) -> Self {
        HttpClient::with_timeout(&addresses.join(","), REQUEST_TIMEOUT)
    }

    /// Creates a client with a custom request timeout.
    pub fn with_timeout(address: &str, timeout: Duration) -> Self {
        HttpClient { client: Client::with_timeout(address, timeout).expect("an endpoint") }
    }

    /// Creates a client with an access key and trusted certificate authorities.
    pub fn with_access(endpoint: &str, access: &Access) -> Self {
        let client = Client::with_access(endpoint, DEFAULT_TIMEOUT, access);
        HttpClient { client: client.expect("an endpoint") }
    }

    /// Sends a request. Fails only if no response arrives, not on an HTTP error status.
    pub fn try_send(&self, request: Request) -> Result<Reply, ClientError> {
        runtime().block_on(self.client.send(request))
    }

    #[track_caller]
    pub fn send(&self, request: Request) -> Reply {
        // On a busy machine, a handshake can outlast the client's timeout. Nothing was sent then.
        let result = super::eventually("the node accepts a connection", || {
            match self.try_send(request.clone()) {
                Err(ClientError::Unreachable { source, .. }) if source.kind() == TimedOut => {
                    Err(source.to_string())
                }
                result => Ok(result),
            }
        });
        match result {
            Ok(response) => response,
            Err(error) => panic!("no response: {error}\n{}", truncate(&format!("{request:?}"))),
        }
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Reply {
        self.send(Request::get(path))
    }

    #[track_caller]
    pub fn put(&self, path: &str, body: impl Into<bytes::Bytes>) -> Reply {
        self.send(Request::put(path, body))
    }

    /// Writes a value with the causal context from an earlier read.
    #[track_caller]
    pub fn put_with_context(
        &self,
        path: &str,
        body: impl Into<bytes::Bytes>,
        context_token: &str,
    ) -> Reply {
        self.send(Request::put(path, body).context(context_token).expect("a token"))
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: impl Into<bytes::Bytes>) -> Reply {
        self.send(Request::post(path, body))
    }

    #[track_caller]
    pub fn patch(&self, path: &str, body: impl Into<bytes::Bytes>) -> Reply {
        self.send(Request::new(hyper::Method::PATCH, path).body(body))
    }

    #[track_caller]
    pub fn delete(&self, path: &str) -> Reply {
        self.send(Request::delete(path))
    }

    /// Creates a table that must not exist yet.
    #[track_caller]
    pub fn create_table(&self, name: &str, definition: Value) {
        self.put(&format!("/v1/tables/{name}"), definition.to_string()).assert_status(201);
    }

    /// Uploads a prebuilt module under `name`, even if it is unlawful, and returns its description.
    #[track_caller]
    pub fn upload_module(&self, name: &str, file: &str) -> Value {
        // Use a long timeout, because a debug build compiles the module slowly on every node.
        let path = format!("/v1/reconcilers/{name}?accept=unlawful&timeout_ms=60000");
        self.put(&path, super::read_module(file)).assert_status(201).json_body()
    }

    /// Sends a GET request that must return 200, and returns the body as text.
    #[track_caller]
    pub fn get_text(&self, path: &str) -> String {
        self.get(path).assert_status(200).text()
    }

    /// Writes a value, which must succeed, and returns the causal context of the write.
    #[track_caller]
    pub fn write(&self, path: &str, body: impl Into<bytes::Bytes>) -> String {
        self.put(path, body).assert_status(204).context_token()
    }

    /// Applies an operation to an item and returns the resulting value.
    #[track_caller]
    pub fn apply_operation(&self, item: &str, operation: Value) -> Value {
        let response = self.post(&format!("{item}/operations"), operation.to_string());
        response.assert_status(200).json_body()
    }

    /// Reads an item's unmerged siblings.
    #[track_caller]
    pub fn siblings(&self, item: &str) -> Vec<Sibling> {
        self.get(&format!("{item}?siblings=true")).assert_status(200).siblings()
    }
}

/// Repeats a request until its response has this status, and returns that response.
#[track_caller]
pub fn wait_for_response(status: u16, mut send: impl FnMut() -> Reply) -> Reply {
    super::eventually(&format!("the response is {status}"), || match send() {
        response if response.status == status => Ok(response),
        other => Err(format!("{}: {}", other.status, String::from_utf8_lossy(&other.body))),
    })
}

/// Repeats a request while it gets a 5xx response, and returns the first other response.
#[track_caller]
pub fn retry_server_errors(mut send: impl FnMut() -> Reply) -> Reply {
    super::eventually("the request is served", || {
        let response = send();
        if response.status.is_server_error() { Err(response.text()) } else { Ok(response) }
    })
}

/// Returns the version of the strict item in a response.
pub fn item_version(reply: &Reply) -> u64 {
    reply.header("kinfold-version").expect("a version").parse().expect("an integer")
}

/// Adds a header to a request.
pub fn with_header(request: Request, name: &'static str, value: &str) -> Request {
    request.header(HeaderName::from_static(name), value).expect("a header")
}

/// A sibling parsed from a JSON response.
#[derive(Clone, Debug, PartialEq)]
pub struct Sibling {
    /// The sibling's value, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    pub content_type: String,
    pub written_at: String,
    pub dot: String,
}

fn truncate(text: &str) -> String {
    text.chars().take(1_000).collect()
}

/// Assertions and accessors for HTTP responses. A failed assertion prints the response.
pub trait ResponseExt {
    /// Asserts the status code and returns the response.
    fn assert_status(self, status: u16) -> Self;
    /// Asserts an error response with this status and error code, and returns its detail message.
    fn assert_error(self, status: u16, code: &str) -> String;
    /// Returns the causal context token. Panics if the header is missing.
    fn context_token(&self) -> String;
    /// Returns the body as UTF-8 text.
    fn text(&self) -> String;
    /// Parses the body as JSON.
    fn json_body(&self) -> Value;
    /// Parses the siblings of a 300 or `?siblings=true` response, sorted by value.
    fn siblings(&self) -> Vec<Sibling>;
}

impl ResponseExt for Reply {
    #[track_caller]
    fn assert_status(self, status: u16) -> Self {
        assert_eq!(
            self.status.as_u16(),
            status,
            "{:?}\n{}",
            self.headers,
            truncate(&String::from_utf8_lossy(&self.body))
        );
        self
    }

    #[track_caller]
    fn assert_error(self, status: u16, code: &str) -> String {
        let response = self.assert_status(status);
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
        let problem = response.problem();
        assert_eq!(problem.code, code, "{}", problem.detail);
        assert!(!problem.detail.is_empty(), "the error has no detail");
        problem.detail
    }

    #[track_caller]
    fn context_token(&self) -> String {
        match self.context() {
            Some(context_token) => context_token.to_owned(),
            None => panic!("no Kinfold-Context in {:?}", self.headers),
        }
    }

    #[track_caller]
    fn text(&self) -> String {
        String::from_utf8(self.body.to_vec()).expect("text")
    }

    #[track_caller]
    fn json_body(&self) -> Value {
        match serde_json::from_slice(&self.body) {
            Ok(json_body) => json_body,
            Err(error) => panic!("{error}: {}", truncate(&String::from_utf8_lossy(&self.body))),
        }
    }

    #[track_caller]
    fn siblings(&self) -> Vec<Sibling> {
        let json_body = self.json_body();
        assert_eq!(
            json_body["context"].as_str(),
            self.context(),
            "body and header must have the same context"
        );
        let text = |value: &Value| value.as_str().expect("text").to_owned();
        let mut siblings: Vec<Sibling> = json_body["siblings"]
            .as_array()
            .expect("siblings")
            .iter()
            .map(|sibling| Sibling {
                value: match &sibling["value"] {
                    Value::Null => None,
                    value => Some(STANDARD.decode(text(value)).expect("base64")),
                },
                content_type: text(&sibling["content_type"]),
                written_at: text(&sibling["written_at"]),
                dot: text(&sibling["dot"]),
            })
            .collect();
        siblings.sort_by(|left, right| left.value.cmp(&right.value));
        siblings
    }
}

/// Returns the siblings' values, skipping tombstones.
pub fn values(siblings: &[Sibling]) -> Vec<&[u8]> {
    siblings.iter().filter_map(|sibling| sibling.value.as_deref()).collect()
}
