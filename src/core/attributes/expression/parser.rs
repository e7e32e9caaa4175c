//! The recursive descent parser shared by all grammars: token handling, document paths, values and
//! error precedence.
//!
//! Guarantees: regardless of their position, errors are reported in this order: syntax error,
//! reserved word, undefined placeholder, all others. No input makes the parser recurse deeper than
//! [`MAX_DEPTH`].

use super::error::{self, ExpressionError, Result};
use super::reserved::is_reserved;
use super::tokens::{Token, TokenKind, tokenize};
use crate::Value;
use crate::path::{Path, PathSegment};

/// Maximum nesting depth of parentheses and function calls. Client libraries parenthesize each of
/// up to 300 operators.
const MAX_DEPTH: usize = 300;
/// Maximum nesting depth of a document path.
const MAX_PATH_DEPTH: usize = 32;
/// Grammar keywords. Using one as an attribute name is a syntax error.
const KEYWORDS: [&str; 8] = ["AND", "OR", "NOT", "BETWEEN", "IN", "SET", "ADD", "DELETE"];

/// The `#name` and `:value` substitutions of a request. Each method returns `None` for an undefined
/// placeholder, and an error if another copy would exceed a limit.
pub trait Placeholders {
    /// Returns a copy of the name for `#name`.
    fn name(&mut self, placeholder: &str) -> Option<Result<String>>;
    /// Returns a copy of the value for `:value`.
    fn value(&mut self, placeholder: &str) -> Option<Result<Value>>;
}

/// Supplies the attribute values that an expression or PartiQL statement refers to through
/// placeholders or `?` parameters.
pub enum ValueSource<'s> {
    /// The `#name` and `:value` placeholders of an expression.
    Placeholders(&'s mut dyn Placeholders),
    /// The positional parameters of a PartiQL statement, one for each `?`.
    Parameters(std::vec::IntoIter<Value>),
}

/// The precedence of semantic errors, from highest to lowest. If several errors occur, the parser
/// reports the one with the highest precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ErrorPriority {
    ReservedWord,
    UndefinedPlaceholder,
    Other,
}

/// A cursor over the tokens of one expression or statement.
pub struct Parser<'t> {
    text: &'t str,
    tokens: Vec<Token<'t>>,
    /// Index of the next token.
    position: usize,
    pub(super) source: ValueSource<'t>,
    depth: usize,
    /// Token indexes of the most recently closed pair of parentheses. Used to detect redundant
    /// parentheses.
    last_parentheses: Option<(usize, usize)>,
    deferred_error: Option<(ErrorPriority, ExpressionError)>,
}

/// Formats a document path for an error message, for example `[a, b, [0]]`.
pub fn format_path(path: &Path) -> String {
    let segments = path.segments.iter().map(|segment| match segment {
        PathSegment::MapKey(name) => format!(", {name}"),
        PathSegment::ListIndex(index) => format!(", [{index}]"),
    });
    format!("[{}{}]", path.attribute, segments.collect::<String>())
}

impl<'t> Parser<'t> {
    /// Creates a parser for PartiQL if `source` has parameters, and otherwise for an expression.
    pub fn new(text: &'t str, source: ValueSource<'t>) -> Self {
        Parser {
            tokens: tokenize(text, matches!(source, ValueSource::Parameters(_))),
            text,
            position: 0,
            source,
            depth: 0,
            last_parentheses: None,
            deferred_error: None,
        }
    }

    /// Parses the whole input with `grammar`. Fails on trailing tokens or parameters, or if a semantic
    /// error was deferred.
    pub fn parse_all<T>(mut self, grammar: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let parsed = grammar(&mut self)?;
        if matches!(&self.source, ValueSource::Parameters(remaining) if remaining.len() > 0) {
            self.defer_error(error::parameter_count());
        }
        match (self.peek().kind, &self.deferred_error) {
            (TokenKind::EndOfInput, None) => Ok(parsed),
            (TokenKind::EndOfInput, Some(_)) => {
                Err(self.deferred_error.expect("matched as Some").1)
            }
            _ => Err(self.syntax_error()),
        }
    }

    pub(super) fn is_partiql(&self) -> bool {
        matches!(self.source, ValueSource::Parameters(_))
    }

    fn defer_error_with_priority(&mut self, priority: ErrorPriority, error: ExpressionError) {
        if self.deferred_error.as_ref().is_none_or(|(current, _)| priority < *current) {
            self.deferred_error = Some((priority, error));
        }
    }

