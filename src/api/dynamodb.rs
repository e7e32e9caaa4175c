//! Where the DynamoDB API is reached. `src/dynamodb` answers; it stands on this crate, for its gate, keys and
//! limits.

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

/// What answers the requests of that API, errors included. A [`Kind`](crate::metrics::Kind) among the answer's
/// extensions says how the request is counted.
pub type DynamoDb = Arc<dyn for<'a> Fn(&'a Gate, &'a mut Call<'_>) -> Answering<'a> + Send + Sync>;

/// The future of such an answer.
pub type Answering<'a> = Pin<Box<dyn Future<Output = Response<Body>> + Send + 'a>>;

/// The path for clients that sign their requests, as those of DynamoDB do.
pub const SIGNED_PATH: &str = "/";
/// The path for the same requests with a key of kinfold, as the commands and the console send them.
pub const KEYED_PATH: &str = "/v1/dynamodb";

impl Endpoint {
    /// The DynamoDB API. Amazon publishes its description, and it has an answer of its own for other methods.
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
    /// Sets what answers the DynamoDB API.
    pub fn with_dynamodb(mut self, dynamodb: DynamoDb) -> Self {
        self.dynamodb = Some(dynamodb);
        self
    }
}
