//! URL path construction, shared by nodes and clients.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// Characters to percent-encode in a path segment. Includes `.`, so that the key `..` is not read
/// as a parent path.
const SEGMENT_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');

/// Percent-encodes bytes as one segment of a path.
pub fn segment(bytes: &[u8]) -> String {
    percent_encode(bytes, SEGMENT_ENCODE_SET).to_string()
}

/// Returns the URL path of an item.
pub fn item_path(table: &str, partition_key: &[u8], sort_key: Option<&[u8]>) -> String {
    let mut path =
        format!("/v1/tables/{}/items/{}", segment(table.as_bytes()), segment(partition_key));
    if let Some(sort_key) = sort_key {
        path.push('/');
        path.push_str(&segment(sort_key));
    }
    path
}
