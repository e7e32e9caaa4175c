//! The recursive descent parser shared by all grammars: token handling, document paths, values and
//! error precedence.
//!
//! Guarantees: regardless of their position, errors are reported in this order: syntax error,
//! reserved word, undefined placeholder, all others. No input makes the parser recurse deeper than
//! [`MAX_DEPTH`] or substitute more than [`MAX_SUBSTITUTED_BYTES`].

use kinfold_attributes::Value;
use kinfold_attributes::path::{Path, PathSegment};

use super::Placeholders;
use super::reserved::is_reserved;
use super::tokens::{Token, TokenKind, tokenize};
use crate::error::{self, Error, Result};

/// Maximum nesting depth of parentheses and function calls. Client libraries parenthesize each of
/// up to 300 operators.
const MAX_DEPTH: usize = 300;
/// Maximum total size of the placeholder substitutions in a request, in bytes. Matches the AWS
/// limit.
const MAX_SUBSTITUTED_BYTES: usize = 2 << 20;
/// Maximum nesting depth of a document path.
const MAX_PATH_DEPTH: usize = 32;
/// Grammar keywords. Using one as an attribute name is a syntax error.
const KEYWORDS: [&str; 8] = ["AND", "OR", "NOT", "BETWEEN", "IN", "SET", "ADD", "DELETE"];

/// Supplies the attribute values that an expression or PartiQL statement refers to through
/// placeholders or `?` parameters.
pub enum ValueSource<'s> {
    /// The `#name` and `:value` placeholders of an expression.
    Placeholders(&'s mut Placeholders),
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

pub struct Parser<'t> {
    text: &'t str,
    tokens: Vec<Token<'t>>,
    /// Index of the next token.
    position: usize,
    pub source: ValueSource<'t>,
    depth: usize,
    /// Token indexes of the most recently closed pair of parentheses. Used to detect redundant
    /// parentheses.
    last_parentheses: Option<(usize, usize)>,
    deferred_error: Option<(ErrorPriority, Error)>,
}

/// Formats a document path for an error message, for example `[a, b, [0]]`.
pub fn format_path(path: &Path) -> String {
    let segments = path.segments.iter().map(|segment| match segment {
        PathSegment::MapKey(name) => format!(", {name}"),
        PathSegment::ListIndex(index) => format!(", [{index}]"),
    });
    format!("[{}{}]", path.attribute, segments.collect::<String>())
}

impl Placeholders {
    /// Marks a defined placeholder as used. Fails if the substitutions exceed
    /// [`MAX_SUBSTITUTED_BYTES`], or if a repeated use exceeds the request's parse budget.
    fn record_use(&mut self, placeholder: &str) -> Result<()> {
        let is_first_use = self.used_placeholders.insert(placeholder.to_owned());
        let name_bytes = self.names.get(placeholder).map_or(0, String::len);
        let value = self.values.get(placeholder);
        // Stop measuring once the limit is exceeded, because it traverses the value.
        if self.substituted_bytes <= MAX_SUBSTITUTED_BYTES {
            self.substituted_bytes += value.map_or(name_bytes, Value::size);
        }
        if self.substituted_bytes > MAX_SUBSTITUTED_BYTES {
            Err(error::substitutions_too_long())
        } else if is_first_use {
            Ok(())
        } else {
            self.budget.charge(value.map_or(name_bytes, Value::memory_bytes))
        }
    }
}

impl<'t> Parser<'t> {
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

    /// Parses the whole input with `grammar`. Fails on trailing tokens or if a semantic error was
    /// deferred.
    pub fn parse_all<T>(mut self, grammar: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let parsed = grammar(&mut self)?;
        match (self.peek().kind, &self.deferred_error) {
            (TokenKind::EndOfInput, None) => Ok(parsed),
            (TokenKind::EndOfInput, Some(_)) => {
                Err(self.deferred_error.expect("matched as Some").1)
            }
            _ => Err(self.syntax_error()),
        }
    }

    pub fn is_partiql(&self) -> bool {
        matches!(self.source, ValueSource::Parameters(_))
    }

