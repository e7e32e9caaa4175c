//! The grammar of PartiQL's literals and `?` parameters.

use std::collections::BTreeSet;

use super::error::{self, Result};
use super::parser::{Parser, ValueSource};
use super::tokens::TokenKind;
use crate::Value;

impl Parser<'_> {
    /// Parses a literal or a `?` parameter. Returns `None` if the next token starts neither.
    pub fn parse_literal(&mut self) -> Result<Option<Value>> {
        let is_negative = self.eat("-");
        let value = match self.peek().kind {
            TokenKind::Number => {
                let number: crate::Number = self.next_token().text.parse()?;
                Value::Number(if is_negative { number.negated() } else { number })
            }
            _ if is_negative => return Err(self.syntax_error()),
            TokenKind::StringLiteral => Value::String(self.next_token().unquoted()),
            _ if self.eat("TRUE") => Value::Boolean(true),
            _ if self.eat("FALSE") => Value::Boolean(false),
            _ if self.eat("NULL") => Value::Null,
            _ if self.eat("?") => self.next_parameter()?,
            _ if self.eat("[") => Value::List(self.parse_list_until("]", Self::expect_literal)?),
            _ if self.eat("<<") => build_set(self.parse_list_until(">>", Self::expect_literal)?)
                .ok_or_else(error::bad_set)?,
            _ if self.eat("{") => {
                Value::Map(self.parse_list_until("}", Self::parse_map_entry)?.into_iter().collect())
            }
            _ => return Ok(None),
        };
        Ok(Some(value))
    }

    /// Takes the value for a `?`.
    pub(super) fn next_parameter(&mut self) -> Result<Value> {
        match &mut self.source {
            ValueSource::Parameters(remaining) => {
                remaining.next().ok_or_else(error::parameter_count)
            }
            ValueSource::Placeholders(_) => Err(self.syntax_error()),
        }
    }

    fn expect_literal(&mut self) -> Result<Value> {
        self.parse_literal()?.ok_or_else(|| self.syntax_error())
    }

    fn parse_map_entry(&mut self) -> Result<(String, Value)> {
        let Value::String(name) = self.expect_literal()? else {
            return Err(self.syntax_error());
        };
        self.expect(":")?;
        Ok((name, self.expect_literal()?))
    }

    /// Parses zero or more comma-separated elements, followed by the token `close`.
    fn parse_list_until<T>(
        &mut self,
        close: &str,
        parse_element: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        if self.eat(close) {
            return Ok(Vec::new());
        }
        let elements = self.parse_nested(|parser| parser.parse_separated(",", parse_element))?;
        self.expect(close).map(|()| elements)
    }
}

/// Builds a set value. Returns `None` unless `members` is non-empty, free of duplicates, and all
/// strings, all numbers or all binaries.
fn build_set(members: Vec<Value>) -> Option<Value> {
    let (mut strings, mut numbers, mut binaries) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let count = members.len();
    for member in members {
        match member {
            Value::String(text) => strings.insert(text),
            Value::Number(number) => numbers.insert(number),
            Value::Binary(bytes) => binaries.insert(bytes),
            _ => return None,
        };
    }
    match count {
        0 => None,
        _ if strings.len() == count => Some(Value::StringSet(strings.into_iter().collect())),
        _ if numbers.len() == count => Some(Value::NumberSet(numbers.into_iter().collect())),
        _ => (binaries.len() == count).then_some(Value::BinarySet(binaries.into_iter().collect())),
    }
}
