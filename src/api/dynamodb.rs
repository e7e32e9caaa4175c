//! Routes for the DynamoDB API. Its handler is injected, because the DynamoDB crate depends on this
//! one for concurrency limits, authentication and rate limits.

use std::pin::Pin;
use std::sync::Arc;

use hyper::Response;

use super::access::Right;
use super::dispatch::hold;
use super::endpoint::{About, Endpoint, Handler, Reply, whole};
use super::gate::Gate;
use super::problem::{Code, Problem};
use super::room::Room;
use super::{Api, Body, Call};

/// Handles DynamoDB API requests, including error responses. A
/// [`SettingType`](crate::metrics::EndpointKind) in the response's extensions sets the metrics
/// label.
pub type DynamoDb = Arc<dyn for<'a> Fn(&'a Gate, &'a mut Call<'_>) -> Answering<'a> + Send + Sync>;

/// The future returned by a [`DynamoDbHandler`].
pub type Answering<'a> = Pin<Box<dyn Future<Output = Response<Body>> + Send + 'a>>;

/// The path for DynamoDB clients, which sign their requests.
pub const SIGNED_PATH: &str = "/";
/// The path for DynamoDB requests authenticated with a bearer token, used by the CLI and the
/// console.
pub const KEYED_PATH: &str = "/v1/dynamodb";

impl Endpoint {
    /// The DynamoDB API. It is documented by Amazon instead of in the OpenAPI document, and rejects
    /// unsupported methods itself.
    pub const DYNAMODB: Self = Endpoint {
        methods: "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS",
        about: About::Items,
        right: Right::None,
        metric: "dynamodb",
        handler: Handler::Call(answer),
        paths: &[(SIGNED_PATH, ""), (KEYED_PATH, "")],
    };
}

fn answer<'a>(api: &'a Api, _: &'a [&'a str], call: &'a mut Call<'_>) -> Reply<'a> {
    whole(async move {
        let missing = || Problem::new(Code::NoSuchPath, "this node lacks the DynamoDB API");
        let answer = api.dynamodb.as_ref().ok_or_else(missing)?(&api.gate, call).await;
        Ok(hold(&api.gate, answer, Room::default()).await)
    })
}

impl Api {
    /// Installs the handler for the DynamoDB API.
    pub fn with_dynamodb(mut self, dynamodb: DynamoDb) -> Self {
        self.dynamodb = Some(dynamodb);
        self
    }
}
