//! Parses the body of a request: one operation, or a JSON array of operations.
//!
//! [`for_each`] splits an array. [`Operation`] parses the common form `{"add": …}`, a JSON object with
//! exactly one key, and canonicalizes its value.

use crate::json::text;

/// The maximum number of operations in an array.
pub const MAX_OPERATIONS: usize = 1_000;

/// Calls `visit` with each operation of an array in order, or once with any other body. Stops at the
/// first error, and prefixes it with the index of the operation if the body is an array.
///
/// An operation keeps its bytes, so it means the same as when it is sent alone. `visit` must reject
/// invalid JSON.
pub fn for_each<'a>(
    body: &'a [u8],
    mut visit: impl FnMut(&'a [u8]) -> Result<(), String>,
) -> Result<(), String> {
    let [b'[', rest @ ..] = trim(body) else { return visit(body) };
    for (index, operation) in split(rest)?.into_iter().enumerate() {
        visit(operation).map_err(|error| format!("operation at index {index}: {error}"))?;
    }
    Ok(())
}

/// Splits what follows an array's opening bracket at the commas between its elements.
fn split(array: &[u8]) -> Result<Vec<&[u8]>, String> {
    if array.len() >= text::MAX_BYTES {
        return Err(format!("the array of operations exceeds {} bytes; split it", text::MAX_BYTES));
    }
    let elements = array.strip_suffix(b"]").ok_or("an array of operations must end with ]")?;
    if trim(elements).is_empty() {
        return Ok(Vec::new());
    }
    let (mut depth, mut is_quoted, mut is_escaped) = (0_isize, false, false);
    let is_separator = |byte: &u8| {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => is_quoted = !is_quoted,
            _ if is_quoted => is_escaped = *byte == b'\\',
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => return *byte == b',' && depth == 0,
        }
        false
    };
    let operations = Vec::from_iter(elements.split(is_separator).take(MAX_OPERATIONS + 1));
    if operations.len() > MAX_OPERATIONS {
        return Err(format!("the array has more than {MAX_OPERATIONS} operations; split it"));
    }
    Ok(operations)
}

/// Removes the surrounding JSON whitespace, which unlike ASCII whitespace excludes the form feed.
fn trim(mut json: &[u8]) -> &[u8] {
    while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..]
    | [rest @ .., b' ' | b'\t' | b'\n' | b'\r'] = json
    {
        json = rest;
    }
    json
}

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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the operations of `body`, each of which must be valid JSON.
    fn operations(body: &str) -> Result<Vec<&str>, String> {
        let mut operations = Vec::new();
        for_each(body.as_bytes(), |operation| {
            operations.push(str::from_utf8(operation).unwrap());
            text::canonical_exact(operation).map(drop)
        })?;
        Ok(operations)
    }

    #[test]
    fn splits_only_between_elements_and_keeps_their_bytes() {
        let elements =
            [r#"{"a":[1,{"b":2}],"c":1.0}"#, r#" "],\"[" "#, r#""\\""#, "9223372036854775807"];
        assert_eq!(operations(&format!("\n[{}] ", elements.join(","))).unwrap(), elements);
        assert_eq!(operations(elements[0]).unwrap(), elements[..1]);
        assert_eq!(operations("[ ]"), Ok(Vec::new()));
    }

    #[test]
    fn rejects_malformed_arrays() {
        for invalid in [
            "[", "[1", "[1,]", "[,1]", "[1 2]", "[1],[2]", "[1]]", "[\"]", "[1] x", "\x0c[1]",
            "[1]\x0c",
        ] {
            assert!(operations(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn error_names_the_index_only_in_an_array() {
        assert!(operations("[1,2,x]").unwrap_err().starts_with("operation at index 2: at byte 0"));
        assert!(operations("x").unwrap_err().starts_with("at byte 0"));
    }

    #[test]
    fn arrays_are_bounded() {
        let array = |len| format!("[{}]", vec!["1"; len].join(","));
        assert_eq!(operations(&array(MAX_OPERATIONS)).unwrap().len(), MAX_OPERATIONS);
        assert!(operations(&array(MAX_OPERATIONS + 1)).unwrap_err().contains("more than 1000"));
        let padded = |len: usize| format!("[{}]", " ".repeat(len - 2));
        assert!(operations(&padded(text::MAX_BYTES)).is_ok());
        assert!(operations(&padded(text::MAX_BYTES + 1)).is_err());
    }
}
