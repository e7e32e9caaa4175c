//! The grammar of PartiQL statements. Their conditions, updates and literals are those of the
//! expression parser.

use kinfold_attributes::condition::Condition;
use kinfold_attributes::expression::{Parser, Result, ValueSource};
use kinfold_attributes::item_write::ReturnValues;
use kinfold_attributes::path::Path;
use kinfold_attributes::update::Update;
use kinfold_attributes::{Attributes, Value, json};

use crate::error::{self, Error};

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
    pub fn parse(text: &str, parameters: Vec<Value>) -> error::Result<Self> {
        let parser = Parser::new(text, ValueSource::Parameters(parameters.into_iter()));
        let statement = parser.parse_all(|parser| {
            let statement = parse_statement(parser)?;
            parser.eat(";");
            Ok(statement)
        });
        statement.map_err(|error| error::bad_statement(Error::from(error).message))
    }
}

fn parse_statement(parser: &mut Parser<'_>) -> Result<Statement> {
    let verbs = ["SELECT", "INSERT", "UPDATE", "DELETE", "EXISTS"];
    let verb = verbs.into_iter().find(|verb| parser.eat(verb));
    let (table, condition, kind) = match verb.ok_or_else(|| parser.syntax_error())? {
        "SELECT" => return parse_select(parser),
        "EXISTS" => {
            parser.expect("(").and_then(|()| parser.expect("SELECT"))?;
            let (select, kind) = (parse_select(parser)?, StatementKind::Exists);
            return parser.expect(")").map(|()| Statement { kind, ..select });
        }
        "INSERT" => {
            let table = parser.expect("INTO").and_then(|()| parser.parse_name())?;
            parser.expect("VALUE")?;
            let Some(Value::Map(item)) = parser.parse_literal()? else {
                return Err(parser.syntax_error());
            };
            // Round-trip through JSON to apply the same validation as for `PutItem`.
            let item_json = json::serialize_item(&item.into_iter().collect());
            let item = json::parse_item(item_json.as_bytes())?;
            (table, None, StatementKind::Insert(item))
        }
        "UPDATE" => {
            let (table, update) = (parser.parse_name()?, parser.parse_update()?);
            (table, parse_where(parser)?, StatementKind::Update(update, parse_returning(parser)?))
        }
        _ => {
            let table = parser.expect("FROM").and_then(|()| parser.parse_name())?;
            (table, parse_where(parser)?, StatementKind::Delete(parse_returning(parser)?))
        }
    };
    Ok(Statement { table, index: None, condition, kind })
}

fn parse_select(parser: &mut Parser<'_>) -> Result<Statement> {
    let paths =
        (!parser.eat("*")).then(|| parser.parse_separated(",", Parser::parse_path)).transpose()?;
    let table = parser.expect("FROM").and_then(|()| parser.parse_name())?;
    let index = parser.eat(".").then(|| parser.parse_name()).transpose()?;
    let (condition, mut order) = (parse_where(parser)?, Vec::new());
    if parser.eat("ORDER") {
        parser.expect("BY")?;
        order = parser.parse_separated(",", |parser| {
            Ok((parser.parse_name()?, !parser.eat("ASC") && parser.eat("DESC")))
        })?;
    }
    Ok(Statement { table, index, condition, kind: StatementKind::Select { paths, order } })
}

fn parse_where(parser: &mut Parser<'_>) -> Result<Option<Condition>> {
    parser.eat("WHERE").then(|| parser.parse_condition()).transpose()
}

fn parse_returning(parser: &mut Parser<'_>) -> Result<ReturnValues> {
    if !parser.eat("RETURNING") {
        return Ok(ReturnValues::Nothing);
    }
    let is_all = parser.eat("ALL") || parser.expect("MODIFIED").map(|()| false)?;
    let is_old = parser.eat("OLD") || parser.expect("NEW").map(|()| false)?;
    parser.expect("*")?;
    Ok(match (is_all, is_old) {
        (true, true) => ReturnValues::AllOld,
        (true, false) => ReturnValues::AllNew,
        (false, true) => ReturnValues::UpdatedOld,
        (false, false) => ReturnValues::UpdatedNew,
    })
}
