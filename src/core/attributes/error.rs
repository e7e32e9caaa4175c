//! Validation errors for attribute values and updates.
//!
//! The `dynamodb` crate maps them to client-facing messages.

use serde::{Deserialize, Serialize};

/// The reason why a value, item or update is invalid.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AttributeError {
    /// The input does not parse. Holds the parser's message.
    Malformed(String),
    /// An attribute value has no type descriptor.
    NoType,
    /// An attribute value has more than one type descriptor.
    SeveralTypes,
    /// An attribute value is `{"NULL": false}`.
    NullIsFalse,
    /// A set is empty. Holds the set's type.
    EmptySet(String),
    /// A set has duplicate elements. Holds the set's type and elements.
    Duplicates(String, String),
    /// The text of a number attribute is not a valid decimal number.
    NoNumber(String),
    /// A number has more than 38 significant digits.
    TooManyDigits,
    /// A number's magnitude is too large.
    Overflow,
    /// A nonzero number's magnitude is too small.
    Underflow,
    /// Lists and maps are nested more than 32 levels deep.
    TooDeep,
    /// An attribute name is empty or longer than 64 KB.
    BadName,
    /// An update would grow the item beyond 400 KB.
    GrewTooLarge,
    /// An update reads an attribute that the item does not have.
    MissingOperand,
    /// An update operand has the wrong type.
    WrongOperand,
    /// The parent of an updated path is missing, or is not a map or list.
    NoSuchPlace,
    /// An index key attribute does not have the type in the index's key schema.
    IndexKeyType { index: String, attribute: String, expected: String, actual: String },
    /// An index key attribute is an empty string or, if `is_binary` is set, an empty binary.
    IndexKeyEmpty { index: String, attribute: String, is_binary: bool },
    /// An index key attribute exceeds the size limit of `most` bytes.
    IndexKeyTooLong { index: String, attribute: String, bytes: usize, most: usize },
    /// The JSON has so many elements that the item must exceed 400 KB. This error arises only while
    /// a request is parsed, so it is never sent to peers.
    #[serde(skip_deserializing)]
    TooManyElements,
}
