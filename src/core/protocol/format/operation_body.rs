//! Encodes what a node adds to the body of an operation. No other module knows these encodings.
//!
//! The additions travel as a prefix of the body, so eventual and strict tables, transactions and
//! retries need no field for them.
//!
//! ```text
//! a write to a document   [f9, if it has decimals] [f6, f7 or f8, if it has a format] JSON
//! a removal with a scope  as `kinfold_reconciler::causal::clear` specifies
//! ```
//!
//! Guarantees: no JSON text starts with a prefix, and a client's body that does is rejected.

use bytes::Bytes;

use crate::editing::documents::{BodyFormat, DocumentBody};
use crate::editing::removal_scope::RemovalScope;
use crate::message::Rejection;

const DECIMALS_PREFIX: u8 = 0xf9;
const FORMAT_PREFIXES: [(u8, BodyFormat); 3] =
    [(0xf6, BodyFormat::Whole), (0xf7, BodyFormat::MergePatch), (0xf8, BodyFormat::JsonPatch)];
const CLEAR_PREFIX: &[u8] = b"\0clear";
const SCOPE_PREFIX: &[u8] = b"\0scope";
/// Starts the error of a module that cannot separate the writes in a scope from later ones.
const INSEPARABLE_PREFIX: &str = "inseparable: ";

/// The error of an editable type that cannot apply an edit to its client's version.
pub const VERSION_TOO_OLD: &str = "version_too_old";

/// Fails if the JSON body that a client has sent starts like one that a node has extended.
pub fn reject_reserved_prefix(json: &[u8]) -> Result<(), Rejection> {
    let Some(&first) = json.first() else { return Ok(()) };
    let is_reserved = [DECIMALS_PREFIX, CLEAR_PREFIX[0]].contains(&first)
        || FORMAT_PREFIXES.iter().any(|(prefix, _)| *prefix == first);
    if is_reserved {
        return Err(Rejection::BadOperation(format!(
            "the body starts with the byte {first:#04x}; send JSON in UTF-8"
        )));
    }
    Ok(())
}

impl<'a> DocumentBody<'a> {
    /// Decodes an operation on a document.
    pub fn decode(operation: &'a [u8]) -> Self {
        let rest = operation.strip_prefix(&[DECIMALS_PREFIX]);
        let (has_decimals, rest) = (rest.is_some(), rest.unwrap_or(operation));
        let format = FORMAT_PREFIXES.iter().find(|(prefix, _)| rest.first() == Some(prefix));
        let json = &rest[usize::from(format.is_some())..];
        DocumentBody { format: format.map(|(_, format)| *format), has_decimals, json }
    }

    /// Returns the operation for this body. Fails if decoding would not restore it.
    pub fn encode(&self) -> Result<Bytes, Rejection> {
        reject_reserved_prefix(self.json)?;
        let mut operation = Vec::with_capacity(self.json.len() + 2);
        operation.extend(self.has_decimals.then_some(DECIMALS_PREFIX));
        let format = FORMAT_PREFIXES.iter().find(|(_, format)| Some(*format) == self.format);
        operation.extend(format.map(|(prefix, _)| prefix));
        operation.extend_from_slice(self.json);
        Ok(operation.into())
    }
}

impl RemovalScope {
    /// Returns the operation that clears these writes.
    pub(crate) fn encode_clear(&self) -> Bytes {
        let mut operation = CLEAR_PREFIX.to_vec();
        operation.push(self.keeps_unlisted.into());
        for (actor, counters) in &self.actors {
            operation.extend(actor.to_bytes());
            operation.extend(counters.last_removed.to_be_bytes());
            operation.extend(counters.last_seen.to_be_bytes());
        }
        operation.into()
    }

    /// Returns an operation that is like `operation`, but removes only these writes.
    pub(crate) fn encode_with(&self, operation: &[u8]) -> Bytes {
        let scope = self.encode_clear();
        [SCOPE_PREFIX, &(scope.len() as u32).to_be_bytes(), &scope, operation].concat().into()
    }
}

/// Returns the explanation, if a module's error says that it cannot remove just the writes in a scope.
pub fn inseparable_writes(error: &str) -> Option<&str> {
    error.strip_prefix(INSEPARABLE_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_body_round_trips_or_is_rejected() {
        let formats = FORMAT_PREFIXES.map(|(_, format)| Some(format)).into_iter().chain([None]);
        for (format, has_decimals) in formats.flat_map(|it| [(it, false), (it, true)]) {
            for first in 0..=u8::MAX {
                let body = DocumentBody { format, has_decimals, json: &[first, b'1'] };
                match body.encode() {
                    Ok(operation) => assert_eq!(DocumentBody::decode(&operation), body),
                    Err(_) => assert!(first == 0 || first >= 0xf6, "{first:#x} can start JSON"),
                }
            }
        }
    }
}
