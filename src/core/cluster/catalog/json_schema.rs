//! The `json_schema` table setting: a JSON Schema (draft 2020-12) that written values must match.
//!
//! Guarantees: no other document is ever loaded. The time, memory and stack depth of a validation
//! are bounded, and its result is the same on every node.

mod cost;
mod instance;
mod patterns;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, OnceLock};

use boon::{Compiler, Draft, ErrorKind, SchemaIndex, Schemas, SchemeUrlLoader, ValidationError};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

use self::cost::CostModel;

/// Maximum size of a schema as compact JSON. Schemas are gossiped with the catalog.
pub const MAX_JSON_SCHEMA_BYTES: usize = 64 << 10;
/// Maximum nesting depth of a schema document, which is compiled recursively.
const MAX_DOCUMENT_DEPTH: usize = 64;
/// The base URL of a schema without `$id`.
const BASE_URL: &str = "kinfold:/json_schema";

/// A JSON Schema. It is compiled on first use, so that decoding a catalog stays cheap.
#[derive(Clone)]
pub struct JsonSchema(Arc<SharedSchema>);

struct SharedSchema {
    document: Value,
    size_bytes: usize,
    compiled: OnceLock<Result<CompiledSchema, String>>,
}

struct CompiledSchema {
    schemas: Schemas,
    root: SchemaIndex,
    cost_model: CostModel,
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

    /// Validates a JSON text.
    ///
    /// # Errors
    ///
    /// Returns a message for the client, with the JSON pointer and keyword of the first failure.
    pub fn check(&self, json: &[u8]) -> Result<(), String> {
        let compiled = self.compiled().as_ref();
        let compiled = compiled.map_err(|error| format!("json_schema is invalid: {error}"))?;
        let value = instance::parse(json)
            .map_err(|error| format!("json_schema requires a JSON value: {error}"))?;
        if !compiled.cost_model.is_within_limits(&value) {
            return Err("the value is too complex to validate against json_schema; write a \
                        smaller value, or simplify the schema"
                .to_owned());
        }
        let error = compiled.schemas.validate(&value, compiled.root).err();
        error.as_ref().and_then(first_failure).map_or(Ok(()), |failure| Err(describe(failure)))
    }

    fn compiled(&self) -> &Result<CompiledSchema, String> {
        self.0.compiled.get_or_init(|| {
            let SharedSchema { document, size_bytes, .. } = &*self.0;
            if *size_bytes > MAX_JSON_SCHEMA_BYTES {
                return Err(format!("the schema has {size_bytes} bytes, and the limit is 64 KiB"));
            }
            if nesting_depth(document) > MAX_DOCUMENT_DEPTH {
                return Err(format!("the schema is nested more than {MAX_DOCUMENT_DEPTH} levels"));
            }
            let cost_model = CostModel::new(document)?;
            let (mut compiler, mut schemas) = (Compiler::new(), Schemas::new());
            compiler.set_default_draft(Draft::V2020_12);
            // The default loader reads files. This one supports no URL scheme.
            compiler.use_loader(Box::new(SchemeUrlLoader::new()));
            compiler.add_resource(BASE_URL, document.clone()).map_err(describe_compile_error)?;
            let root = compiler.compile(BASE_URL, &mut schemas).map_err(describe_compile_error)?;
            Ok(CompiledSchema { schemas, root, cost_model })
        })
    }
}

fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(nesting_depth).max().unwrap_or(0),
        _ => 0,
    }
}

fn describe_compile_error(error: boon::CompileError) -> String {
    match &error {
        boon::CompileError::ValidationError { src, .. } => {
            let mut cause = src;
            while let Some(nested) = cause.causes.first() {
                cause = nested;
            }
            format!("the schema is invalid at \"{}\": {}", cause.instance_location, cause.kind)
        }
        // The library reports an oversized regular expression as a bug.
        boon::CompileError::Bug(cause) => format!("the schema cannot be compiled: {cause}"),
        _ => format!("{error:#}"),
    }
}

/// Returns the first failed keyword, or `None` if all failures are rounding errors of `multipleOf`.
/// The library divides binary floats, so that 19.99 would not be a multiple of 0.01.
fn first_failure<'e, 's, 'v>(
    error: &'e ValidationError<'s, 'v>,
) -> Option<&'e ValidationError<'s, 'v>> {
    let matching_branches =
        || error.causes.iter().filter(|cause| first_failure(cause).is_none()).count();
    let is_rounding_error = match &error.kind {
        ErrorKind::Group
        | ErrorKind::Schema { .. }
        | ErrorKind::Reference { .. }
        | ErrorKind::AllOf
            if !error.causes.is_empty() =>
        {
            return error.causes.iter().find_map(first_failure);
        }
        ErrorKind::AnyOf => matching_branches() > 0,
        ErrorKind::OneOf(None) => matching_branches() == 1,
        ErrorKind::MultipleOf { got, want } => {
            got.as_f64().zip(want.as_f64()).is_some_and(|(number, divisor)| {
                let quotient = (number / divisor).abs();
                divisor.fract() != 0.0
                    && (quotient - quotient.round()).abs() <= 2.0 * f64::EPSILON * quotient
            })
        }
        _ => false,
    };
    (!is_rounding_error).then_some(error)
}

fn describe(failure: &ValidationError<'_, '_>) -> String {
    let keyword = match (&failure.kind, failure.kind.keyword_path()) {
        // The library misspells this keyword.
        (ErrorKind::AdditionalProperties { .. }, _) => "additionalProperties",
        (_, Some(path)) => path.keyword,
        // A `false` schema has no keyword, so report its location.
        (_, None) => failure.schema_url.trim_start_matches(BASE_URL),
    };
    let ValidationError { instance_location, kind, .. } = failure;
    format!("the value at \"{instance_location}\" fails the json_schema keyword {keyword}: {kind}")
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
