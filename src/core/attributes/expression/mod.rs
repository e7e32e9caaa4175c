//! Parses DynamoDB's expressions and PartiQL's conditions into syntax trees.
//!
//! `tokens` is the lexer, and `parser` handles document paths and placeholders. `conditions` and
//! `updates` are the two grammars, and `literals` has the values of PartiQL.

mod conditions;
mod error;
mod literals;
mod parser;
mod reserved;
mod tokens;
mod updates;

pub use self::conditions::{ORDERED_TYPES, check_between_bounds, join_conditions};
pub use self::error::{ExpressionError, Result};
pub use self::parser::{Parser, Placeholders, ValueSource};
pub use self::tokens::is_identifier_char;
pub use self::updates::{ADD_OPERAND_TYPES, SET_TYPES};

/// Maximum length of an expression, in bytes.
pub const MAX_EXPRESSION_BYTES: usize = 4 << 10;
/// Maximum number of operators and function calls in an expression.
const MAX_OPERATORS: usize = 300;
