//! `POST /v1/tables/{table}/replication/items`: lists and sends the items of an eventual table to a
//! destination cluster. See [`wire`] for the bodies.

use bytes::Bytes;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use kinfold_protocol::replication::{SourceRequest, SourceResponse, wire};
use kinfold_replication::description::no_change_feed;

use crate::access::RequiredPermission;
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::dispatch::NoEffect;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::problem::{ErrorCode, Problem};
use crate::{Api, ApiRequest, ApiResult, Body, headers, items};

/// Maximum request size. A fetch can contain the causal context of the largest item.
const MAX_BODY_BYTES: u64 = 64 << 20;

impl Endpoint {
    /// Serves the items of an eventual table to a destination cluster.
    pub const REPLICATION_ITEMS: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| auth.authorize_copy()),
        metric_label: "replication_items",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle(api, path_params[0], request))
        }),
        paths: &[("/v1/tables/{table}/replication/items", "")],
    };
}

async fn handle(api: &Api, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let node = &api.node;
    let table = items::resolve_table(node, name)?;
    if table.definition.is_strict() {
        return Err(Problem::bad_request("a strict table is replicated from its history"));
    }
    table
        .definition
        .changes
        .ok_or_else(|| Problem::new(ErrorCode::ChangeFeedDisabled, no_change_feed(&table.name)))?;
    headers::require_content_type(&request.parts.headers, &[wire::MEDIA_TYPE])?;
    let rate_limits = RateLimitScope::for_background_work(request.caller, &table);
    rate_limits.admit(node, usage::SINGLE_READ)?;
    // Every replicated table polls, so the limit for background requests would be too low.
    let permit = api.limiter.try_acquire()?;
    let body = permit.read_body(&mut request.body, MAX_BODY_BYTES).await?;
    let site = node.replication.site(table.id)?;
    let message = wire::decode::<SourceRequest>(&body)
        .filter(|message| message.is_well_formed(site.partitions))
        .ok_or_else(|| Problem::bad_request("the body is malformed, or needs a newer release"))?;
    let message = node.replication.export(site, message).await?;
    let format_version = super::description::stated_format(request.parts);
    let body = Bytes::from(wire::encode_for(&message, format_version.unwrap_or(0)));
    let count = match message {
        SourceResponse::Page { items, .. } => items.len(),
        SourceResponse::Sets(sets) => sets.len(),
    };
    rate_limits.charge(node, usage::for_page(count, body.len()));
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(wire::MEDIA_TYPE));
    response.extensions_mut().insert(NoEffect);
    Ok(response)
}
