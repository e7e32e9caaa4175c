//! Builds JSON response bodies. Stored items are already JSON and are embedded without parsing.

use kinfold_attributes::{Attributes, json};
use serde::Serialize;

/// A JSON object builder. Holds the serialized fields without the enclosing braces.
#[derive(Clone, Debug, Default)]
pub struct Reply(String);

impl Reply {
    /// Creates an object with a single field.
    pub fn of(name: &str, value: impl Serialize) -> Self {
        Reply::default().with(name, value)
    }

    /// Adds a field unless its value is null, because SDKs expect absent values to be omitted.
    pub fn with(self, name: &str, value: impl Serialize) -> Self {
        let json = serde_json::to_string(&value).expect("its keys are texts");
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
        self.with_json(name, item.map(json::write_item))
    }

    pub fn with_object(self, name: &str, object: Reply) -> Self {
        self.with_json(name, Some(object.json()))
    }

    /// Adds an array field whose elements are already serialized.
    pub fn with_list(self, name: &str, all: impl IntoIterator<Item = String>) -> Self {
        let all: Vec<String> = all.into_iter().collect();
        self.with_json(name, Some(format!("[{}]", all.join(","))))
    }

    pub fn json(mut self) -> String {
        self.0.insert(0, '{');
        self.0 + "}"
    }
}

/// Converts microseconds since the Unix epoch into DynamoDB's timestamp format, fractional seconds.
pub fn seconds(at_us: u64) -> f64 {
    (at_us / 1_000) as f64 / 1e3
}

/// Formats microseconds since the Unix epoch as RFC 3339, with millisecond precision.
pub fn date(at_us: u64) -> String {
    let at = std::time::UNIX_EPOCH + std::time::Duration::from_micros(at_us);
    humantime::format_rfc3339_millis(at).to_string()
}
