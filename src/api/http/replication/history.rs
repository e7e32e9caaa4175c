//! `POST /v1/tables/{table}/replication/history`: serves a [`PullRequest`] of a standby.

use hyper::Response;
use kinfold_replication::standby;
use kinfold_strict::standby::messages::PullRequest;

use crate::access::RequiredPermission;
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::problem::Problem;
use crate::{Api, ApiRequest, ApiResult, Body, items};

/// Maximum request size, enough for a position and a scan cursor at the maximum partition count.
const MAX_BODY_BYTES: u64 = 2 << 20;

impl Endpoint {
    /// Returns a strict table's items and history records to a standby.
    pub const STANDBY_SOURCE: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| auth.authorize_copy()),
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle(api, path_params[0], request))
        }),
        paths: &[("/v1/tables/{table}/replication/history", "")],
    };
}

async fn handle(api: &Api, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let (node, permit) = (&api.node, api.background_limiter.try_acquire()?);
    let table = items::resolve_table(node, name)?;
    let body = permit.read_body(&mut request.body, MAX_BODY_BYTES).await?;
    let pull = postcard::from_bytes::<PullRequest>(&body).ok();
    let pull = pull.filter(|pull| pull.is_well_formed(node.cluster.partition_count()));
    let pull = pull.ok_or_else(|| {
        Problem::bad_request("the body is not a standby's request for this cluster")
    })?;
    // A node that is not ready must not serve a standby.
    node.replication.cluster_id()?;
    let rate_limits = RateLimitScope::for_background_work(request.caller, &table);
    rate_limits.admit(node, usage::SINGLE_READ)?;
    let page = standby::export(node, &table, pull).await?;
    let bytes = postcard::to_vec(&page).expect("a response encodes into memory");
    rate_limits.charge(node, usage::for_page(page.records.len() + page.items.len(), bytes.len()));
    let response = Response::new(Body::from(bytes));
    Ok(response)
}
