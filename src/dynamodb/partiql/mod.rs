//! PartiQL: `ExecuteStatement`, `BatchExecuteStatement` and `ExecuteTransaction`.
//!
//! Statements are translated into the same reads and writes that the other operations use.
//! `statements` is the parser, and `select` executes paginated reads.
//!
//! Guarantees: `INSERT` never overwrites an item, and `UPDATE` never creates one.

mod select;
pub mod statements;

use kinfold_attributes::condition::Condition;
use kinfold_attributes::edit::Returns;
use kinfold_attributes::path::Path;
use kinfold_attributes::{Attributes, json};
use kinfold_protocol::access::Action;

use self::select::{choices, selected};
use self::statements::{Act, Statement};
use crate::context::Context;
use crate::cost::Bill;
use crate::error::{self, Error, Kind, Result};
use crate::members::{Bounds, Members, table_name};
use crate::query::Listing;
use crate::reads::Showing;
use crate::reply::Reply;
use crate::transactions::{Token, actions, read_all, responses, write_all};
use crate::writes::{Verb, Wish, wants_obstacle};

/// Maximum length of a PartiQL statement, in characters.
const MAX_LENGTH: i64 = 8_192;
const MAX_BATCH: i64 = 25;

/// A parsed PartiQL statement and its per-statement options.
struct Asked {
    statement: Statement,
    is_strong: bool,
    shows_obstacle: bool,
}

impl Asked {
    fn of(request: &Members<'_>, mut bounds: Bounds) -> Result<Self> {
        let text = bounds.text(request, "Statement", 1..=MAX_LENGTH)?;
        let shows_obstacle = wants_obstacle(&mut bounds, request)?;
        bounds.done()?;
        let mut statement = Statement::parse(&text, request.values("Parameters")?)?;
        statement.table = table_name(&statement.table, "tableName")?;
        Ok(Asked {
            statement,
            is_strong: request.get("ConsistentRead")?.unwrap_or(false),
            shows_obstacle,
        })
    }

    fn reads(&self) -> bool {
        matches!(self.statement.act, Act::Select { .. })
    }

    fn inserts(&self) -> bool {
        matches!(self.statement.act, Act::Insert(_))
    }

    /// Extracts the primary key from the `WHERE` clause. Fails unless the clause identifies exactly
    /// one item.
    fn key(&self, context: &Context<'_>, action: Action) -> Result<Attributes> {
        let table = context.table(&self.statement.table, action)?;
        let condition =
            self.statement.condition.as_ref().filter(|_| self.statement.index.is_none());
        let only = |name: &String| match &choices(condition?, name)?[..] {
            [value] => Some((name.clone(), value.clone())),
            _ => None,
        };
        let key: Option<Attributes> =
            table.shape().keys.iter().map(|key| only(&key.name)).collect();
        key.ok_or_else(error::where_lacks_key)
    }

    /// Converts a single-item `SELECT` into the table name, key and options of a point read.
    fn get(&self, context: &Context<'_>, is_strong: bool) -> Result<(String, Attributes, Showing)> {
        let showing = Showing { projection: None, is_strong };
        Ok((self.statement.table.clone(), self.key(context, Action::Read)?, showing))
    }

    /// Applies a `SELECT`'s filter and projection to the item that was read. Returns `None` if the
    /// item is absent or does not match.
    fn shown(&self, found: Option<String>) -> Result<Option<String>> {
        let (Some(found), Act::Select { paths, .. }) = (found, &self.statement.act) else {
            return Ok(None);
        };
        let item = json::read_item(found.as_bytes())?;
        let holds = self.statement.condition.as_ref().is_none_or(|it| it.holds(&item));
        Ok(holds.then(|| selected(paths.as_deref(), &item)))
    }

    /// Converts an `INSERT`, `UPDATE`, `DELETE` or `EXISTS` statement into a write request.
    fn wish(self, context: &Context<'_>) -> Result<Wish> {
        let table = context.table(&self.statement.table, Action::Write)?;
        let is_absent = Condition::Exists(Path::of(&table.shape().keys.partition.name)).negated();
        let key = self.key(context, Action::Write);
        let plain = |verb, attributes| Wish::plain(&table.name, verb, attributes);
        // The `WHERE` clause includes the key attributes, so the condition fails if the item does
        // not exist.
        let condition = self.statement.condition;
        let (wish, condition) = match self.statement.act {
            Act::Insert(item) => (plain(Verb::Put, item)?, Some(is_absent)),
            Act::Update(update, returns) => {
                (Wish { update, returns, ..plain(Verb::Update, key?)? }, condition)
            }
            Act::Delete(returns @ (Returns::Nothing | Returns::AllOld)) => {
                let either = Condition::Any([is_absent].into_iter().chain(condition).collect());
                (Wish { returns, ..plain(Verb::Delete, key?)? }, Some(either))
            }
            Act::Delete(_) => return Err(error::bad_return_values()),
            Act::Exists | Act::Select { .. } => (plain(Verb::Check, key?)?, condition),
        };
        Ok(Wish { condition, shows_obstacle: self.shows_obstacle, ..wish })
    }

