//! Turns the body of a request into the operation that a table's module receives.

use std::borrow::Cow;

use bytes::Bytes;
use kinfold_cluster::catalog::Table;
use kinfold_protocol::editing::decimals;
use kinfold_protocol::editing::documents::{BodyFormat, DocumentBody};
use kinfold_protocol::format::operation_body::reject_reserved_prefix;
use serde::Deserialize;

use super::removals;
use crate::json_body;
use crate::problem::Problem;

/// A checked body.
pub struct OperationBody {
    /// What the module receives.
    pub operation: Bytes,
    /// What must be the same in a retry: the operation without the parameters of its media type.
    pub fingerprint: Bytes,
}

impl OperationBody {
    /// Returns the operation for a PUT of a whole document to an eventual table.
    pub fn of_document(body: Bytes, content_type: &str) -> Result<Bytes, Problem> {
        let body = json_body::strip_operation_bom(&body).map_or(body, Bytes::from);
        let has_decimals = decimals::is_declared_in(content_type);
        Ok(DocumentBody { format: None, has_decimals, json: &body }.encode()?)
    }

    /// Checks a body with this media type. Only a write to a document has a `format`.
    pub fn new(
        table: &Table,
        (body, content_type): (Bytes, &str),
        format: Option<BodyFormat>,
    ) -> Result<Self, Problem> {
        let body = json_body::strip_operation_bom(&body).map_or(body, Bytes::from);
        if !table.has_documents() {
            if removals::are_supported(table) {
                reject_reserved_prefix(&body)?;
            }
            return Ok(OperationBody { operation: body.clone(), fingerprint: body });
        }
        let may_be_json_patch = matches!(format, None | Some(BodyFormat::JsonPatch));
        if may_be_json_patch && !table.definition.is_strict() {
            reject_test(&body)?;
        }
        let encode = |has_decimals| DocumentBody { format, has_decimals, json: &body }.encode();
        let fingerprint = encode(false)?;
        let has_decimals = decimals::is_declared_in(content_type);
        let operation = if has_decimals { encode(true)? } else { fingerprint.clone() };
        Ok(OperationBody { operation, fingerprint })
    }
}

/// Fails if a JSON Patch has the operation `test`. The module rejects a malformed one.
fn reject_test(patch: &[u8]) -> Result<(), Problem> {
    #[derive(Deserialize)]
    struct Operation<'a> {
        #[serde(borrow)]
        op: Cow<'a, str>,
    }

    let operations: Vec<Operation<'_>> = serde_json::from_slice(patch).unwrap_or_default();
    match operations.iter().position(|operation| operation.op == "test") {
        None => Ok(()),
        Some(index) => Err(Problem::bad_request(format_args!(
            "operation {index} of the patch: test is not supported in eventual tables, where two \
             clients can both pass it. Tables with consistency = \"strict\" take test"
        ))),
    }
}
