//! The parser's errors. Applications match on DynamoDB's messages, so these are reproduced exactly.

use std::fmt::Display;

use crate::AttributeError;

/// The reason why an expression or a statement is invalid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExpressionError {
    /// The text is invalid. Holds the message for the client.
    Invalid(String),
    /// A literal is not a valid attribute value.
    Value(AttributeError),
}

/// The result of parsing.
pub type Result<T> = std::result::Result<T, ExpressionError>;

impl From<AttributeError> for ExpressionError {
    fn from(error: AttributeError) -> Self {
        ExpressionError::Value(error)
    }
}

/// Generates a constructor from each line, which has its name, parameters and message.
macro_rules! errors {
    ($($name:ident($($part:ident),*) $text:literal;)*) => {$(
        pub(super) fn $name($($part: impl Display),*) -> ExpressionError {
            ExpressionError::Invalid(format!($text $(, $part = $part)*))
        }
    )*};
}

errors! {
    too_many_operators() "The expression contains too many operators; operator count: more than 300";
    syntax(token, near) "Syntax error; token: \"{token}\", near: \"{near}\"";
    reserved(word) "Attribute name is a reserved keyword; reserved keyword: {word}";
    undefined_name(name) "An expression attribute name used in the document path is not defined; attribute name: {name}";
    undefined_value(name) "An expression attribute value used in expression is not defined; attribute value: {name}";
    redundant_parentheses() "The expression has redundant parentheses;";
    unknown_function(name) "Invalid function name; function: {name}";
    misplaced_function(name) "The function is not allowed to be used this way in an expression; function: {name}";
    operand_count(name, count) "Incorrect number of operands for operator or function; operator or function: {name}, number of operands: {count}";
    operand_type(name, actual) "Incorrect operand type for operator or function; operator or function: {name}, operand type: {actual}";
    needs_path(name) "Operator or function requires a document path; operator or function: {name}";
    same_operands(name, path) "The first operand must be distinct from the remaining operands for this operator or function; operator: {name}, first operand: {path}";
    unknown_type(name) "Invalid attribute type name found; type: {name}, valid types: {{B,NULL,SS,BOOL,L,BS,N,NS,S,M}}";
    bounds_reversed() "The BETWEEN operator requires upper bound to be greater than or equal to lower bound;";
    bounds_differ() "The BETWEEN operator requires same data type for lower and upper bounds;";
    too_many_in_operands(count) "The IN operator is provided with too many operands; number of operands: {count}";
    duplicate_clause(name) "The \"{name}\" section can only be used once in an update expression;";
    paths_overlap(how, one, other) "Two document paths {how} with each other; must remove or rewrite one of these paths; path one: {one}, path two: {other}";
    path_too_deep(levels) "The document path has too many nesting levels; nesting levels: {levels}";
    parameter_count() "Number of parameters in request and statement don't match.";
    bad_set() "A set has one member at least, and all are strings, or numbers, or binaries, each of them once";
}
