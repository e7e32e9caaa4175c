//! Parses DynamoDB expressions into `kinfold_attributes` syntax trees.
//!
//! `tokens` is the lexer, and `parser` handles document paths and placeholders. `conditions` and
//! `updates` are the two grammars, which PartiQL shares. `legacy` converts the older non-expression
//! parameters into the same trees, so that one evaluator serves both.

mod conditions;
mod legacy;
pub mod parser;
mod reserved;
pub mod tokens;
pub mod updates;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_attributes::Attributes;
use kinfold_attributes::condition::Condition;
use kinfold_attributes::path::Path;
use kinfold_attributes::update::Update;

use self::parser::{Parser, Source};
use crate::error::{self, Kind, Result};
use crate::members::Members;

const NAMES: &str = "ExpressionAttributeNames";
const VALUES: &str = "ExpressionAttributeValues";
/// Maximum length of an expression, in bytes.
const MAX_BYTES: usize = 4 << 10;
const MAX_PLACEHOLDER_BYTES: usize = 255;

/// The `#name` and `:value` substitutions that a request defines.
#[derive(Debug, Default)]
pub struct Placeholders {
    names: BTreeMap<String, String>,
    values: Attributes,
    used: BTreeSet<String>,
    /// Total size of the names and values substituted so far, in bytes.
    bytes: usize,
}

/// Parses the expressions of one request, falling back to the equivalent legacy parameters.
pub struct Expressions<'r, 'j> {
    request: &'r Members<'j>,
    placeholders: Placeholders,
}

/// Returns the placeholder definitions in `param`. Fails if the map is empty, or if a key is
/// malformed or does not start with `sigil`.
fn defined<'j>(request: &Members<'j>, member: &str, sign: char) -> Result<Members<'j>> {
    let Some(all) = request.object(member)? else {
        return Ok(Members::default());
    };
    let is_word = |word: &str| !word.is_empty() && word.chars().all(tokens::is_of_word);
    let fits = |key: &&str| {
        key.len() <= MAX_PLACEHOLDER_BYTES && key.strip_prefix(sign).is_some_and(is_word)
    };
    if let Some(key) = all.names().find(|key| !fits(key)) {
        return Err(error::bad_placeholder(member, key));
    }
    let is_empty = all.names().next().is_none();
    match is_empty {
        true => Err(error::no_placeholders(member)),
        false => Ok(all),
    }
}

impl Placeholders {
    fn of(request: &Members<'_>) -> Result<Self> {
        let mut placeholders = Placeholders::default();
        let (names, values) = (defined(request, NAMES, '#')?, defined(request, VALUES, ':')?);
        for key in names.names() {
            let name = names.text(key)?.filter(|name| !name.is_empty());
            let name = name.ok_or_else(|| error::empty_name(key))?;
            placeholders.names.insert(key.to_owned(), name);
        }
        for key in values.names() {
            let value = values.value(key).and_then(|value| value.ok_or_else(error::no_type));
            let value = value.map_err(|error| match error.kind {
                Kind::Validation => error::bad_value(error.message, key),
                _ => error,
            })?;
            placeholders.values.insert(key.to_owned(), value);
        }
        Ok(placeholders)
    }
}

impl<'r, 'j> Expressions<'r, 'j> {
    /// Reads the request's placeholders. Fails if the request mixes `legacy_params` with
    /// `expression_params`, or defines placeholders without an expression.
    pub fn of(request: &'r Members<'j>, legacy: &[&str], modern: &[&str]) -> Result<Self> {
        let given = |all: &[&str]| {
            let given: Vec<&str> = all.iter().copied().filter(|it| request.has(it)).collect();
            given.join(", ")
        };
        let (old, new) = (given(legacy), given(modern));
        if !old.is_empty() && !new.is_empty() {
            return Err(error::mixed(old, new));
        }
        if new.is_empty() && request.has(NAMES) {
            return Err(error::names_alone());
        }
        if new.is_empty() && request.has(VALUES) {
            let are = if modern.len() == 1 { "is" } else { "are" };
            return Err(error::values_alone(modern.join(" and "), are));
        }
        Ok(Expressions { request, placeholders: Placeholders::of(request)? })
    }

    /// Parses the expression in `param` with `grammar`. Returns `None` if the parameter is absent.
    fn parse<T>(
        &mut self,
        member: &str,
        grammar: impl FnOnce(&mut Parser<'_>) -> Result<T>,
    ) -> Result<Option<T>> {
        let Some(text) = self.request.text(member)? else {
            return Ok(None);
        };
        let parsed = match text.len() {
            0 => Err(error::empty_expression()),
            1..=MAX_BYTES => {
                Parser::new(&text, Source::Placeholders(&mut self.placeholders)).all(grammar)
            }
            bytes => Err(error::expression_too_long(bytes)),
        };
        parsed.map(Some).map_err(|error| error::in_expression(member, error.message))
    }

    /// Parses the condition expression in `param`, or else its `legacy` equivalent. Returns `None`
    /// if both are absent.
    pub fn condition(&mut self, member: &str, legacy: &str) -> Result<Option<Condition>> {
        match self.parse(member, |parser| parser.condition())? {
            None => legacy::condition(self.request, legacy),
            condition => Ok(condition),
        }
    }

    /// Parses `UpdateExpression`, or else `AttributeUpdates`. Returns an empty update if both are
    /// absent.
    pub fn update(&mut self) -> Result<Update> {
        let update = self.parse("UpdateExpression", |parser| parser.update())?;
        update.map_or_else(|| legacy::update(self.request), Ok)
    }

    pub fn projection(&mut self) -> Result<Option<Vec<Path>>> {
        match self.parse("ProjectionExpression", |parser| parser.paths())? {
            None => legacy::projection(self.request),
            paths => Ok(paths),
        }
    }

    /// Fails if the request defines a placeholder that no expression used.
    pub fn done(self) -> Result<()> {
        let Placeholders { names, values, used, .. } = self.placeholders;
        let defined: [(_, Vec<String>); 2] =
            [(NAMES, names.into_keys().collect()), (VALUES, values.into_keys().collect())];
        for (member, mut keys) in defined {
            keys.retain(|key| !used.contains(key));
            if !keys.is_empty() {
                return Err(error::unused(member, keys.join(", ")));
            }
        }
        Ok(())
    }
}
