//! `POST /v1/tables/{table}/records`: reads a strict table's raw history records, for backups.
//!
//! With an empty body, it returns a [`HistoryWatermark`]. With a JSON array of one position per
//! Raft group, it returns each group's later records. Responses are postcard-encoded and unstable,
//! so `kinfold backup` must match the nodes' release. Other consumers should use
//! `changes?every=true`.

use hyper::Response;
use kinfold_causality::format;
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::request::Version;
use serde::{Deserialize, Serialize};

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::problem::{ErrorCode, Problem};
use crate::{Api, ApiRequest, ApiResult, Body, items};

/// Maximum request body size, enough for one history position per partition at the maximum
/// partition count.
const MAX_BODY_BYTES: u64 = 2 << 20;
/// The format version of the records in a response, which `kinfold backup` 0.3 and later can read.
pub const RECORDS_FORMAT_VERSION: u32 = 5;

/// A position in a table's change history that includes every write that was visible before the
/// watermark was requested.
#[derive(Debug, Serialize, Deserialize)]
pub struct HistoryWatermark {
    /// The storage key prefix under which the table's history records are stored.
    pub key_prefix: KeyPrefix,
    /// The end of the history in each Raft group.
    pub end_positions: Vec<Version>,
    /// The history has every change after this time, in microseconds since the Unix epoch.
    pub complete_since_us: u64,
}

impl Endpoint {
    /// Reads a table's history records for a backup.
    pub const HISTORY_RECORDS: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| auth.authorize_copy()),
        metric_label: "copies",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle(api, path_params[0], request))
        }),
        paths: &[("/v1/tables/{table}/records", "")],
    };
}

async fn handle(api: &Api, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let (node, permit) = (&api.node, api.background_limiter.try_acquire()?);
    let table = items::resolve_table(node, name)?;
    let history = derivations::recorded_history(&table);
    let history = history
        .ok_or_else(|| Problem::new(ErrorCode::ChangeFeedDisabled, "the table keeps no history"))?;
    let (key_prefix, body) =
        (history.key_prefix, permit.read_body(&mut request.body, MAX_BODY_BYTES).await?);
    let bytes = match serde_json::from_slice::<Vec<Option<Version>>>(&body) {
        Ok(positions) => format::encode(
            &node.strict().read_history_records(&table, key_prefix, &positions).await?,
            RECORDS_FORMAT_VERSION,
        ),
        Err(_) if body.is_empty() => {
            let end_positions = node.strict().history_barrier(&table, key_prefix).await?;
            let complete_since_us = node.strict().history_complete_since_us(&table).await?;
            let watermark = HistoryWatermark { key_prefix, end_positions, complete_since_us };
            format::encode(&watermark, RECORDS_FORMAT_VERSION)
        }
        Err(error) => return Err(Problem::bad_request(error)),
    };
    let response = Response::new(Body::from(bytes.expect("history records are serializable")));
    Ok(response)
}
