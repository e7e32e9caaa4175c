//! Turns the body of a request into the operation that a table's module receives.

use bytes::Bytes;
use kinfold_cluster::catalog::Table;
use kinfold_protocol::editing::decimals;
use kinfold_protocol::editing::documents::{BodyFormat, DocumentBody};
use kinfold_protocol::format::operation_body::reject_reserved_prefix;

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
        let encode = |has_decimals| DocumentBody { format, has_decimals, json: &body }.encode();
        let fingerprint = encode(false)?;
        let has_decimals = decimals::is_declared_in(content_type);
        let operation = if has_decimals { encode(true)? } else { fingerprint.clone() };
        Ok(OperationBody { operation, fingerprint })
    }
}
