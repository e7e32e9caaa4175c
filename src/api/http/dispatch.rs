//! Dispatches requests to their handlers. Item requests first pass the concurrency limiter.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use kinfold_node::metrics::EndpointKind;

use crate::access::{Caller, RequiredPermission};
use crate::body::RequestBody;
use crate::endpoint::{Endpoint, EndpointCategory, Handler};
use crate::headers::HeaderFlags;
use crate::held_bytes::Purpose;
use crate::limiter::{ConcurrencyLimiter, RequestPermit};
use crate::path::PathSegments;
use crate::problem::{ErrorCode, Problem};
use crate::replication::description;
use crate::response_body::ResponseBody;
use crate::{Api, ApiRequest, Body, items, scans, write_checks};

impl Endpoint {
    /// The peer connection upgrade. This endpoint is not in the OpenAPI document.
    pub const PEER: Self = Endpoint {
        methods: "GET",
        category: EndpointCategory::Health,
        permission: RequiredPermission::None,
        metric_label: "peer",
        handler: Handler::Peer,
        paths: &[("/internal/v1/peer", "")],
    };
}

impl Api {
    /// Calls the handler of the matched route, or returns 404 if there is none.
    pub(crate) async fn dispatch(
        &self,
        route: Option<(&'static Endpoint, PathSegments<'_>)>,
        parts: &Parts,
        header_flags: HeaderFlags,
        body: Incoming,
        caller: &Caller<'_>,
        metrics_kind: &mut EndpointKind,
    ) -> Response<ResponseBody> {
        let Some((endpoint, path_params)) = route else {
            RequestBody::new(header_flags, body).discard();
            let problem = Problem::new(
                ErrorCode::NoSuchPath,
                "no resource has this path; GET /openapi.json lists all paths",
            );
            return self.problem_response(parts, problem).map(ResponseBody::from);
        };
        let handler = match endpoint.handler {
            Handler::Peer => {
                let request = Request::from_parts(parts.clone(), body);
                return (self.peer_handler)(request).await.map(ResponseBody::from);
            }
            Handler::Item => {
                let result = self.dispatch_item(
                    &path_params,
                    parts,
                    header_flags,
                    body,
                    caller,
                    metrics_kind,
                );
                return result.await;
            }
            Handler::Function(handler) => handler,
        };
        let body = RequestBody::new(header_flags, body).counted_in(&self.limiter.held_bytes);
        let mut api_request = ApiRequest { parts, header_flags, body, caller };
        // Check again afterwards, because a replicated table may be replaced during a long poll.
        let check_identity = || description::check_identity(&self.node, parts);
        let result = match endpoint.check_method(&parts.method).and_then(|()| check_identity()) {
            Ok(()) => handler(self, &path_params, &mut api_request)
                .await
                .and_then(|response| check_identity().map(|()| response)),
            Err(problem) => Err(problem),
        };
        api_request.body.discard();
        if let Some(handler_kind) =
            result.as_ref().ok().and_then(|response| response.extensions().get())
        {
            *metrics_kind = *handler_kind;
        }
        result
            .unwrap_or_else(|problem| self.problem_response(parts, problem).map(ResponseBody::from))
    }

    /// Returns the concurrency limiter for a scan. Background scans use a separate limiter, so that
    /// they do not take permits from regular client requests.
    pub(crate) fn scan_limiter(&self, parts: &Parts) -> &Arc<ConcurrencyLimiter> {
        if scans::is_background_scan(parts.uri.query()) {
            &self.background_limiter
        } else {
            &self.limiter
        }
    }

