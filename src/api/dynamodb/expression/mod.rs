//! Parses DynamoDB expressions into `kinfold_attributes` syntax trees.
//!
//! This module supplies the parser with a request's placeholders. `legacy` converts the older
//! non-expression parameters into the same trees, so that one evaluator serves both.

mod legacy;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_attributes::condition::Condition;
use kinfold_attributes::expression::{
    self, ExpressionError, MAX_EXPRESSION_BYTES, Parser, ValueSource, is_identifier_char,
};
use kinfold_attributes::path::Path;
use kinfold_attributes::update::Update;
use kinfold_attributes::{Attributes, Value, json};

use crate::error::{self, Error, ErrorKind, Result};
use crate::params::Params;
use crate::parse_budget::ParseBudget;

const ATTRIBUTE_NAMES_PARAM: &str = "ExpressionAttributeNames";
const ATTRIBUTE_VALUES_PARAM: &str = "ExpressionAttributeValues";
/// Maximum total size of the placeholder substitutions in a request, in bytes. Matches the AWS
/// limit.
const MAX_SUBSTITUTED_BYTES: usize = 2 << 20;
const MAX_PLACEHOLDER_BYTES: usize = 255;

/// The `#name` and `:value` substitutions that a request defines.
#[derive(Debug, Default)]
pub struct Placeholders {
    names: BTreeMap<String, String>,
    values: Attributes,
    used_placeholders: BTreeSet<String>,
    /// Total size of the names and values substituted so far, in bytes.
    substituted_bytes: usize,
    budget: ParseBudget,
}

/// Parses the expressions of one request, falling back to the equivalent legacy parameters.
pub struct RequestExpressions<'r, 'j> {
    request: &'r Params<'j>,
    placeholders: Placeholders,
}

/// Returns the placeholder definitions in the request parameter `param`. Fails if the map is empty,
/// or if a placeholder name is malformed or does not start with `sigil` (`#` or `:`).
fn placeholder_definitions<'j>(
    request: &Params<'j>,
    param: &str,
    sigil: char,
) -> Result<Params<'j>> {
    let Some(definitions) = request.object(param)? else {
        return Ok(Params::default());
    };
    let is_word = |word: &str| !word.is_empty() && word.chars().all(is_identifier_char);
    let is_valid = |key: &&str| {
        key.len() <= MAX_PLACEHOLDER_BYTES && key.strip_prefix(sigil).is_some_and(is_word)
    };
    if let Some(key) = definitions.names().find(|key| !is_valid(key)) {
        return Err(error::bad_placeholder(param, key));
    }
    let is_empty = definitions.names().next().is_none();
    if is_empty { Err(error::no_placeholders(param)) } else { Ok(definitions) }
}

impl Placeholders {
    fn from_request(request: &Params<'_>) -> Result<Self> {
        let mut placeholders =
            Placeholders { budget: request.budget().clone(), ..Placeholders::default() };
        let (names, values) = (
            placeholder_definitions(request, ATTRIBUTE_NAMES_PARAM, '#')?,
            placeholder_definitions(request, ATTRIBUTE_VALUES_PARAM, ':')?,
        );
        for key in names.names() {
            let name = names.string(key)?.filter(|name| !name.is_empty());
            let name = name.ok_or_else(|| error::empty_name(key))?;
            json::validate_name(&name)?;
            placeholders.names.insert(key.to_owned(), name);
        }
        for key in values.names() {
            let value = values.value(key).and_then(|value| value.ok_or_else(error::no_type));
            let value = value.map_err(|error| match error.kind {
                ErrorKind::Validation => error::bad_value(error.message, key),
                _ => error,
            })?;
            placeholders.values.insert(key.to_owned(), value);
        }
        Ok(placeholders)
    }

    /// Marks a defined placeholder as used. Fails if the substitutions exceed
    /// [`MAX_SUBSTITUTED_BYTES`], or if a repeated use exceeds the request's parse budget.
    fn record_use(&mut self, placeholder: &str) -> expression::Result<()> {
        let is_first_use = self.used_placeholders.insert(placeholder.to_owned());
        let name_bytes = self.names.get(placeholder).map_or(0, String::len);
        let value = self.values.get(placeholder);
        // Stop measuring once the limit is exceeded, because it traverses the value.
        if self.substituted_bytes <= MAX_SUBSTITUTED_BYTES {
            self.substituted_bytes += value.map_or(name_bytes, Value::size);
        }
        let result = if self.substituted_bytes > MAX_SUBSTITUTED_BYTES {
            Err(error::substitutions_too_long())
        } else if is_first_use {
            Ok(())
        } else {
            self.budget.charge(value.map_or(name_bytes, Value::memory_bytes))
        };
        result.map_err(|error| ExpressionError::Invalid(error.message))
    }
}

