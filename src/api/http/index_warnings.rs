//! Warns about successful writes that secondary indexes skip because the value is not JSON.
//!
//! A JSON value that lacks an indexed field causes no warning, because indexes are sparse by design.
//! Clients recognize the warnings by the prefix `not_indexed`.

use std::borrow::Cow;

use hyper::Response;
use hyper::header::HeaderValue;
use kinfold_cluster::catalog::Table;
use kinfold_net::headers::is_json;
use kinfold_strict::request::{Response as NodeResponse, WriteOutcome};
use serde::de::IgnoredAny;

use crate::{Body, headers};

const WRONG_CONTENT_TYPE: &str = "not_indexed: the table's indexes skip this item because its \
    content type is not JSON; write it with the content type application/json";
const INVALID_JSON: &str = "not_indexed: the table's indexes skip this item because its value is \
    not valid JSON in UTF-8; correct the value and write it again";
const WRONG_VIEW: &str = "not_indexed: the table's indexes skip this item because its data type \
    does not return JSON; change the module to return application/json";

/// Returns the warning for a value that no index can contain, or `None` for a JSON value.
pub fn for_value(value: &[u8], content_type: &str) -> Option<&'static str> {
    if !is_json(content_type) {
        return Some(WRONG_CONTENT_TYPE);
    }
    let is_valid = std::str::from_utf8(value).is_ok_and(|text| {
        serde_json::from_str::<IgnoredAny>(text.trim_start_matches('\u{feff}')).is_ok()
    });
    (!is_valid).then_some(INVALID_JSON)
}

/// Returns the warning for a put, or `None` if the value is JSON or the table has no indexes.
pub(crate) fn for_put(table: &Table, value: &[u8], content_type: &str) -> Option<&'static str> {
    if table.definition.indexes.is_empty() { None } else { for_value(value, content_type) }
}

/// Returns the warning for the value that an operation produced, if `result` includes that value.
pub(crate) fn for_operation(table: &Table, result: &NodeResponse) -> Option<&'static str> {
    let (value, content_type) = written_value(result)?;
    for_put(table, value, content_type).map(|_| WRONG_VIEW)
}

/// Returns the value that a write produced and its media type, if `result` includes them.
pub(crate) fn written_value(result: &NodeResponse) -> Option<(&[u8], &str)> {
    match result {
        NodeResponse::Written {
            outcome: WriteOutcome::OperationApplied { value, content_type, .. },
            ..
        } => Some((value, content_type)),
        NodeResponse::Written { returned_item: Some(item), .. } => {
            Some((&item.value, &item.content_type))
        }
        _ => None,
    }
}

/// The text of a warning, in ASCII.
pub(crate) type Warning = Cow<'static, str>;

/// Adds warnings to a response as `Kinfold-Warning` headers, unless the request failed.
pub(crate) fn attach(
    mut response: Response<Body>,
    warnings: impl IntoIterator<Item = impl AsRef<str>>,
) -> Response<Body> {
    if response.status().is_success() || response.status().is_redirection() {
        for warning in warnings {
            let value =
                HeaderValue::from_str(warning.as_ref()).expect("a warning is printable ASCII");
            response.headers_mut().append(headers::WARNING, value);
        }
    }
    response
}
