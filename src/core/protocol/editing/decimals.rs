//! Keeps the media type parameter `numbers=decimal` of a JSON document.
//!
//! With the parameter, a client parses the numbers as decimals instead of floats. A plain value keeps
//! it in its media type, but a document's type is that of its module's view. A write therefore carries
//! the parameter in its [body](DocumentBody), and the stored version in its own media type.
//!
//! Guarantees: once a write or a converted value has the parameter, the item has it until it is deleted.

use super::documents::DocumentBody;
use crate::effect::{ModuleRequest, ModuleSibling};

/// The media type of the view of a document with the parameter.
pub const VIEW_CONTENT_TYPE: &str = "application/json; numbers=decimal";
/// The media type of its state.
pub(crate) const STATE_CONTENT_TYPE: &str = "application/octet-stream; numbers=decimal";

/// Returns whether a media type has the parameter. As in RFC 9110, its name is case-insensitive, and
/// its value may be quoted.
pub fn is_declared_in(content_type: &str) -> bool {
    let mut parameters = content_type.split(';').skip(1);
    parameters.any(|parameter| match parameter.trim().split_once('=') {
        Some((name, "decimal" | "\"decimal\"")) => name.eq_ignore_ascii_case("numbers"),
        _ => false,
    })
}

/// Returns whether one of a document's siblings has the parameter.
pub(crate) fn is_stored_in(siblings: &[ModuleSibling]) -> bool {
    siblings.iter().any(|sibling| is_declared_in(&sibling.version.content_type))
}

/// Returns whether the document that results from a module call has the parameter.
pub fn applies_to(request: &ModuleRequest) -> bool {
    let operation = request.operation.as_ref();
    operation.is_some_and(|operation| DocumentBody::decode(&operation.body).has_decimals)
        || is_stored_in(&request.siblings)
}
