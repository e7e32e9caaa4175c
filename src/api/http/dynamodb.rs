//! Routes for the DynamoDB API. Its handler is injected, because the DynamoDB crate depends on this
//! one for concurrency limits, authentication and rate limits.

use std::pin::Pin;
use std::sync::Arc;

use hyper::Response;
use hyper::http::request::Parts;

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, HandlerFuture, buffered};
use crate::limiter::ConcurrencyLimiter;
use crate::problem::{ErrorCode, Problem};
use crate::{Api, ApiRequest, Body};

/// The implementation of the DynamoDB API.
pub trait DynamoDbHandler: Send + Sync {
    /// Handles a request, including error responses. An
    /// [`EndpointKind`](kinfold_node::metrics::EndpointKind) in the response's extensions sets the
    /// metrics label.
    fn handle<'a>(
        &'a self,
        limiter: &'a ConcurrencyLimiter,
        request: &'a mut ApiRequest<'_>,
    ) -> DynamoDbFuture<'a>;

    /// Builds the DynamoDB error response for a request that is rejected without being handled.
    fn reject(&self, problem: Problem) -> Response<Body>;
}

/// The future returned by a [`DynamoDbHandler`].
pub type DynamoDbFuture<'a> = Pin<Box<dyn Future<Output = Response<Body>> + Send + 'a>>;

/// The path for DynamoDB clients, which sign their requests.
pub const SIGNED_PATH: &str = "/";
/// The path for DynamoDB requests authenticated with a bearer token, used by the CLI and the
/// console.
pub const BEARER_AUTH_PATH: &str = "/v1/dynamodb";

impl Endpoint {
    /// The DynamoDB API. It is documented by Amazon instead of in the OpenAPI document, and rejects
    /// unsupported methods itself.
    pub const DYNAMODB: Self = Endpoint {
        methods: "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS",
        category: EndpointCategory::Items,
        permission: RequiredPermission::None,
        metric_label: "dynamodb",
        handler: Handler::Function(handle),
        paths: &[(SIGNED_PATH, ""), (BEARER_AUTH_PATH, "")],
    };
}

fn handle<'a>(
    api: &'a Api,
    _: &'a [&'a str],
    request: &'a mut ApiRequest<'_>,
) -> HandlerFuture<'a> {
    buffered(async move {
        let no_handler_error =
            || Problem::new(ErrorCode::NoSuchPath, "this node lacks the DynamoDB API");
        Ok(api.dynamodb.as_ref().ok_or_else(no_handler_error)?.handle(&api.limiter, request).await)
    })
}

impl Api {
    /// Installs the handler for the DynamoDB API.
    pub fn with_dynamodb(mut self, dynamodb: Arc<dyn DynamoDbHandler>) -> Self {
        self.dynamodb = Some(dynamodb);
        self
    }

    /// Returns the DynamoDB handler if `path` belongs to the DynamoDB API.
    pub(crate) fn dynamodb_for(&self, path: &str) -> Option<&dyn DynamoDbHandler> {
        self.dynamodb.as_deref().filter(|_| matches!(path, SIGNED_PATH | BEARER_AUTH_PATH))
    }

    /// Builds the response to a failed routing or access check. A DynamoDB client gets the same
    /// status with a body in its own format, even if it used the wrong path.
    pub(crate) fn problem_response(&self, parts: &Parts, problem: Problem) -> Response<Body> {
        match &self.dynamodb {
            Some(dynamodb) if parts.headers.contains_key("x-amz-target") => {
                let (status, ..) = problem.code().status_code_title();
                let mut response = dynamodb.reject(problem);
                *response.status_mut() = status;
                response
            }
            _ => problem.for_method(&parts.method).into_response(),
        }
    }

    /// Builds the response that rejects a request before dispatch, in the error format of its API.
    pub(crate) fn rejection_response(&self, parts: &Parts, problem: Problem) -> Response<Body> {
        match self.dynamodb_for(parts.uri.path()) {
            Some(dynamodb) => dynamodb.reject(problem),
            None => problem.for_method(&parts.method).into_response(),
        }
    }
}
