//! Parses operations of the form `{"add": …}`: a JSON object with exactly one key.
//!
//! The value is canonicalized. Errors start with a description of the expected format.

use crate::json::text;

/// An operation's key and its value as canonical JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub name: String,
    pub value: String,
}

impl Operation {
    /// Parses an operation. `expected` describes the valid operations and prefixes every error.
    pub fn parse(json: &[u8], expected: &str) -> Result<Operation, String> {
        let reject = |reason: &str| Err(format!("{expected}: {reason}"));
        let object = match text::canonical(json) {
            Ok(object) => object,
            Err(error) => return reject(&error),
        };
        if !object.starts_with('{') {
            return reject("expected a JSON object");
        }
        let mut members = text::members(&object);
        match (members.next(), members.next()) {
            (Some((name, value)), None) => {
                Ok(Operation { name: text::unquoted(name), value: value.to_owned() })
            }
            (None, _) => reject("this object is empty"),
            (Some((one, _)), Some((other, _))) => reject(&format!(
                "expected exactly one key, found {} and {}",
                text::clipped(one),
                text::clipped(other)
            )),
        }
    }
}