    /// Executes a single-item statement outside a transaction. Returns the JSON of the item to
    /// return, if any.
    async fn run(self, context: &Context<'_>, bill: &mut Bill) -> Result<Option<String>> {
        if self.reads() {
            let (table, key, showing) = self.get(context, self.is_strong)?;
            let place = context.readable(&table, &key)?;
            let found = context.get(&place).await?;
            return self.shown(showing.show(context, bill, &place, found.as_ref())?);
        }
        if matches!(self.statement.act, Act::Exists) {
            return Err(error::check_alone());
        }
        let inserts = self.inserts();
        let write = context.prepare(self.wish(context)?, bill)?;
        context.write(&write, bill).await.map_err(|error| of_insert(inserts, error))
    }
}

/// Maps the failed condition of an `INSERT` to `DuplicateItemException`.
fn of_insert(inserts: bool, error: Error) -> Error {
    match error.kind {
        Kind::ConditionFailed if inserts => error::duplicate_item(),
        _ => error,
    }
}

/// Returns true if all statements are reads and false if all are writes. Fails on a mix of both.
fn all_read<'a>(all: impl Iterator<Item = &'a Asked>) -> Result<bool> {
    let reads: Vec<bool> = all.map(Asked::reads).collect();
    match (reads.contains(&true), reads.contains(&false)) {
        (true, true) => Err(error::reads_and_writes()),
        (reads, _) => Ok(reads),
    }
}

pub async fn statement(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let mut bill = Bill::of(&mut bounds, request)?;
    let limit = bounds.number(request, "Limit", 1..=i64::MAX)?;
    let asked = Asked::of(request, bounds)?;
    let Statement { table, index, condition, act: Act::Select { paths, order } } = asked.statement
    else {
        let shown = asked.run(context, &mut bill).await?;
        return Ok(bill.add_to(Reply::default().with_list("Items", shown)));
    };
    let listing = Listing {
        table,
        index,
        select: None,
        limit,
        start: request.text("NextToken")?.as_deref().map(select::start).transpose()?,
        filter: condition,
        showing: Showing { projection: paths, is_strong: asked.is_strong },
        bill,
    };
    select::select(context, listing, &order).await
}

pub async fn batch(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let statements = bounds.list(request, "Statements", 1..=MAX_BATCH)?;
    let mut bill = Bill::of(&mut bounds, request)?;
    bounds.done()?;
    let all: Vec<Result<Asked>> =
        statements.iter().map(|it| Asked::of(it, Bounds::default())).collect();
    all_read(all.iter().flatten())?;
    let mut written = std::collections::BTreeSet::new();
    for asked in all.iter().flatten().filter(|asked| !asked.reads()) {
        let table = context.find(&asked.statement.table);
        let key = match (&asked.statement.act, table) {
            (Act::Insert(item), Some(table)) => {
                Some(crate::keys::only(item, table.shape().keys.iter()))
            }
            _ => asked.key(context, Action::Write).ok(),
        };
        if key.is_some_and(|key| !written.insert((&asked.statement.table, json::write_item(&key))))
        {
            return Err(error::key_twice());
        }
    }
    let mut told = Vec::new();
    for asked in all {
        let table = asked.as_ref().ok().map(|asked| asked.statement.table.clone());
        let outcome = match asked {
            Ok(asked) => asked.run(context, &mut bill).await,
            Err(error) => Err(error),
        };
        let reply = Reply::of("TableName", table);
        told.push(match outcome {
            Ok(shown) => reply.with_json("Item", shown),
            Err(Error { kind, message, more }) => {
                reply.with_object("Error", more.with("Code", kind.code()).with("Message", message))
            }
        });
    }
    Ok(bill.list_in(Reply::default().with_list("Responses", told.into_iter().map(Reply::json))))
}

pub async fn transaction(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let (statements, bill) = actions(&mut bounds, request, "TransactStatements")?;
    let token = Token::of(context, &mut bounds, request, "TransactStatements")?;
    bounds.done()?;
    let all = statements.iter().map(|it| Asked::of(it, Bounds::default()));
    let all = all.collect::<Result<Vec<Asked>>>()?;
    let reads = all_read(all.iter())?;
    let mut bill = bill.of_transaction(!reads);
    if reads {
        let gets = all.iter().map(|it| it.get(context, true)).collect::<Result<Vec<_>>>()?;
        let found = read_all(context, &gets, &mut bill).await?;
        let shown = all.iter().zip(found).map(|(asked, found)| asked.shown(found));
        return Ok(responses(shown.collect::<Result<_>>()?, &bill));
    }
    let inserts: Vec<bool> = all.iter().map(Asked::inserts).collect();
    let wishes = all.into_iter().map(|it| it.wish(context)).collect::<Result<_>>()?;
    let reason = |place: usize, error| of_insert(inserts[place], error);
    write_all(context, wishes, (token, &mut bill), reason).await?;
    Ok(responses(Vec::new(), &bill))
}