impl expression::Placeholders for Placeholders {
    fn name(&mut self, placeholder: &str) -> Option<expression::Result<String>> {
        self.names.get(placeholder)?;
        Some(self.record_use(placeholder).map(|()| self.names[placeholder].clone()))
    }

    fn value(&mut self, placeholder: &str) -> Option<expression::Result<Value>> {
        self.values.get(placeholder)?;
        Some(self.record_use(placeholder).map(|()| self.values[placeholder].clone()))
    }
}

impl<'r, 'j> RequestExpressions<'r, 'j> {
    /// Reads the request's placeholders. Fails if the request mixes `legacy_params` with
    /// `expression_params`, or defines placeholders without an expression.
    pub fn from_request(
        request: &'r Params<'j>,
        legacy_params: &[&str],
        expression_params: &[&str],
    ) -> Result<Self> {
        let present_params = |names: &[&str]| {
            let present_params: Vec<&str> =
                names.iter().copied().filter(|name| request.has(name)).collect();
            present_params.join(", ")
        };
        let (legacy_present, expressions_present) =
            (present_params(legacy_params), present_params(expression_params));
        // Unlike the other legacy parameters, `KeyConditions` conflicts only with its replacement.
        let is_mixed = match &*legacy_present {
            "" => false,
            "KeyConditions" => request.has("KeyConditionExpression"),
            _ => !expressions_present.is_empty(),
        };
        if is_mixed {
            return Err(error::mixed_legacy_and_expressions(legacy_present, expressions_present));
        }
        if expressions_present.is_empty() && request.has(ATTRIBUTE_NAMES_PARAM) {
            return Err(error::names_without_expression());
        }
        if expressions_present.is_empty() && request.has(ATTRIBUTE_VALUES_PARAM) {
            let verb = if expression_params.len() == 1 { "is" } else { "are" };
            return Err(error::values_without_expression(expression_params.join(" and "), verb));
        }
        Ok(RequestExpressions { request, placeholders: Placeholders::from_request(request)? })
    }

    /// Parses the expression in `param` with `grammar`. Returns `None` if the parameter is absent.
    fn parse<T>(
        &mut self,
        param: &str,
        grammar: impl FnOnce(&mut Parser<'_>) -> expression::Result<T>,
    ) -> Result<Option<T>> {
        let Some(text) = self.request.string(param)? else {
            return Ok(None);
        };
        let parsed = match text.len() {
            0 => Err(error::empty_expression()),
            1..=MAX_EXPRESSION_BYTES => {
                Parser::new(&text, ValueSource::Placeholders(&mut self.placeholders))
                    .parse_all(grammar)
                    .map_err(Error::from)
            }
            bytes => Err(error::expression_too_long(bytes)),
        };
        parsed.map(Some).map_err(|error| error::invalid_expression(param, error.message))
    }

    /// Parses the condition expression in the request parameter `param`, falling back to the legacy
    /// parameter `legacy_param`. Returns `None` if both are absent.
    pub fn condition(&mut self, param: &str, legacy_param: &str) -> Result<Option<Condition>> {
        match self.parse(param, |parser| parser.parse_condition_expression())? {
            None => legacy::parse_condition(self.request, legacy_param),
            condition => Ok(condition),
        }
    }

    /// Parses `UpdateExpression`, or else `AttributeUpdates`. Returns an empty update if both are
    /// absent.
    pub fn update(&mut self) -> Result<Update> {
        let update = self.parse("UpdateExpression", |parser| parser.parse_update())?;
        update.map_or_else(|| legacy::parse_update(self.request), Ok)
    }

    pub fn projection(&mut self) -> Result<Option<Vec<Path>>> {
        match self.parse("ProjectionExpression", |parser| parser.parse_paths())? {
            None => legacy::parse_projection(self.request),
            paths => Ok(paths),
        }
    }

    /// Fails if the request defines a placeholder that no expression used.
    pub fn check_all_used(self) -> Result<()> {
        let Placeholders { names, values, used_placeholders, .. } = self.placeholders;
        let defined_placeholders: [(_, Vec<String>); 2] = [
            (ATTRIBUTE_NAMES_PARAM, names.into_keys().collect()),
            (ATTRIBUTE_VALUES_PARAM, values.into_keys().collect()),
        ];
        for (param, mut keys) in defined_placeholders {
            keys.retain(|key| !used_placeholders.contains(key));
            if !keys.is_empty() {
                return Err(error::unused_placeholders(param, keys.join(", ")));
            }
        }
        Ok(())
    }
}