    /// Records a semantic error to report after parsing, so that a later syntax error takes
    /// precedence.
    pub(super) fn defer_error(&mut self, error: ExpressionError) {
        self.defer_error_with_priority(ErrorPriority::Other, error);
    }

    fn token_at(&self, index: usize) -> Token<'t> {
        self.tokens[index.min(self.tokens.len() - 1)]
    }

    pub(super) fn peek(&self) -> Token<'t> {
        self.token_at(self.position)
    }

    pub(super) fn next_token(&mut self) -> Token<'t> {
        self.position += 1;
        self.token_at(self.position - 1)
    }

    /// Returns a syntax error for the next token, quoting the adjacent tokens.
    pub fn syntax_error(&self) -> ExpressionError {
        let [before, token, after] =
            [self.position.saturating_sub(1), self.position, self.position + 1]
                .map(|index| self.token_at(index));
        let nearby_text = self.text[before.offset..after.offset + after.text.len()].trim();
        error::syntax(
            if token.kind == TokenKind::EndOfInput { "<EOF>" } else { token.text },
            nearby_text,
        )
    }

    /// Consumes the next token if its text equals `expected`, ignoring case. Returns whether the
    /// token was consumed.
    pub fn eat(&mut self, expected: &str) -> bool {
        let is_next = self.peek().text.eq_ignore_ascii_case(expected);
        self.position += usize::from(is_next);
        is_next
    }

    /// Like [`Parser::eat`], but fails with a syntax error at another token.
    pub fn expect(&mut self, expected: &str) -> Result<()> {
        if self.eat(expected) { Ok(()) } else { Err(self.syntax_error()) }
    }

    /// Returns the function name if the next tokens start a call, otherwise `None`. PartiQL
    /// function names are case-insensitive.
    pub(super) fn peek_function_name(&self) -> Option<String> {
        let (name, bracket) = (self.peek(), self.token_at(self.position + 1));
        let is_call = name.kind == TokenKind::Identifier && bracket.text == "(";
        is_call.then(|| {
            if self.is_partiql() { name.text.to_ascii_lowercase() } else { name.text.to_owned() }
        })
    }

    /// Consumes a function call and returns its parsed arguments.
    pub(super) fn parse_arguments<T>(
        &mut self,
        argument: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.position += 2;
        let arguments = self.parse_nested(|parser| parser.parse_separated(",", argument))?;
        self.expect(")").map(|()| arguments)
    }

    /// Parses `inner` in parentheses. Only PartiQL allows a pair directly inside another pair.
    pub(super) fn parse_parenthesized<T>(
        &mut self,
        inner: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let open_index = self.position;
        self.expect("(")?;
        let parsed = self.parse_nested(inner)?;
        if self.last_parentheses == Some((open_index + 1, self.position - 1)) && !self.is_partiql()
        {
            self.defer_error(error::redundant_parentheses());
        }
        self.last_parentheses = Some((open_index, self.position));
        self.expect(")").map(|()| parsed)
    }

    /// Returns the tokens of the parenthesized group at the current position, up to the end of input
    /// if it is not closed.
    pub(super) fn peek_parenthesized(&self) -> &[Token<'t>] {
        let (rest, mut depth) = (self.tokens.get(self.position..).unwrap_or_default(), 0);
        let last = rest.iter().position(|token| {
            depth += i32::from(token.text == "(") - i32::from(token.text == ")");
            depth == 0
        });
        last.map_or(rest, |last| &rest[..=last])
    }

    /// Returns the token that follows that group.
    pub(super) fn peek_after_parentheses(&self) -> Token<'t> {
        self.token_at(self.position + self.peek_parenthesized().len())
    }

    /// Parses one or more elements separated by `separator`.
    pub fn parse_separated<T>(
        &mut self,
        separator: &str,
        parse_element: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut elements = vec![parse_element(self)?];
        while self.eat(separator) {
            elements.push(parse_element(self)?);
        }
        Ok(elements)
    }

    /// Runs `inner` one nesting level deeper. Fails at [`MAX_DEPTH`].
    pub(super) fn parse_nested<T>(
        &mut self,
        inner: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        if self.depth >= MAX_DEPTH {
            return Err(error::too_many_operators());
        }
        self.depth += 1;
        let parsed = inner(self);
        self.depth -= 1;
        parsed
    }

    /// Returns a placeholder's substitution. Defers an error and returns `None` if there is none.
    fn substituted<T>(
        &mut self,
        substitution: Option<Result<T>>,
        undefined_error: impl FnOnce() -> ExpressionError,
    ) -> Option<T> {
        let Some(result) = substitution else {
            self.defer_error_with_priority(ErrorPriority::UndefinedPlaceholder, undefined_error());
            return None;
        };
        result.map_err(|error| self.defer_error(error)).ok()
    }

    /// Parses an attribute name, map key or table name, resolving `#name` placeholders.
    pub fn parse_name(&mut self) -> Result<String> {
        let token = self.peek();
        let is_keyword = KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(token.text));
        let name = match (token.kind, &mut self.source) {
            (TokenKind::QuotedIdentifier, _) if token.text.len() > 2 => token.unquoted(),
            (TokenKind::Identifier, _) if !is_keyword => {
                if !self.is_partiql() && is_reserved(token.text) {
                    self.defer_error_with_priority(
                        ErrorPriority::ReservedWord,
                        error::reserved(token.text),
                    );
                }
                token.text.to_owned()
            }
            (TokenKind::NamePlaceholder, ValueSource::Placeholders(placeholders)) => {
                let name = placeholders.name(token.text);
                self.substituted(name, || error::undefined_name(token.text)).unwrap_or_default()
            }
            _ => return Err(self.syntax_error()),
        };
        self.position += 1;
        Ok(name)
    }

    /// Parses a document path, such as `a.b[0]`.
    pub fn parse_path(&mut self) -> Result<Path> {
        let mut path = Path::top_level(&self.parse_name()?);
        loop {
            if self.eat(".") {
                path.segments.push(PathSegment::MapKey(self.parse_name()?));
            } else if self.eat("[") {
                let token = self.peek();
                path.segments.push(match (token.kind, token.text.parse::<u32>()) {
                    _ if token.text == "?" => match self.next_parameter()? {
                        Value::String(name) => PathSegment::MapKey(name),
                        other => return Err(error::operand_type("[?]", other.type_name())),
                    },
                    (TokenKind::Number, Ok(index)) => PathSegment::ListIndex(index as usize),
                    (TokenKind::StringLiteral, _) => PathSegment::MapKey(token.unquoted()),
                    _ => return Err(self.syntax_error()),
                });
                self.position += 1;
                self.expect("]")?;
            } else {
                break;
            }
        }
        if path.segments.len() >= MAX_PATH_DEPTH {
            self.defer_error(error::path_too_deep(path.segments.len() + 1));
        }
        Ok(path)
    }

    /// Parses the comma-separated document paths of a projection.
    pub fn parse_paths(&mut self) -> Result<Vec<Path>> {
        let paths = self.parse_separated(",", Self::parse_path)?;
        self.check_paths_disjoint(paths.iter());
        Ok(paths)
    }

    /// Records an error, reported after parsing, if one document path is a prefix of another, or if
    /// two paths treat the same value as both a map and a list.
    pub(super) fn check_paths_disjoint<'p>(&mut self, paths: impl Iterator<Item = &'p Path>) {
        let mut paths: Vec<(&Path, usize)> = paths.zip(0..).collect();
        paths.sort_unstable();
        for pair in paths.windows(2).filter(|pair| pair[0].0.attribute == pair[1].0.attribute) {
            let mut segments = pair[0].0.segments.iter().zip(&pair[1].0.segments);
            let relation = match segments.find(|(left, right)| left != right) {
                None => "overlap",
                Some((PathSegment::MapKey(_), PathSegment::ListIndex(_))) => "conflict",
                Some(_) => continue,
            };
            let first = usize::from(pair[0].1 > pair[1].1);
            return self.defer_error(error::paths_overlap(
                relation,
                format_path(pair[first].0),
                format_path(pair[1 - first].0),
            ));
        }
    }

    /// Parses a `:value` placeholder or a PartiQL literal. Returns `None` if the next token is
    /// neither.
    pub fn parse_value(&mut self) -> Result<Option<Value>> {
        let token = self.peek();
        let value = match &mut self.source {
            ValueSource::Parameters(_) => return self.parse_literal(),
            ValueSource::Placeholders(_) if token.kind != TokenKind::ValuePlaceholder => {
                return Ok(None);
            }
            ValueSource::Placeholders(placeholders) => placeholders.value(token.text),
        };
        self.position += 1;
        let value = self.substituted(value, || error::undefined_value(token.text));
        Ok(Some(value.unwrap_or(Value::Null)))
    }

    /// Records an error, reported after parsing, if the operator or function `name` does not accept
    /// the type of `value`.
    pub(super) fn require_type(&mut self, name: &str, value: &Value, types: &[&str]) {
        if !types.contains(&value.type_name()) {
            self.defer_error(error::operand_type(name, value.type_name()));
        }
    }
}
