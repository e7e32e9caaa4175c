//! The grammar of PartiQL statements and literals. Conditions and updates reuse the expression
//! parser.

use std::collections::BTreeSet;

use kinfold_attributes::condition::Condition;
use kinfold_attributes::edit::Returns;
use kinfold_attributes::path::Path;
use kinfold_attributes::update::Update;
use kinfold_attributes::{Attributes, Value, json};

use crate::error::{self, Result};
use crate::expression::parser::{Parser, Source};
use crate::expression::tokens::Class;

#[derive(Debug)]
pub struct Statement {
    pub table: String,
    pub index: Option<String>,
    /// The `WHERE` clause, if any.
    pub condition: Option<Condition>,
    pub act: Act,
}

#[derive(Debug)]
pub enum Act {
    Select {
        /// The selected paths, or `None` for `SELECT *`.
        paths: Option<Vec<Path>>,
        /// The `ORDER BY` attributes, each paired with true if it is descending.
        order: Vec<(String, bool)>,
    },
    Insert(Attributes),
    Update(Update, Returns),
    Delete(Returns),
    /// `EXISTS(SELECT …)`, a condition check within a transaction.
    Exists,
}

impl Statement {
    /// Parses a PartiQL statement, binding one of `parameters` to each `?`.
    pub fn parse(text: &str, parameters: Vec<Value>) -> Result<Self> {
        let parser = Parser::new(text, Source::Parameters(parameters.into_iter()));
        let statement = parser.all(|parser| {
            let statement = parser.statement()?;
            parser.eat(";");
            if matches!(&parser.source, Source::Parameters(left) if left.len() > 0) {
                parser.flaw(error::parameter_count());
            }
            Ok(statement)
        });
        statement.map_err(|error| error::bad_statement(error.message))
    }
}

impl Parser<'_> {
    fn statement(&mut self) -> Result<Statement> {
        let verbs = ["SELECT", "INSERT", "UPDATE", "DELETE", "EXISTS"];
        let verb = verbs.into_iter().find(|verb| self.eat(verb));
        let (table, condition, act) = match verb.ok_or_else(|| self.unexpected())? {
            "SELECT" => return self.select(),
            "EXISTS" => {
                self.expect("(").and_then(|()| self.expect("SELECT"))?;
                let (select, act) = (self.select()?, Act::Exists);
                return self.expect(")").map(|()| Statement { act, ..select });
            }
            "INSERT" => {
                let table = self.expect("INTO").and_then(|()| self.name())?;
                self.expect("VALUE")?;
                let Some(Value::Map(item)) = self.literal()? else {
                    return Err(self.unexpected());
                };
                // Round-trip through JSON to apply the same validation as for `PutItem`.
                let item = json::read_item(json::write_item(&item).as_bytes())?;
                (table, None, Act::Insert(item))
            }
            "UPDATE" => {
                let (table, update) = (self.name()?, self.update()?);
                (table, self.filter()?, Act::Update(update, self.returning()?))
            }
            _ => {
                let table = self.expect("FROM").and_then(|()| self.name())?;
                (table, self.filter()?, Act::Delete(self.returning()?))
            }
        };
        Ok(Statement { table, index: None, condition, act })
    }

    fn select(&mut self) -> Result<Statement> {
        let paths = (!self.eat("*")).then(|| self.several(",", Self::path)).transpose()?;
        let table = self.expect("FROM").and_then(|()| self.name())?;
        let index = self.eat(".").then(|| self.name()).transpose()?;
        let (condition, mut order) = (self.filter()?, Vec::new());
        if self.eat("ORDER") {
            self.expect("BY")?;
            order = self.several(",", |it| Ok((it.name()?, !it.eat("ASC") && it.eat("DESC"))))?;
        }
        Ok(Statement { table, index, condition, act: Act::Select { paths, order } })
    }

    fn filter(&mut self) -> Result<Option<Condition>> {
        self.eat("WHERE").then(|| self.condition()).transpose()
    }

    fn returning(&mut self) -> Result<Returns> {
        if !self.eat("RETURNING") {
            return Ok(Returns::Nothing);
        }
        let is_all = self.eat("ALL") || self.expect("MODIFIED").map(|()| false)?;
        let is_old = self.eat("OLD") || self.expect("NEW").map(|()| false)?;
        self.expect("*")?;
        Ok(match (is_all, is_old) {
            (true, true) => Returns::AllOld,
            (true, false) => Returns::AllNew,
            (false, true) => Returns::UpdatedOld,
            (false, false) => Returns::UpdatedNew,
        })
    }

    /// Parses a literal or a `?` parameter. Returns `None` if the next token starts neither.
    pub fn literal(&mut self) -> Result<Option<Value>> {
        let is_negative = self.eat("-");
        let value = match self.peek().class {
            Class::Number => {
                let number: kinfold_attributes::Number = self.take().text.parse()?;
                Value::Number(if is_negative { number.negated() } else { number })
            }
            _ if is_negative => return Err(self.unexpected()),
            Class::Text => Value::String(self.take().unquoted()),
            _ if self.eat("TRUE") => Value::Boolean(true),
            _ if self.eat("FALSE") => Value::Boolean(false),
            _ if self.eat("NULL") => Value::Null,
            _ if self.eat("?") => match &mut self.source {
                Source::Parameters(left) => left.next().ok_or_else(error::parameter_count)?,
                Source::Placeholders(_) => return Err(self.unexpected()),
            },
            _ if self.eat("[") => Value::List(self.until("]", Self::element)?),
            _ if self.eat("<<") => {
                set(self.until(">>", Self::element)?).ok_or_else(error::bad_set)?
            }
            _ if self.eat("{") => Value::Map(self.until("}", Self::member)?.into_iter().collect()),
            _ => return Ok(None),
        };
        Ok(Some(value))
    }

    fn element(&mut self) -> Result<Value> {
        self.literal()?.ok_or_else(|| self.unexpected())
    }

    fn member(&mut self) -> Result<(String, Value)> {
        let Value::String(name) = self.element()? else {
            return Err(self.unexpected());
        };
        self.expect(":")?;
        Ok((name, self.element()?))
    }

    /// Parses zero or more comma-separated elements, followed by the token `close`.
    fn until<T>(&mut self, close: &str, one: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        if self.eat(close) {
            return Ok(Vec::new());
        }
        let all = self.deeper(|parser| parser.several(",", one))?;
        self.expect(close).map(|()| all)
    }
}

/// Builds a set value. Returns `None` unless `members` is non-empty, free of duplicates, and all
/// strings, all numbers or all binaries.
fn set(members: Vec<Value>) -> Option<Value> {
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
        _ if strings.len() == count => Some(Value::Strings(strings)),
        _ if numbers.len() == count => Some(Value::Numbers(numbers)),
        _ => (binaries.len() == count).then_some(Value::Binaries(binaries)),
    }
}
