//! Query parameters: each must be known, and may occur only once.
//!
//! Promises: a parameter that the path does not have, a repeated one and one that cannot be decoded
//! are refused and named.

use super::path;
use super::problem::{Code, Problem};
use crate::protocol::catalog::TableDefinition;
use crate::table_spec::quorum_size;

/// How long a request waits for its quorum by default, in milliseconds: well above a hedge and a
/// retry on a busy machine, and below the time after which most clients give up (10 s and more).
pub const DEFAULT_TIMEOUT_MS: u64 = 5_000;
/// How long a change of a table or reconciler waits by default, in milliseconds: nodes that lack a
/// module fetch and compile it in that time.
pub const DEFAULT_CHANGE_TIMEOUT_MS: u64 = 10_000;
/// The longest wait that a client can ask for, in milliseconds: a request holds its value in memory
/// meanwhile.
pub const MAX_TIMEOUT_MS: u64 = 60_000;

/// The parameters of one request.
#[derive(Debug)]
pub struct Query(Vec<(String, Vec<u8>)>);

/// Parameters that are parts of keys, and may be any bytes; all others are text.
const BYTES: [&str; 3] = ["prefix", "start", "end"];

impl Query {
    /// Parses a query that may only have these parameters.
    pub fn parse(query: Option<&str>, known: &[&str]) -> Result<Self, Problem> {
        let mut parameters: Vec<(String, Vec<u8>)> = Vec::new();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let (name, value) = (text(name)?, path::decode(value)?.into_owned());
            if !known.contains(&name.as_str()) {
                let known = match known {
                    [] => "it takes none".to_owned(),
                    names => format!("it takes {}", names.join(", ")),
                };
                return Err(Problem::bad_request(format_args!(
                    "the parameter {:?} is not known here; {known}",
                    path::shorten(&name)
                )));
            }
            if parameters.iter().any(|(given, _)| *given == name) {
                return Err(Problem::bad_request(format_args!(
                    "the parameter {name:?} is given twice"
                )));
            }
            if !BYTES.contains(&name.as_str()) && std::str::from_utf8(&value).is_err() {
                return Err(not_text());
            }
            parameters.push((name, value));
        }
        Ok(Query(parameters))
    }

    /// The value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.bytes(name).and_then(|value| std::str::from_utf8(value).ok())
    }

    /// The value of a parameter that may be any bytes.
    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        let mut given = self.0.iter();
        let (_, value) = given.find(|(given, _)| given == name)?;
        Some(value)
    }

    /// How long the client wants to wait; `default_ms` if it does not say.
    pub fn timeout_ms(&self, default_ms: u64) -> Result<u64, Problem> {
        let Some(text) = self.get("timeout_ms") else {
            return Ok(default_ms);
        };
        number(text).filter(|ms| (1..=MAX_TIMEOUT_MS).contains(ms)).ok_or_else(|| {
            Problem::bad_request(format_args!(
                "timeout_ms is {:?}; it is 1..={MAX_TIMEOUT_MS}",
                path::shorten(text)
            ))
        })
    }

    /// A parameter that is `true` or `false`.
    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(Problem::bad_request(format_args!(
                "{name} is {:?}; it is true or false",
                path::shorten(other)
            ))),
        }
    }
}

/// A number that consists only of digits: `parse` would also accept a sign.
pub fn number(text: &str) -> Option<u64> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit());
    is_plain.then(|| text.parse().ok()).flatten()
}

fn text(raw: &str) -> Result<String, Problem> {
    path::name(raw)?.ok_or_else(not_text)
}

fn not_text() -> Problem {
    Problem::bad_request("a query parameter is not UTF-8")
}

/// How many replicas a request needs, and how long it waits for them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorum {
    pub r: u32,
    pub w: u32,
    pub strict: bool,
    pub timeout_ms: u64,
}

impl Quorum {
    /// The parameters that set a quorum.
    pub const PARAMETERS: [&'static str; 4] = ["r", "w", "quorum", "timeout_ms"];

    /// The quorum of a request; the table's settings where the request has none.
    pub fn of(query: &Query, table: &TableDefinition) -> Result<Self, Problem> {
        let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
        Self::said(|name| query.get(name), timeout_ms, table)
    }

    /// The quorum, from values that `get` returns.
    pub fn said<'a>(
        get: impl Fn(&str) -> Option<&'a str>,
        timeout_ms: u64,
        table: &TableDefinition,
    ) -> Result<Self, Problem> {
        let n = table.n;
        let count = |name: &str, default: crate::protocol::catalog::QuorumSize| {
            let Some(text) = get(name) else {
                // Definitions are checked when they are made. If an unchecked one came from
                // elsewhere, all replicas are the safe choice.
                return Ok(default.resolve(n).unwrap_or(n));
            };
            quorum_size(text).and_then(|size| size.resolve(n)).ok_or_else(|| {
                Problem::new(
                    Code::InvalidQuorum,
                    format_args!(
                        "{name} is {:?}; in this table it is 1..={n}, quorum or all",
                        path::shorten(text)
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
                    Code::InvalidQuorum,
                    format_args!("quorum is {:?}; it is sloppy or strict", path::shorten(other)),
                ));
            }
        };
        Ok(Quorum { r: count("r", table.r)?, w: count("w", table.w)?, strict, timeout_ms })
    }
}
