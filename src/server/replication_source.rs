//! The HTTP client with which a destination reads from its source cluster.
//!
//! Guarantees: the access key is sent only to the configured URLs, so redirects are not followed.
//! Every response is bounded in size and time. Errors contain neither the key nor the response body
//! of a server that is not kinfold.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Method, Request, Response};
use kinfold_client::{Access, Endpoint};
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::format::{NEWEST, OLDEST_PEER};
use kinfold_protocol::replication::{SourceRequest, SourceResponse, wire};
use kinfold_reconcile::wasm::MAX_MODULE_BYTES;
use kinfold_replication::description::{
    FORMAT_VERSION, IDENTITY_HEADER, OTHER_CLUSTER, READ_ONLY_VERSION_HEADER, SUCCESSOR_HEADER,
    TableDescription,
};
use kinfold_replication::source::{
    ReadOnlyStatus, Source, SourceConfig, SourceError, SourceFuture, SourceTable,
};
use kinfold_replication::successor::Change;
use kinfold_strict::standby::messages::{PullRequest, PullResponse};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Maximum length of an error text from the source, which is stored and broadcast.
const MAX_ERROR_CHARS: usize = 500;
/// Timeout of a whole request. It allows the largest response at about 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// The bounds of one response.
#[derive(Clone, Copy)]
struct ResponseLimits {
    max_bytes: usize,
    /// Maximum wait for the headers, and for each further part of the body.
    idle_timeout: Duration,
}

impl ResponseLimits {
    /// For pages of items. Fits the largest item, and outlasts the source's own timeouts.
    const DATA: Self = Self { max_bytes: 256 << 20, idle_timeout: Duration::from_secs(15) };
    /// For table descriptions and modules. The short timeout detects an unresponsive node.
    const METADATA: Self =
        Self { max_bytes: MAX_MODULE_BYTES as usize, idle_timeout: Duration::from_secs(5) };
}

/// Returns true if another node of the source would reject the request too. A single node may have
/// outdated access keys, so 401 and 403 are not final.
fn is_final(error: &SourceError) -> bool {
    matches!(error, SourceError::Rejected { status: 400 | 404..500, .. })
        && error.code() != OTHER_CLUSTER
}

/// An idempotent request to the source.
struct SourceCall {
    method: Method,
    path: String,
    /// The names must be lowercase.
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    limits: ResponseLimits,
}

impl SourceCall {
    /// Creates a `GET` request for the metadata at `/v1/tables/{table}{suffix}`.
    fn new(table: &SourceTable, suffix: &str) -> Self {
        let identity = table.identity.iter().map(|value| (IDENTITY_HEADER, value.clone()));
        let format = (wire::FORMAT_HEADER, NEWEST.to_string());
        SourceCall {
            method: Method::GET,
            path: format!("/v1/tables/{}{suffix}", table.name),
            headers: identity.chain([format]).collect(),
            body: Bytes::new(),
            limits: ResponseLimits::METADATA,
        }
    }

    fn for_items(table: &SourceTable, request: &SourceRequest) -> Self {
        let call = SourceCall::new(table, "/replication/items");
        call.with_body(Method::POST, wire::MEDIA_TYPE, wire::encode(request))
    }

    /// Sets the method and the body, and allows a large or slow response.
    fn with_body(mut self, method: Method, content_type: &str, body: impl Into<Bytes>) -> Self {
        self.headers.push(("content-type", content_type.to_owned()));
        SourceCall { method, body: body.into(), limits: ResponseLimits::DATA, ..self }
    }
}

/// One URL of the source.
struct Server {
    endpoint: Endpoint,
    /// Signalled when a request times out, so that the others in flight fail over too.
    timed_out: Notify,
}

/// A connection pool with failover between the source's URLs.
struct SourceClient {
    servers: Vec<Server>,
    access: Access,
    /// The index of the URL to try first, modulo their number.
    preferred: AtomicUsize,
}

/// Creates a client of the source's HTTP API. The error names the invalid field.
pub fn connect(config: SourceConfig) -> Result<Arc<dyn Source>, String> {
    let SourceConfig { urls, key, ca, first_url } = config;
    let mut access = Access::default();
    if let Some(key) = key {
        access = access.with_key(&key.reveal()).map_err(|error| format!("key: {error}"))?;
    }
    if let Some(ca) = ca {
        access = access.with_authorities_pem(&ca).map_err(|error| format!("ca: {error}"))?;
    }
    let servers = urls.iter().map(|url| {
        let endpoint = Endpoint::parse(url, &access).map_err(|error| format!("from: {error}"))?;
        Ok(Server { endpoint, timed_out: Notify::new() })
    });
    let servers = servers.collect::<Result<_, String>>()?;
    Ok(Arc::new(SourceClient { servers, access, preferred: first_url.into() }))
}

