//! Builds JSON response bodies. Stored items are already JSON and are embedded without parsing.

use kinfold_attributes::{Attributes, json};
use serde::Serialize;

/// A JSON object builder. Holds the serialized fields without the enclosing braces.
#[derive(Clone, Debug, Default)]
pub struct JsonObject(String);

impl JsonObject {
    /// Creates an object with a single field.
    pub fn from_field(name: &str, value: impl Serialize) -> Self {
        JsonObject::default().with(name, value)
    }

    /// Adds a field unless its value is null, because SDKs expect absent values to be omitted.
    pub fn with(self, name: &str, value: impl Serialize) -> Self {
        let json = serde_json::to_string(&value).expect("map keys are strings");
        self.with_json(name, Some(&*json).filter(|json| *json != "null"))
    }

    /// Adds a field with an already serialized value, unless `json` is `None`. `name` is not
    /// escaped: it is always an API field, table or index name.
    pub fn with_json(mut self, name: &str, json: Option<impl AsRef<str>>) -> Self {
        if let Some(json) = json {
            let comma = if self.0.is_empty() { "" } else { "," };
            self.0.reserve(name.len() + json.as_ref().len() + 6);
            self.0.extend([comma, "\"", name, "\":", json.as_ref()]);
        }
        self
    }

    pub fn with_item(self, name: &str, item: Option<&Attributes>) -> Self {
        self.with_json(name, item.map(json::serialize_item))
    }

    pub fn with_object(self, name: &str, object: JsonObject) -> Self {
        self.with_json(name, Some(object.into_json()))
    }

    /// Adds an array field whose elements are already serialized.
    pub fn with_list(self, name: &str, elements: impl IntoIterator<Item = String>) -> Self {
        let elements: Vec<String> = elements.into_iter().collect();
        self.with_json(name, Some(format!("[{}]", elements.join(","))))
    }

    pub fn into_json(mut self) -> String {
        self.0.insert(0, '{');
        self.0 + "}"
    }
}

/// Converts microseconds since the Unix epoch into DynamoDB's timestamp format, fractional seconds.
pub fn epoch_seconds(at_us: u64) -> f64 {
    (at_us / 1_000) as f64 / 1e3
}

/// Formats microseconds since the Unix epoch as RFC 3339, with millisecond precision.
pub fn format_rfc3339(at_us: u64) -> String {
    kinfold_causality::timestamp::format(at_us, 3)
}
