//! Keeps the media type parameter `numbers=decimal` of a JSON document.
//!
//! With the parameter, a client parses the numbers as decimals instead of floats. A plain value keeps
//! it in its media type, but a document's type is that of its module's view. A write therefore carries
//! the parameter as a prefix of its body, and the stored version in its own media type.
//!
//! Guarantees: once a write or a converted value has the parameter, the item has it until it is deleted.

use bytes::Bytes;

use crate::effect::{ModuleRequest, ModuleSibling};

/// The media type of the view of a document with the parameter.
pub const VIEW_CONTENT_TYPE: &str = "application/json; numbers=decimal";
/// The media type of its state.
pub(crate) const STATE_CONTENT_TYPE: &str = "application/octet-stream; numbers=decimal";
/// Precedes the [format](super::documents::BodyFormat) of a body. No JSON text starts with it.
const PREFIX: u8 = 0xf9;

/// Returns whether a media type has the parameter. As in RFC 9110, its name is case-insensitive, and
/// its value may be quoted.
pub fn is_declared_in(content_type: &str) -> bool {
    let mut parameters = content_type.split(';').skip(1);
    parameters.any(|parameter| match parameter.trim().split_once('=') {
        Some((name, "decimal" | "\"decimal\"")) => name.eq_ignore_ascii_case("numbers"),
        _ => false,
    })
}

/// Returns the body of a write that has the parameter.
pub fn add_prefix(body: &[u8]) -> Bytes {
    [&[PREFIX], body].concat().into()
}

/// Returns the body of a write without the prefix, if it has one.
pub fn strip_prefix(body: &[u8]) -> &[u8] {
    body.strip_prefix(&[PREFIX]).unwrap_or(body)
}

/// Returns whether one of a document's siblings has the parameter.
pub(crate) fn is_stored_in(siblings: &[ModuleSibling]) -> bool {
    siblings.iter().any(|sibling| is_declared_in(&sibling.version.content_type))
}

/// Returns whether the document that results from a module call has the parameter.
pub fn applies_to(request: &ModuleRequest) -> bool {
    let operation = request.operation.as_ref();
    operation.is_some_and(|operation| operation.body.starts_with(&[PREFIX]))
        || is_stored_in(&request.siblings)
}