    /// Handles an item request. `path_params` come from [`Endpoint::find`], and `kind` is the
    /// metrics label, which the handler may refine.
    pub(crate) async fn dispatch_item(
        &self,
        path_params: &[&str],
        parts: &Parts,
        header_flags: HeaderFlags,
        body: Incoming,
        caller: &Caller<'_>,
        kind: &mut EndpointKind,
    ) -> Response<ResponseBody> {
        let [table, _, keys @ ..] = path_params else {
            unreachable!("an item does not capture {path_params:?}: see Endpoint::find")
        };
        let body = RequestBody::new(header_flags, body).counted_in(&self.limiter.held_bytes);
        let mut api_request = ApiRequest { parts, header_flags, body, caller };
        let response = match self.limiter.try_acquire() {
            Ok(mut permit) => {
                self.handle_admitted_item(table, keys, &mut api_request, &mut permit, kind).await
            }
            Err(problem) => Err(problem),
        };
        api_request.body.discard();
        response.unwrap_or_else(|problem| {
            let problem = problem.for_method(&parts.method);
            problem.into_response().map(ResponseBody::from)
        })
    }

    async fn handle_admitted_item(
        &self,
        table: &str,
        keys: &[&str],
        api_request: &mut ApiRequest<'_>,
        permit: &mut RequestPermit<'_>,
        kind: &mut EndpointKind,
    ) -> Result<Response<ResponseBody>, Problem> {
        let table = items::resolve_table(&self.node, table)?;
        if let ([partition_key], true) = (keys, table.definition.sort_keys)
            && matches!(api_request.parts.method, Method::GET | Method::HEAD)
        {
            *kind = Endpoint::SCAN.metrics_kind(&api_request.parts.method);
            let key = Some(*partition_key);
            let scan_future = scans::handle_scan(
                &self.node,
                (self.scan_limiter(api_request.parts), permit),
                table,
                key,
                api_request.parts,
                api_request.caller,
            );
            // Box the scan's future to keep the future of single-item requests small.
            return Box::pin(scan_future).await;
        }
        let is_write = !matches!(api_request.parts.method, Method::GET | Method::HEAD);
        let written_table = is_write.then(|| table.clone());
        let table_id = table.id;
        let result =
            items::handle(&self.node, &self.metrics, table, keys, api_request, permit).await;
        match &result {
            _ if is_write => {}
            Ok(response) => {
                permit.record_value(table_id, response.body().size_hint().lower() as usize)
            }
            Err(problem) if problem.code() == ErrorCode::NotFound => {
                permit.record_value(table_id, 0)
            }
            Err(_) => {}
        }
        let response = result?;
        if let Some(table) = written_table {
            write_checks::ensure_still_writable(&self.node, &table)?;
        }
        Ok(with_reservation(response, permit).map(ResponseBody::from))
    }

    /// Counts a buffered response until it is sent, or replaces it with an error if there is no memory.
    pub(crate) fn hold_response(&self, parts: &Parts, response: &mut Response<ResponseBody>) {
        let has_no_effect = parts.method.is_safe()
            || response.extensions().get::<NoEffect>().is_some()
            || response.status().is_client_error() && response.status() != StatusCode::CONFLICT;
        let ResponseBody::Buffered(body) = response.body_mut() else { return };
        let purpose = if has_no_effect { Purpose::Other } else { Purpose::WriteResponse };
        let problem = match self.limiter.held_bytes.attach(take_bytes(body), purpose) {
            Ok(bytes) => return *body = Full::new(bytes),
            Err(problem) if has_no_effect => problem,
            Err(problem) => problem.with_prefix("the response was dropped").with_unknown_outcome(),
        };
        *response = self.rejection_response(parts, problem).map(ResponseBody::from);
    }
}

/// In the extensions of a response, says that its request has changed nothing, whatever its method.
#[derive(Clone, Copy)]
pub struct NoEffect;

/// Keeps the memory that a request has reserved for a large item until its response is sent.
pub(crate) fn with_reservation(
    mut response: Response<Body>,
    permit: &mut RequestPermit<'_>,
) -> Response<Body> {
    if !permit.reservation.is_empty() {
        let bytes = take_bytes(response.body_mut());
        *response.body_mut() = Full::new(mem::take(&mut permit.reservation).attach_to(bytes));
    }
    response
}

fn take_bytes(body: &mut Body) -> Bytes {
    let frame = body.frame().now_or_never().flatten();
    frame.and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default()
}
