//! The `json_schema` table setting: a JSON Schema that written values must match.
//!
//! The evaluator is kinfold's own, because no library can be stopped at a deterministic budget. A
//! property test compares its verdicts with a library's.
//!
//! Guarantees: no other document is ever loaded. The time, memory and stack depth of a validation
//! are bounded, and its result is the same on every node.
//!
//! A schema that any release accepted must stay valid, so no limit or syntax check here may become
//! stricter. Exempting the catalog would not do: stored schemas return as new ones through config files,
//! backups and replication. Add a compatibility warning instead.

mod analysis;
mod compile;
mod dialects;
mod evaluate;
mod failure;
mod graph;
mod instance;
mod numbers;
mod patterns;
mod references;
mod samples;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

use self::evaluate::{Budget, STEP_COST, Stop};
use self::graph::Graph;

/// Maximum size of a schema as compact JSON. Schemas are gossiped with the catalog.
pub const MAX_JSON_SCHEMA_BYTES: usize = 64 << 10;
/// Maximum nesting depth of a schema document, which is compiled recursively.
const MAX_DOCUMENT_DEPTH: usize = 64;
/// The budget of one validation. It bounds how long the validations of other tables wait.
const MAX_COST: usize = STEP_COST << 22;
/// The limits of a cheap validation, which takes about as long as a write without one.
const MAX_CHEAP_COST: usize = STEP_COST << 10;
pub(super) const MAX_CHEAP_BYTES: usize = 4 << 10;

/// A JSON Schema. It is compiled on first use, so that decoding a catalog stays cheap.
#[derive(Clone)]
pub struct JsonSchema(Arc<SharedSchema>);

struct SharedSchema {
    document: Value,
    size_bytes: usize,
    compiled: OnceLock<Result<Graph, String>>,
}

impl JsonSchema {
    /// Returns the size of the schema as compact JSON.
    pub fn size_bytes(&self) -> usize {
        self.0.size_bytes
    }

    /// Returns why the schema is invalid, or `None` if it is valid.
    pub fn compile_error(&self) -> Option<&str> {
        self.compiled().as_ref().err().map(String::as_str)
    }

    /// Returns warnings about unknown keywords, a schema that enforces nothing, and compatibility.
    pub fn warnings(&self) -> &[String] {
        self.compiled().as_ref().map_or(&[], |graph| &graph.warnings)
    }

    /// Returns warnings about the parts of a stored schema that another release reads differently.
    /// Compiles the schema, but does not keep it in memory, because its table may be idle.
    ///
    /// # Errors
    ///
    /// Returns why the schema is invalid.
    pub fn audit(&self) -> Result<Vec<String>, String> {
        match self.0.compiled.get() {
            Some(compiled) => compiled.as_ref().map(compatibility_warnings).map_err(String::clone),
            None => self.compile().map(|graph| compatibility_warnings(&graph)),
        }
    }

    /// Returns whether the schema has been compiled, which can take much longer than a validation.
    pub(super) fn is_compiled(&self) -> bool {
        self.0.compiled.get().is_some()
    }

    /// Validates a JSON text. This can take a second.
    ///
    /// # Errors
    ///
    /// Returns a message for the client, with the JSON pointer and keyword of the first failure.
    pub fn check(&self, json: &[u8]) -> Result<(), String> {
        self.check_within(json, MAX_COST).unwrap_or_else(|place| {
            Err(format!(
                "the value is too complex to validate against json_schema: the limit was reached in \
                 {place}; write a smaller value, or simplify the schema"
            ))
        })
    }

    /// Returns whether `json` violates no keyword by more than `previous` does. So it is valid if
    /// `previous` is. Returns false if either is not JSON or too complex. This can take two seconds.
    pub fn is_no_worse(&self, json: &[u8], previous: &[u8]) -> bool {
        let violations = |json| {
            let (graph, value) = (self.compiled().as_ref().ok()?, instance::parse(json).ok()?);
            evaluate::measure(graph, json, &value, Budget(MAX_COST))
        };
        violations(json).zip(violations(previous)).is_some_and(|(new, old)| {
            new.iter().all(|(keyword, size)| old.get(keyword).is_some_and(|old| size <= old))
        })
    }

