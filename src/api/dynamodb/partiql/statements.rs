//! The grammar of PartiQL statements and literals. Conditions and updates reuse the expression
//! parser.

use std::collections::BTreeSet;

use kinfold_attributes::condition::Condition;
use kinfold_attributes::item_write::ReturnValues;
use kinfold_attributes::path::Path;
use kinfold_attributes::update::Update;
use kinfold_attributes::{Attributes, Value, json};

use crate::error::{self, Result};
use crate::expression::parser::{Parser, ValueSource};
use crate::expression::tokens::TokenKind;

#[derive(Debug)]
pub struct Statement {
    pub table: String,
    pub index: Option<String>,
    /// The `WHERE` clause, if any.
    pub condition: Option<Condition>,
    pub kind: StatementKind,
}

#[derive(Debug)]
pub enum StatementKind {
    Select {
        /// The selected paths, or `None` for `SELECT *`.
        paths: Option<Vec<Path>>,
        /// The `ORDER BY` clause, as pairs of attribute name and a flag that is true for descending
        /// order.
        order: Vec<(String, bool)>,
    },
    Insert(Attributes),
    Update(Update, ReturnValues),
    Delete(ReturnValues),
    /// `EXISTS(SELECT …)`, a condition check within a transaction.
    Exists,
}

impl Statement {
    /// Parses a PartiQL statement, binding one of `parameters` to each `?`.
    pub fn parse(text: &str, parameters: Vec<Value>) -> Result<Self> {
        let parser = Parser::new(text, ValueSource::Parameters(parameters.into_iter()));
        let statement = parser.parse_all(|parser| {
            let statement = parser.parse_statement()?;
            parser.eat(";");
            if matches!(&parser.source, ValueSource::Parameters(remaining) if remaining.len() > 0) {
                parser.defer_error(error::parameter_count());
            }
            Ok(statement)
        });
        statement.map_err(|error| error::bad_statement(error.message))
    }
}

impl Parser<'_> {
    fn parse_statement(&mut self) -> Result<Statement> {
        let verbs = ["SELECT", "INSERT", "UPDATE", "DELETE", "EXISTS"];
        let verb = verbs.into_iter().find(|verb| self.eat(verb));
        let (table, condition, kind) = match verb.ok_or_else(|| self.syntax_error())? {
            "SELECT" => return self.parse_select(),
            "EXISTS" => {
                self.expect("(").and_then(|()| self.expect("SELECT"))?;
                let (select, kind) = (self.parse_select()?, StatementKind::Exists);
                return self.expect(")").map(|()| Statement { kind, ..select });
            }
            "INSERT" => {
                let table = self.expect("INTO").and_then(|()| self.parse_name())?;
                self.expect("VALUE")?;
                let Some(Value::Map(item)) = self.parse_literal()? else {
                    return Err(self.syntax_error());
                };
                // Round-trip through JSON to apply the same validation as for `PutItem`.
                let item_json = json::serialize_item(&item.into_iter().collect());
                let item = json::parse_item(item_json.as_bytes())?;
                (table, None, StatementKind::Insert(item))
            }
            "UPDATE" => {
                let (table, update) = (self.parse_name()?, self.parse_update()?);
                (table, self.parse_where()?, StatementKind::Update(update, self.parse_returning()?))
            }
            _ => {
                let table = self.expect("FROM").and_then(|()| self.parse_name())?;
                (table, self.parse_where()?, StatementKind::Delete(self.parse_returning()?))
            }
        };
        Ok(Statement { table, index: None, condition, kind })
    }

    fn parse_select(&mut self) -> Result<Statement> {
        let paths =
            (!self.eat("*")).then(|| self.parse_separated(",", Self::parse_path)).transpose()?;
        let table = self.expect("FROM").and_then(|()| self.parse_name())?;
        let index = self.eat(".").then(|| self.parse_name()).transpose()?;
        let (condition, mut order) = (self.parse_where()?, Vec::new());
        if self.eat("ORDER") {
            self.expect("BY")?;
            order = self.parse_separated(",", |parser| {
                Ok((parser.parse_name()?, !parser.eat("ASC") && parser.eat("DESC")))
            })?;
        }
        Ok(Statement { table, index, condition, kind: StatementKind::Select { paths, order } })
    }

    fn parse_where(&mut self) -> Result<Option<Condition>> {
        self.eat("WHERE").then(|| self.parse_condition()).transpose()
    }

    fn parse_returning(&mut self) -> Result<ReturnValues> {
        if !self.eat("RETURNING") {
            return Ok(ReturnValues::Nothing);
        }
        let is_all = self.eat("ALL") || self.expect("MODIFIED").map(|()| false)?;
        let is_old = self.eat("OLD") || self.expect("NEW").map(|()| false)?;
        self.expect("*")?;
        Ok(match (is_all, is_old) {
            (true, true) => ReturnValues::AllOld,
            (true, false) => ReturnValues::AllNew,
            (false, true) => ReturnValues::UpdatedOld,
            (false, false) => ReturnValues::UpdatedNew,
        })
    }

    /// Parses a literal or a `?` parameter. Returns `None` if the next token starts neither.
    pub fn parse_literal(&mut self) -> Result<Option<Value>> {
        let is_negative = self.eat("-");
        let value = match self.peek().kind {
            TokenKind::Number => {
                let number: kinfold_attributes::Number = self.next_token().text.parse()?;
                Value::Number(if is_negative { number.negated() } else { number })
            }
            _ if is_negative => return Err(self.syntax_error()),
            TokenKind::StringLiteral => Value::String(self.next_token().unquoted()),
            _ if self.eat("TRUE") => Value::Boolean(true),
            _ if self.eat("FALSE") => Value::Boolean(false),
            _ if self.eat("NULL") => Value::Null,
            _ if self.eat("?") => match &mut self.source {
                ValueSource::Parameters(remaining) => {
                    remaining.next().ok_or_else(error::parameter_count)?
                }
                ValueSource::Placeholders(_) => return Err(self.syntax_error()),
            },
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
