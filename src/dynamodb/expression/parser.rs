//! The recursive descent parser shared by all grammars: token handling, document paths, values and
//! error precedence.
//!
//! Guarantees: regardless of their position, errors are reported in this order: syntax error,
//! reserved word, undefined placeholder, all others. No input makes the parser recurse deeper than
//! [`MAX_DEPTH`] or substitute more than [`MAX_SUBSTITUTED_BYTES`].

use kinfold_attributes::Value;
use kinfold_attributes::path::{Path, Step};

use super::Placeholders;
use super::reserved::is_reserved;
use super::tokens::{Class, Token, tokens};
use crate::error::{self, Error, Result};

/// Maximum nesting depth of parentheses and function calls. Client libraries parenthesize each of
/// up to 300 operators.
const MAX_DEPTH: usize = 300;
/// Maximum total size of the placeholder substitutions in a request, in bytes. Matches the AWS
/// limit.
const MAX_SUBSTITUTED_BYTES: usize = 2 << 20;
/// Maximum nesting depth of a document path.
const MAX_LEVELS: usize = 32;
/// Grammar keywords. Using one as an attribute name is a syntax error.
const KEYWORDS: [&str; 8] = ["AND", "OR", "NOT", "BETWEEN", "IN", "SET", "ADD", "DELETE"];

/// The source of the values that the parsed text refers to.
pub enum Source<'s> {
    /// The `#name` and `:value` placeholders of an expression.
    Placeholders(&'s mut Placeholders),
    /// The positional parameters of a PartiQL statement, one for each `?`.
    Parameters(std::vec::IntoIter<Value>),
}

/// The precedence of semantic errors. The parser reports the earliest variant that occurred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Reserved,
    Undefined,
    Other,
}

pub struct Parser<'t> {
    text: &'t str,
    tokens: Vec<Token<'t>>,
    /// Index of the next token.
    pub(super) next: usize,
    pub source: Source<'t>,
    depth: usize,
    /// Token indexes of the most recently closed pair of parentheses. Used to detect redundant
    /// parentheses.
    pub(super) group: Option<(usize, usize)>,
    flaw: Option<(Rank, Error)>,
}

/// Formats a document path for an error message, for example `[a, b, [0]]`.
pub fn shown(path: &Path) -> String {
    let steps = path.steps.iter().map(|step| match step {
        Step::Member(name) => format!(", {name}"),
        Step::Element(place) => format!(", [{place}]"),
    });
    format!("[{}{}]", path.attribute, steps.collect::<String>())
}

impl<'t> Parser<'t> {
    pub fn new(text: &'t str, source: Source<'t>) -> Self {
        Parser {
            tokens: tokens(text, matches!(source, Source::Parameters(_))),
            text,
            next: 0,
            source,
            depth: 0,
            group: None,
            flaw: None,
        }
    }

    /// Parses the whole input with `grammar`. Fails on trailing tokens or if a semantic error was
    /// deferred.
    pub fn all<T>(mut self, grammar: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let parsed = grammar(&mut self)?;
        match (self.peek().class, &self.flaw) {
            (Class::End, None) => Ok(parsed),
            (Class::End, Some(_)) => Err(self.flaw.expect("there is one").1),
            _ => Err(self.unexpected()),
        }
    }

    pub fn is_statement(&self) -> bool {
        matches!(self.source, Source::Parameters(_))
    }

    fn note(&mut self, rank: Rank, error: Error) {
        if self.flaw.as_ref().is_none_or(|(first, _)| rank < *first) {
            self.flaw = Some((rank, error));
        }
    }

    /// Records a semantic error to report after parsing, so that a later syntax error takes
    /// precedence.
    pub fn flaw(&mut self, error: Error) {
        self.note(Rank::Other, error);
    }