impl Source for SourceClient {
    fn describe(&self, table: &SourceTable) -> SourceFuture<'_, TableDescription> {
        let call = SourceCall::new(table, &format!("/replication?format={FORMAT_VERSION}"));
        let description = self.fetch(call, |body| {
            let description =
                serde_json::from_slice(&body).ok().filter(TableDescription::is_well_formed);
            description.ok_or_else(|| {
                format!("expected a kinfold table description in format {FORMAT_VERSION}")
            })
        });
        Box::pin(async move {
            let description = description.await?;
            let is_recent = description.data_format.is_some_and(|version| version >= OLDEST_PEER);
            is_recent.then_some(description).ok_or(SourceError::TooOld)
        })
    }

    fn module(&self, table: &SourceTable, digest: Digest) -> SourceFuture<'_, Bytes> {
        let suffix = format!("/replication?format={FORMAT_VERSION}&module={digest}");
        self.fetch(SourceCall::new(table, &suffix), Ok)
    }

    fn items(
        &self,
        table: &SourceTable,
        request: SourceRequest,
    ) -> SourceFuture<'_, SourceResponse> {
        self.fetch(SourceCall::for_items(table, &request), |body| {
            wire::decode(&body)
                .ok_or_else(|| "the items are malformed, or need a newer release".to_owned())
        })
    }

    fn history(&self, table: &SourceTable, request: PullRequest) -> SourceFuture<'_, PullResponse> {
        let body = postcard::to_vec(&request).expect("a request encodes into memory");
        let call = SourceCall::new(table, "/replication/history");
        self.fetch(call.with_body(Method::POST, "application/octet-stream", body), |body| {
            postcard::from_bytes(&body)
                .map_err(|error| format!("failed to decode history records: {error}"))
        })
    }

    fn set_read_only(
        &self,
        table: &SourceTable,
        change: Option<Change>,
    ) -> SourceFuture<'_, ReadOnlyStatus> {
        let mut body = json!({});
        let mut call = SourceCall::new(table, "");
        if let Some(Change { cluster, setting }) = change {
            body["read_only"] = setting.is_set.into();
            call.headers.push((SUCCESSOR_HEADER, format!("{cluster} {}", setting.is_successor)));
            call.headers.extend(
                setting.version.map(|version| (READ_ONLY_VERSION_HEADER, version.to_string())),
            );
        }
        self.fetch(call.with_body(Method::PATCH, "application/json", body.to_string()), |body| {
            serde_json::from_slice(&body).map_err(|_| "expected a table definition".to_owned())
        })
    }
}