    fn defer_error_with_priority(&mut self, priority: ErrorPriority, error: Error) {
        if self.deferred_error.as_ref().is_none_or(|(current, _)| priority < *current) {
            self.deferred_error = Some((priority, error));
        }
    }

    /// Records a semantic error to report after parsing, so that a later syntax error takes
    /// precedence.
    pub fn defer_error(&mut self, error: Error) {
        self.defer_error_with_priority(ErrorPriority::Other, error);
    }

    fn token_at(&self, index: usize) -> Token<'t> {
        self.tokens[index.min(self.tokens.len() - 1)]
    }

    pub fn peek(&self) -> Token<'t> {
        self.token_at(self.position)
    }

    pub fn next_token(&mut self) -> Token<'t> {
        self.position += 1;
        self.token_at(self.position - 1)
    }

    /// Returns a syntax error for the next token, quoting the adjacent tokens.
    pub fn syntax_error(&self) -> Error {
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
    pub fn parse_nested<T>(&mut self, inner: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth >= MAX_DEPTH {
            return Err(error::too_many_operators());
        }
        self.depth += 1;
        let parsed = inner(self);
        self.depth -= 1;
        parsed
    }

    /// Accounts for one use of a defined placeholder, and returns the definitions to copy it from.
    /// Defers an error and returns `None` if the copy would exceed a limit.
    fn record_substitution(&mut self, placeholder: &str) -> Option<&Placeholders> {
        if let ValueSource::Placeholders(placeholders) = &mut self.source
            && let Err(error) = placeholders.record_use(placeholder)
        {
            self.defer_error(error);
            return None;
        }
        match &self.source {
            ValueSource::Placeholders(placeholders) => Some(&**placeholders),
            ValueSource::Parameters(_) => None,
        }
    }

    /// Parses an attribute name, map key or table name, resolving `#name` placeholders.
    pub fn parse_name(&mut self) -> Result<String> {
        let token = self.peek();
        let is_keyword = KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(token.text));
        let name = match (token.kind, &self.source) {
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
                if placeholders.names.contains_key(token.text) {
                    let placeholders = self.record_substitution(token.text);
                    placeholders
                        .map_or_else(String::new, |defined| defined.names[token.text].clone())
                } else {
                    self.defer_error_with_priority(
                        ErrorPriority::UndefinedPlaceholder,
                        error::undefined_name(token.text),
                    );
                    String::new()
                }
            }
            _ => return Err(self.syntax_error()),
        };
        self.position += 1;
        Ok(name)
    }

    pub fn parse_path(&mut self) -> Result<Path> {
        let mut path = Path::top_level(&self.parse_name()?);
        loop {
            if self.eat(".") {
                path.segments.push(PathSegment::MapKey(self.parse_name()?));
            } else if self.eat("[") {
                let token = self.peek();
                path.segments.push(match (token.kind, token.text.parse::<u32>()) {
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
    pub fn check_paths_disjoint<'p>(&mut self, paths: impl Iterator<Item = &'p Path>) {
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
        let placeholders = match &self.source {
            ValueSource::Parameters(_) => return self.parse_literal(),
            ValueSource::Placeholders(_) if token.kind != TokenKind::ValuePlaceholder => {
                return Ok(None);
            }
            ValueSource::Placeholders(placeholders) => placeholders,
        };
        self.position += 1;
        if !placeholders.values.contains_key(token.text) {
            self.defer_error_with_priority(
                ErrorPriority::UndefinedPlaceholder,
                error::undefined_value(token.text),
            );
            return Ok(Some(Value::Null));
        }
        let placeholders = self.record_substitution(token.text);
        Ok(Some(placeholders.map_or(Value::Null, |defined| defined.values[token.text].clone())))
    }

    /// Records an error, reported after parsing, if the operator or function `name` does not accept
    /// the type of `value`.
    pub(super) fn require_type(&mut self, name: &str, value: &Value, types: &[&str]) {
        if !types.contains(&value.type_name()) {
            self.defer_error(error::operand_type(name, value.type_name()));
        }
    }
}