    fn token(&self, place: usize) -> Token<'t> {
        self.tokens[place.min(self.tokens.len() - 1)]
    }

    pub fn peek(&self) -> Token<'t> {
        self.token(self.next)
    }

    pub fn take(&mut self) -> Token<'t> {
        self.next += 1;
        self.token(self.next - 1)
    }

    /// Returns a syntax error for the next token, quoting the adjacent tokens.
    pub fn unexpected(&self) -> Error {
        let [before, token, after] =
            [self.next.saturating_sub(1), self.next, self.next + 1].map(|it| self.token(it));
        let near = self.text[before.at..after.at + after.text.len()].trim();
        error::syntax(if token.class == Class::End { "<EOF>" } else { token.text }, near)
    }

    /// Consumes the next token if it equals `expected`, ignoring case. Returns false otherwise.
    pub fn eat(&mut self, wanted: &str) -> bool {
        let is_next = self.peek().text.eq_ignore_ascii_case(wanted);
        self.next += usize::from(is_next);
        is_next
    }

    pub fn expect(&mut self, wanted: &str) -> Result<()> {
        match self.eat(wanted) {
            true => Ok(()),
            false => Err(self.unexpected()),
        }
    }

    /// Returns the function name if the next tokens start a call, otherwise `None`. PartiQL
    /// function names are case-insensitive.
    pub(super) fn function(&self) -> Option<String> {
        let (name, bracket) = (self.peek(), self.token(self.next + 1));
        let is_call = name.class == Class::Word && bracket.text == "(";
        is_call.then(|| match self.is_statement() {
            true => name.text.to_ascii_lowercase(),
            false => name.text.to_owned(),
        })
    }

    /// Consumes a function call and returns its parsed arguments.
    pub(super) fn arguments<T>(
        &mut self,
        argument: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.next += 2;
        let arguments = self.deeper(|parser| parser.several(",", argument))?;
        self.expect(")").map(|()| arguments)
    }

    /// Parses one or more elements separated by `separator`.
    pub fn several<T>(
        &mut self,
        between: &str,
        one: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut all = vec![one(self)?];
        while self.eat(between) {
            all.push(one(self)?);
        }
        Ok(all)
    }

    /// Runs `inner` one nesting level deeper. Fails at [`MAX_DEPTH`].
    pub fn deeper<T>(&mut self, inner: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth >= MAX_DEPTH {
            return Err(error::too_many_operators());
        }
        self.depth += 1;
        let parsed = inner(self);
        self.depth -= 1;
        parsed
    }

    /// Marks a placeholder as used and counts its size. Returns false if the total exceeds
    /// [`MAX_SUBSTITUTED_BYTES`].
    fn substitute(&mut self, placeholder: &str, bytes: usize) -> bool {
        let Source::Placeholders(all) = &mut self.source else {
            return false;
        };
        all.used.insert(placeholder.to_owned());
        all.bytes += bytes;
        let fits = all.bytes <= MAX_SUBSTITUTED_BYTES;
        if !fits {
            self.flaw(error::substitutions_too_long());
        }
        fits
    }

    /// Parses an attribute name, map key or table name, resolving `#name` placeholders.
    pub fn name(&mut self) -> Result<String> {
        let token = self.peek();
        let is_keyword = KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(token.text));
        let name = match (token.class, &self.source) {
            (Class::Quoted, _) if token.text.len() > 2 => token.unquoted(),
            (Class::Word, _) if !is_keyword => {
                if !self.is_statement() && is_reserved(token.text) {
                    self.note(Rank::Reserved, error::reserved(token.text));
                }
                token.text.to_owned()
            }
            (Class::Name, Source::Placeholders(all)) => match all.names.get(token.text).cloned() {
                Some(name) => Some(name)
                    .filter(|it| self.substitute(token.text, it.len()))
                    .unwrap_or_default(),
                None => {
                    self.note(Rank::Undefined, error::undefined_name(token.text));
                    String::new()
                }
            },
            _ => return Err(self.unexpected()),
        };
        self.next += 1;
        Ok(name)
    }

    pub fn path(&mut self) -> Result<Path> {
        let mut path = Path::of(&self.name()?);
        loop {
            if self.eat(".") {
                path.steps.push(Step::Member(self.name()?));
            } else if self.eat("[") {
                let token = self.peek();
                path.steps.push(match (token.class, token.text.parse::<u32>()) {
                    (Class::Number, Ok(place)) => Step::Element(place as usize),
                    (Class::Text, _) => Step::Member(token.unquoted()),
                    _ => return Err(self.unexpected()),
                });
                self.next += 1;
                self.expect("]")?;
            } else {
                break;
            }
        }
        if path.steps.len() >= MAX_LEVELS {
            self.flaw(error::path_too_deep(path.steps.len() + 1));
        }
        Ok(path)
    }

    /// Parses the comma-separated document paths of a projection.
    pub fn paths(&mut self) -> Result<Vec<Path>> {
        let paths = self.several(",", Self::path)?;
        self.keep_apart(paths.iter());
        Ok(paths)
    }

    /// Defers an error if one path is a prefix of another, or if two paths treat the same value as
    /// both a map and a list.
    pub fn keep_apart<'p>(&mut self, paths: impl Iterator<Item = &'p Path>) {
        let mut paths: Vec<(&Path, usize)> = paths.zip(0..).collect();
        paths.sort_unstable();
        for pair in paths.windows(2).filter(|it| it[0].0.attribute == it[1].0.attribute) {
            let mut steps = pair[0].0.steps.iter().zip(&pair[1].0.steps);
            let how = match steps.find(|(one, other)| one != other) {
                None => "overlap",
                Some((Step::Member(_), Step::Element(_))) => "conflict",
                Some(_) => continue,
            };
            let first = usize::from(pair[0].1 > pair[1].1);
            return self.flaw(error::paths_meet(
                how,
                shown(pair[first].0),
                shown(pair[1 - first].0),
            ));
        }
    }

    /// Parses a `:value` placeholder or a PartiQL literal. Returns `None` if the next token is
    /// neither.
    pub fn value(&mut self) -> Result<Option<Value>> {
        let token = self.peek();
        let all = match &self.source {
            Source::Parameters(_) => return self.literal(),
            Source::Placeholders(_) if token.class != Class::Placeholder => return Ok(None),
            Source::Placeholders(all) => all,
        };
        self.next += 1;
        let value = all.values.get(token.text).cloned();
        if value.is_none() {
            self.note(Rank::Undefined, error::undefined_value(token.text));
        }
        let value = value.filter(|value| self.substitute(token.text, value.size()));
        Ok(Some(value.unwrap_or(Value::Null)))
    }

    /// Defers an error if the operator or function `name` does not accept the type of `value`.
    pub(super) fn require_type(&mut self, name: &str, value: &Value, types: &[&str]) {
        if !types.contains(&value.type_name()) {
            self.flaw(error::operand_type(name, value.type_name()));
        }
    }
}
