//! What can be wrong with a value, or with what an update makes of an item.
//!
//! The words for each are in `src/dynamodb/error.rs`, with all others that clients are told.

use serde::{Deserialize, Serialize};

/// Why a value or an item is refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fault {
    /// The JSON has another shape than a value has, as its reader says.
    Malformed(String),
    /// A value names no type.
    NoType,
    /// A value names several types.
    SeveralTypes,
    /// `NULL` is false.
    NullIsFalse,
    /// A set of this type has no members.
    EmptySet(String),
    /// A set of this type has these members, and some of them twice.
    Duplicates(String, String),
    /// This text is no number.
    NoNumber(String),
    /// A number has more than 38 significant digits.
    TooManyDigits,
    /// A number is too large.
    Overflow,
    /// A number is too near to zero.
    Underflow,
    /// Lists and maps have more than 32 levels.
    TooDeep,
    /// An attribute has no name, or one of more than 64 KB.
    BadName,
    /// An update leaves an item of more than 400 KB.
    GrewTooLarge,
    /// An update reads an attribute that the item does not have.
    MissingOperand,
    /// An update meets a value of a type that it cannot work on.
    WrongOperand,
    /// An update writes into something that is missing, or is no map or list.
    NoSuchPlace,
    /// The key attribute of an index has another type than the index says.
    IndexKeyType { index: String, attribute: String, expected: String, actual: String },
    /// The key attribute of an index is empty; `is_binary` says whether it is no string.
    IndexKeyEmpty { index: String, attribute: String, is_binary: bool },
    /// The key attribute of an index has more than `most` bytes.
    IndexKeyTooLong { index: String, attribute: String, bytes: usize, most: usize },
}
