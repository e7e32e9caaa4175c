//! What tables of JSON documents add to the item routes: PATCH, and the list of conflicts.

use hyper::Method;
use hyper::header::HeaderName;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_net::headers::{JSON_PATCH, MERGE_PATCH};
use kinfold_node::Node;

use kinfold_protocol::editing::documents::BodyFormat;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleTask};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::{read_request, render_with_module};

use crate::headers::JSON;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::siblings::views::ReadForm;
use crate::{ApiRequest, headers, write_checks};

const ACCEPT_PATCH: HeaderName = HeaderName::from_static("accept-patch");
const ADVICE: &str =
    "this needs a table of JSON documents; `kinfold table set NAME --reconciler json` creates one";

/// Checks that the table accepts this POST or PATCH. Returns the format of the body, or `None` if
/// the module chooses it by the body's shape.
pub fn check_operation(
    table: &Table,
    request: &ApiRequest<'_>,
) -> Result<Option<BodyFormat>, Problem> {
    if request.parts.method != Method::PATCH {
        return write_checks::ensure_accepts_operations(table).map(|()| None);
    }
    if !table.has_documents() {
        return Err(Problem::method_not_allowed(write_checks::allowed_methods(table), ADVICE));
    }
    let content_type = headers::request_content_type(&request.parts.headers)?.unwrap_or_default();
    match kinfold_net::headers::media_type(content_type) {
        given if given.eq_ignore_ascii_case(MERGE_PATCH) => Ok(Some(BodyFormat::MergePatch)),
        given if given.eq_ignore_ascii_case(JSON_PATCH) => Ok(Some(BodyFormat::JsonPatch)),
        given if given.eq_ignore_ascii_case(JSON) => Ok(None),
        _ => {
            let detail = format!(
                "the Content-Type of a PATCH is {MERGE_PATCH} for an object of new values, \
                 {JSON_PATCH} for an array of operations, or {JSON} for either"
            );
            let accepted =
                headers::sanitized_value(&format!("{MERGE_PATCH}, {JSON_PATCH}, {JSON}"));
            Err(Problem::new(ErrorCode::UnsupportedMediaType, detail)
                .with_header(ACCEPT_PATCH, accepted))
        }
    }
}

/// Returns whether a read has `view=conflicts`.
pub fn wants_conflicts(table: &Table, query: &Query) -> Result<bool, Problem> {
    match query.get("view") {
        None => Ok(false),
        Some("conflicts") if !table.has_documents() => {
            Err(Problem::bad_request(format_args!("view=conflicts: {ADVICE}")))
        }
        Some("conflicts")
            if ReadForm::from_query(query)? == ReadForm::Value && !query.flag("explain")? =>
        {
            Ok(true)
        }
        Some(_) => Err(Problem::bad_request(
            "the only view is view=conflicts, without siblings, states or explain",
        )),
    }
}

/// Converts the result of a raw read to one whose value lists the document's conflicts.
pub async fn read_conflicts(node: &Node, table: &Table, key: &ItemKey, raw: Response) -> Response {
    let (set, module) = match (raw, &table.module) {
        (Response::Siblings { set, .. }, Some(module)) => (set, module),
        (response, _) => return response,
    };
    let request =
        ModuleRequest { task: ModuleTask::Conflicts, ..read_request(table, key, module, &set) };
    match node.modules.call(request).await {
        ModuleResponse::Missing | ModuleResponse::Overloaded => {
            Response::Rejected(Rejection::Overloaded)
        }
        reply => render_with_module(table, key, set, |_| reply),
    }
}
