//! The paths of the API, for nodes and clients.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// The characters that are not encoded in a path segment. Dots are encoded, since a segment `..`
/// would mean the parent.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');

/// Percent-encodes bytes as one segment of a path.
pub fn segment(bytes: &[u8]) -> String {
    percent_encode(bytes, PLAIN).to_string()
}

/// The path of an item.
pub fn item_path(table: &str, partition_key: &[u8], sort_key: Option<&[u8]>) -> String {
    let mut path =
        format!("/v1/tables/{}/items/{}", segment(table.as_bytes()), segment(partition_key));
    if let Some(sort_key) = sort_key {
        path.push('/');
        path.push_str(&segment(sort_key));
    }
    path
}