impl SourceClient {
    /// Sends a request, and decodes the body of its response.
    fn fetch<T: 'static>(
        &self,
        call: SourceCall,
        decode: fn(Bytes) -> Result<T, String>,
    ) -> SourceFuture<'_, T> {
        Box::pin(
            async move { decode(self.send(call).await?.into_body()).map_err(SourceError::Invalid) },
        )
    }

    /// Sends a request, trying each URL at most once. Any status other than 2xx is an error. The
    /// code is [`OTHER_CLUSTER`] only if all URLs belong to another cluster.
    async fn send(&self, call: SourceCall) -> Result<Response<Bytes>, SourceError> {
        let servers = &self.servers;
        let first = self.preferred.load(Ordering::Relaxed);
        let mut errors = Vec::new();
        for offset in 0..servers.len() {
            let index = (first % servers.len() + offset) % servers.len();
            match self.send_to(&servers[index], &call).await {
                Err(error) if !is_final(&error) => errors.push(error),
                result => return result,
            }
            self.preferred.store(index + 1, Ordering::Relaxed);
        }
        // Prefer a kinfold node's error, which says more than a connection error.
        errors.sort_by_key(|error| (error.code() == OTHER_CLUSTER, error.code().is_empty()));
        Err(errors.into_iter().next().unwrap_or(SourceError::Unreachable("no URL is set".into())))
    }

    async fn send_to(
        &self,
        server: &Server,
        call: &SourceCall,
    ) -> Result<Response<Bytes>, SourceError> {
        let response = tokio::select! {
            biased;
            result = timeout(REQUEST_TIMEOUT, self.round_trip(server, call)) => {
                result.map_err(|_| server.on_timeout())??
            }
            () = server.timed_out.notified() => return Err(server.unreachable("timed out")),
        };
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self.rejection(server, &response))
        }
    }

    async fn round_trip(
        &self,
        server: &Server,
        call: &SourceCall,
    ) -> Result<Response<Bytes>, SourceError> {
        let (endpoint, ResponseLimits { max_bytes, idle_timeout }) =
            (&server.endpoint, call.limits);
        let mut pooled = endpoint.take_idle();
        let (sender, response) = loop {
            let is_reused = pooled.is_some();
            let mut sender = match pooled.take() {
                Some(sender) => sender,
                None => endpoint.connect().await.map_err(|error| server.unreachable(error))?,
            };
            let request =
                self.build(endpoint, call).ok_or_else(|| server.unreachable("invalid request"))?;
            match timeout(idle_timeout, sender.send_request(request)).await {
                Ok(Ok(response)) => break (sender, response),
                // The server may have closed the idle connection. Retry once on a new one.
                Ok(Err(_)) if is_reused => endpoint.clear_pool(),
                Ok(Err(error)) => return Err(server.unreachable(error)),
                Err(_) => return Err(server.on_timeout()),
            }
        };
        let (parts, mut body) = response.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) =
            timeout(idle_timeout, body.frame()).await.map_err(|_| server.on_timeout())?
        {
            let data =
                frame.map_err(|error| server.unreachable(error))?.into_data().unwrap_or_default();
            if bytes.len() + data.len() > max_bytes {
                return Err(SourceError::Invalid(format!(
                    "{} sent more than {max_bytes} bytes",
                    endpoint.url
                )));
            }
            bytes.extend_from_slice(&data);
        }
        endpoint.return_to_pool(sender);
        Ok(Response::from_parts(parts, bytes.into()))
    }

    /// Builds the HTTP request. Returns `None` if the path or a header is invalid.
    fn build(&self, endpoint: &Endpoint, call: &SourceCall) -> Option<Request<Full<Bytes>>> {
        let request = Request::builder().method(&call.method).uri(&call.path);
        let mut request = request.body(Full::new(call.body.clone())).ok()?;
        let headers = request.headers_mut();
        headers.extend(self.access.authorization().map(|key| (AUTHORIZATION, key.clone())));
        for (name, value) in &call.headers {
            headers.insert(*name, HeaderValue::from_str(value).ok()?);
        }
        endpoint.prepare_request(&mut request, &call.path).ok()?;
        Some(request)
    }

    /// Converts an unsuccessful response to an error.
    fn rejection(&self, server: &Server, response: &Response<Bytes>) -> SourceError {
        #[derive(Deserialize)]
        struct ProblemBody {
            code: String,
            detail: String,
            /// A more specific code for a failed identity check.
            mismatch: Option<String>,
        }
        let status = response.status();
        if status.is_redirection() {
            return server.unreachable(format_args!("{status}; redirects are not followed"));
        }
        match serde_json::from_slice::<ProblemBody>(response.body()) {
            Ok(problem) => SourceError::Rejected {
                status: status.as_u16(),
                code: self.sanitize(&problem.mismatch.unwrap_or(problem.code)),
                detail: self.sanitize(&problem.detail),
            },
            Err(_) => server.unreachable(format_args!("{status}, not from a kinfold node")),
        }
    }

    /// Truncates a text from the source, and removes control characters and the key's secret.
    fn sanitize(&self, text: &str) -> String {
        let mut text = text.replace(char::is_control, " ");
        let key = self.access.authorization().and_then(|key| key.to_str().ok());
        if let Some((_, secret)) = key.and_then(|key| key.rsplit_once('_')) {
            text = text.replace(secret, "…");
        }
        text.chars().take(MAX_ERROR_CHARS).collect()
    }
}

impl Server {
    fn unreachable(&self, reason: impl std::fmt::Display) -> SourceError {
        SourceError::Unreachable(format!("{}: {reason}", self.endpoint.url))
    }

    /// Abandons all connections to this server, and returns the error for the timeout.
    fn on_timeout(&self) -> SourceError {
        self.endpoint.clear_pool();
        self.timed_out.notify_waiters();
        self.unreachable("timed out")
    }
}