    /// Like [`JsonSchema::check`], but returns `None` instead of delaying the caller.
    pub(super) fn check_if_cheap(&self, json: &[u8]) -> Option<Result<(), String>> {
        (json.len() <= MAX_CHEAP_BYTES).then(|| self.check_within(json, MAX_CHEAP_COST))?.ok()
    }

    /// Fails with the place at which the validation would exceed `max_cost`.
    fn check_within(&self, json: &[u8], max_cost: usize) -> Result<Result<(), String>, String> {
        let (graph, value) = match (self.compiled(), instance::parse(json)) {
            (Ok(graph), Ok(value)) => (graph, value),
            (Err(error), _) => return Ok(Err(format!("json_schema is invalid: {error}"))),
            (_, Err(error)) => {
                return Ok(Err(format!("json_schema requires a JSON value: {error}")));
            }
        };
        match evaluate::evaluate(graph, json, &value, Budget(max_cost)) {
            Ok(()) => Ok(Ok(())),
            Err(Stop::Invalid(failure)) => Ok(Err(failure.describe(&value))),
            Err(Stop::TooComplex(keyword)) => {
                Err(keyword.map_or_else(|| "its root".to_owned(), |keyword| keyword.place(&value)))
            }
        }
    }

    /// Tries to generate a small JSON text that matches the schema. `below` returns a random number
    /// below its argument.
    pub fn sample(&self, below: &mut dyn FnMut(usize) -> usize) -> Option<String> {
        let json = samples::generate(self.compiled().as_ref().ok()?, below)?.to_string();
        self.check_within(json.as_bytes(), 16 * MAX_CHEAP_COST).ok()?.is_ok().then_some(json)
    }

    fn compiled(&self) -> &Result<Graph, String> {
        self.0.compiled.get_or_init(|| self.compile())
    }

    fn compile(&self) -> Result<Graph, String> {
        let SharedSchema { document, size_bytes, .. } = &*self.0;
        if *size_bytes > MAX_JSON_SCHEMA_BYTES {
            return Err(format!("the schema has {size_bytes} bytes, and the limit is 64 KiB"));
        }
        if nesting_depth(document) > MAX_DOCUMENT_DEPTH {
            return Err(format!("the schema is nested more than {MAX_DOCUMENT_DEPTH} levels"));
        }
        let mut graph = compile::compile(document)?;
        graph.warnings.extend(compatibility_warnings(&graph));
        Ok(graph)
    }
}

fn compatibility_warnings(graph: &Graph) -> Vec<String> {
    let warnings = graph.compatibility_warnings.iter();
    warnings.map(|(warning, detail)| format!("json_schema {warning} ({detail})")).collect()
}

fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(nesting_depth).max().unwrap_or(0),
        _ => 0,
    }
}

impl From<Value> for JsonSchema {
    fn from(document: Value) -> Self {
        let size_bytes = document.to_string().len();
        JsonSchema(Arc::new(SharedSchema { document, size_bytes, compiled: OnceLock::new() }))
    }
}

impl PartialEq for JsonSchema {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.document == other.0.document
    }
}

impl Eq for JsonSchema {}

impl fmt::Debug for JsonSchema {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0.document)
    }
}

impl Serialize for JsonSchema {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.document.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for JsonSchema {
    /// Also accepts a string that holds the document, because TOML cannot express `null`.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let document = match Value::deserialize(deserializer)? {
            Value::String(json) => serde_json::from_str(&json).map_err(|error| {
                de::Error::custom(format_args!("the schema is not JSON: {error}"))
            })?,
            document => document,
        };
        match document {
            Value::Object(_) | Value::Bool(_) => Ok(document.into()),
            _ => Err(de::Error::custom("a JSON Schema is an object or a boolean")),
        }
    }
}
