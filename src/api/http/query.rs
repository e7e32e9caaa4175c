//! Strict parsing of query parameters.
//!
//! Unknown, repeated and undecodable parameters are rejected with an error that names them.

use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::catalog::table_spec::parse_quorum_size;

use crate::path;
use crate::problem::{ErrorCode, Problem};

/// Default timeout for reaching a quorum. It allows for a hedged request and a retry on a busy
/// host, and is below typical client timeouts of 10 s or more.
pub const DEFAULT_TIMEOUT_MS: u64 = 5_000;
/// Default timeout for a table or reconciler change, which includes the time for nodes to fetch and
/// compile a module.
pub const DEFAULT_CHANGE_TIMEOUT_MS: u64 = 10_000;
/// Maximum timeout that a client may request. A waiting request holds its value in memory.
pub const MAX_TIMEOUT_MS: u64 = 60_000;

/// The decoded query parameters of a request.
#[derive(Debug)]
pub struct Query(Vec<(String, Vec<u8>)>);

/// Query parameters that hold raw key bytes. All other parameters must be UTF-8.
const BINARY_PARAMS: [&str; 4] = ["partition_key", "prefix", "start", "end"];

/// Query parameters in which `+` is a space, as HTML forms and URL libraries encode it. In a key, it
/// is a plus sign.
const FORM_ENCODED_PARAMS: [&str; 2] = ["filter", "params"];

impl Query {
    /// Parses a query string, rejecting parameters that are not in `allowed`.
    pub fn parse(query: Option<&str>, allowed: &[&str]) -> Result<Self, Problem> {
        let mut parameters: Vec<(String, Vec<u8>)> = Vec::new();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = decode_text(name)?;
            let value = if FORM_ENCODED_PARAMS.contains(&name.as_str()) {
                path::decode(&value.replace('+', "%20"))?.into_owned()
            } else {
                path::decode(value)?.into_owned()
            };
            if !allowed.contains(&name.as_str()) {
                let allowed = match allowed {
                    [] => "this endpoint has no parameters".to_owned(),
                    names => format!("allowed parameters: {}", names.join(", ")),
                };
                return Err(Problem::bad_request(format_args!(
                    "the parameter {:?} is unknown; {allowed}",
                    path::truncate(&name)
                ))
                .with_field("unknown_parameter", path::truncate(&name).into()));
            }
            if parameters.iter().any(|(existing, _)| *existing == name) {
                return Err(Problem::bad_request(format_args!(
                    "the parameter {name:?} is given twice"
                )));
            }
            if !BINARY_PARAMS.contains(&name.as_str()) && std::str::from_utf8(&value).is_err() {
                return Err(invalid_utf8_error());
            }
            parameters.push((name, value));
        }
        Ok(Query(parameters))
    }

    /// Returns a parameter as text, or `None` if it is absent or not UTF-8.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.bytes(name).and_then(|value| std::str::from_utf8(value).ok())
    }

    /// Returns a parameter's decoded bytes, or `None` if it is absent.
    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        let mut existing = self.0.iter();
        let (_, value) = existing.find(|(existing, _)| existing == name)?;
        Some(value)
    }

    /// Parses the `timeout_ms` parameter, which defaults to `default_ms`.
    pub fn timeout_ms(&self, default_ms: u64) -> Result<u64, Problem> {
        let Some(text) = self.get("timeout_ms") else {
            return Ok(default_ms);
        };
        parse_u64(text).filter(|ms| (1..=MAX_TIMEOUT_MS).contains(ms)).ok_or_else(|| {
            Problem::bad_request(format_args!(
                "timeout_ms is {:?}; expected 1..={MAX_TIMEOUT_MS}",
                path::truncate(text)
            ))
        })
    }

    /// Parses a boolean parameter, which defaults to false.
    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(Problem::bad_request(format_args!(
                "{name} is {:?}; expected true or false",
                path::truncate(other)
            ))),
        }
    }
}

/// Parses a decimal number. Returns `None` for anything but digits; `str::parse` would also accept
/// a sign.
pub fn parse_u64(text: &str) -> Option<u64> {
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    is_digits.then(|| text.parse().ok()).flatten()
}

fn decode_text(raw: &str) -> Result<String, Problem> {
    path::decode_string(raw)?.ok_or_else(invalid_utf8_error)
}

fn invalid_utf8_error() -> Problem {
    Problem::bad_request("a query parameter is not UTF-8")
}

/// A request's read and write quorums, strict or sloppy mode, and timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuorumOptions {
    pub r: u32,
    pub w: u32,
    pub strict: bool,
    pub timeout_ms: u64,
}

impl QuorumOptions {
    /// The query parameters that set quorum options.
    pub const PARAMETERS: [&'static str; 4] = ["r", "w", "quorum", "timeout_ms"];

    /// Parses quorum options from a query, defaulting to the table's settings.
    pub fn from_query(query: &Query, table: &TableDefinition) -> Result<Self, Problem> {
        let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
        Self::from_params(|name| query.get(name), timeout_ms, table)
    }

    /// Parses quorum options from the parameter lookup `get`, defaulting to the table's settings.
    pub fn from_params<'a>(
        get: impl Fn(&str) -> Option<&'a str>,
        timeout_ms: u64,
        table: &TableDefinition,
    ) -> Result<Self, Problem> {
        let n = table.n;
        let resolve_size = |name: &str, default: kinfold_cluster::catalog::QuorumSize| {
            let Some(text) = get(name) else {
                // Use the table's default quorum, or all N replicas if that default is invalid.
                // Validation at table creation should rule out an invalid default.
                return Ok(default.resolve(n).unwrap_or(n));
            };
            parse_quorum_size(text).and_then(|size| size.resolve(n)).ok_or_else(|| {
                Problem::new(
                    ErrorCode::InvalidQuorum,
                    format_args!(
                        "{name} is {:?}; in this table it must be 1..={n}, quorum or all",
                        path::truncate(text)
                    ),
                )
            })
        };
        let strict = match get("quorum") {
            None => table.strict,
            Some("strict") => true,
            Some("sloppy") => false,
            Some(other) => {
                return Err(Problem::new(
                    ErrorCode::InvalidQuorum,
                    format_args!(
                        "quorum is {:?}; expected sloppy or strict",
                        path::truncate(other)
                    ),
                ));
            }
        };
        Ok(QuorumOptions {
            r: resolve_size("r", table.r)?,
            w: resolve_size("w", table.w)?,
            strict,
            timeout_ms,
        })
    }
}
