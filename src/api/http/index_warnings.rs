//! Warns about an operation whose module returns a value that indexes skip, because it is not JSON.
//! A client's own value is [rejected](crate::indexes::check_value) instead.

use std::borrow::Cow;

use hyper::Response;
use hyper::header::HeaderValue;
use kinfold_cluster::catalog::Table;
use kinfold_strict::request::{Response as NodeResponse, WriteOutcome};

use crate::{Body, headers, indexes};

const WRONG_VIEW: &str = "not_indexed: the table's indexes skip this item because its data type \
    does not return JSON; change the module to return application/json";

/// Returns the warning for the value that an operation produced, if `result` includes that value.
pub(crate) fn for_operation(table: &Table, result: &NodeResponse) -> Option<&'static str> {
    let (value, content_type) = written_value(result)?;
    indexes::check_put(table, value, content_type).err().map(|_| WRONG_VIEW)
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
