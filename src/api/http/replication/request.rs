//! Parses the body of `PUT /v1/replications/{name}`.
//!
//! Guarantees: no error quotes the key, or a URL with credentials.

use kinfold_cluster::access::KeyError;
use kinfold_cluster::catalog::{MAX_TABLES, table_spec};
use kinfold_replication::setup::ReplicationRequest;
use kinfold_replication::source::SourceConfig;
use serde_json::{Map, Value};

use super::invalid;
use crate::path;
use crate::problem::Problem;

/// Maximum number of source URLs. A request to an unreachable source tries each of them.
const MAX_URLS: usize = 32;
/// Maximum length of a URL: the longest host name, and a path prefix.
const MAX_URL_BYTES: usize = 512;
/// Maximum size of `ca`, which fits dozens of certificates.
const MAX_CA_BYTES: usize = 64 << 10;

/// Validates a request body without contacting the source.
pub fn parse(mut body: Map<String, Value>) -> Result<ReplicationRequest, Problem> {
    let from = take_list(&mut body, "from", MAX_URLS)?;
    let tables = take_list(&mut body, "tables", MAX_TABLES)?;
    let key = take_text(&mut body, "key")?.map(|key| key.trim().parse()).transpose();
    let key = key.map_err(|error: KeyError| invalid(format_args!("key: {error}")))?;
    let ca = take_text(&mut body, "ca")?;
    if let Some(field) = body.keys().next() {
        let field = path::truncate(field);
        return Err(invalid(format_args!(
            "unknown field {field:?}; the fields are from, tables, key and ca"
        )));
    }
    if from.iter().any(|url| url.contains(['@', '?', '#']) || url.len() > MAX_URL_BYTES) {
        return Err(invalid(format_args!(
            "from: a URL has at most {MAX_URL_BYTES} bytes, and no credentials, query or \
             fragment"
        )));
    }
    if !tables.iter().all(|table| table_spec::is_valid_long_name(table)) {
        return Err(invalid(format_args!("tables: a name has {}", table_spec::NAME_RULE)));
    }
    // Responses include `ca`, so it must not contain a secret.
    if ca.as_ref().is_some_and(|ca| ca.len() > MAX_CA_BYTES || ca.contains("PRIVATE KEY")) {
        return Err(invalid(format_args!(
            "ca: expected at most {MAX_CA_BYTES} bytes of PEM certificates, without a \
             private key"
        )));
    }
    Ok(ReplicationRequest { source: SourceConfig { urls: from, key, ca, first_url: 0 }, tables })
}

/// Removes a required list of strings from the body, and discards its duplicates.
fn take_list(
    body: &mut Map<String, Value>,
    field: &str,
    max: usize,
) -> Result<Vec<String>, Problem> {
    let list = body.remove(field).and_then(|list| serde_json::from_value::<Vec<String>>(list).ok());
    let mut list = list
        .filter(|list| (1..=max).contains(&list.len()))
        .ok_or_else(|| invalid(format_args!("{field}: expected an array of 1 to {max} strings")))?;
    let mut seen = std::collections::BTreeSet::new();
    list.retain(|text| seen.insert(text.clone()));
    Ok(list)
}

/// Removes an optional string from the body.
fn take_text(body: &mut Map<String, Value>, field: &str) -> Result<Option<String>, Problem> {
    serde_json::from_value(body.remove(field).unwrap_or_default())
        .map_err(|_| invalid(format_args!("{field}: expected a string")))
}
