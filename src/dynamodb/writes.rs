//! Single-item writes: `PutItem`, `UpdateItem`, `DeleteItem`, and the individual actions of a batch
//! or transaction.
//!
//! Guarantees: all validation that does not need the stored item happens before the write is sent
//! to the Raft leader. An SDK retry gets the original result, even after a leader change.

use kinfold_api::access::shares::usage;
use kinfold_attributes::condition::Condition;
use kinfold_attributes::edit::{Action, Edit, Report, Returns};
use kinfold_attributes::update::Update;
use kinfold_attributes::{Attributes, Fault, MAX_ITEM_BYTES, json, size_of_item};
use kinfold_protocol::access::Action as Right;
use kinfold_protocol::groups::StrictItem;
use kinfold_protocol::strict::request::{
    self as strict, Ask, Attempt, Ends, Item, Name, Response, Verdict, Version,
};

use crate::context::{Context, Invocation, hash, refused};
use crate::cost::Bill;
use crate::error::{self, Result};
use crate::expression::Expressions;
use crate::keys::{Place, only};
use crate::members::{Bounds, Members};
use crate::reads::attributes;
use crate::reply::Reply;

/// The allowed values of the `ReturnValues` parameter.
const RETURNS: [(&str, Returns); 5] = [
    ("ALL_NEW", Returns::AllNew),
    ("UPDATED_OLD", Returns::UpdatedOld),
    ("ALL_OLD", Returns::AllOld),
    ("NONE", Returns::Nothing),
    ("UPDATED_NEW", Returns::UpdatedNew),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    Put,
    Update,
    Delete,
    Check,
}

/// A parsed write that has not been validated against its table yet.
#[derive(Debug)]
pub struct Wish {
    pub table: String,
    pub verb: Verb,
    /// The full item for a put, or the primary key for other writes.
    pub attributes: Attributes,
    pub update: Update,
    pub condition: Option<Condition>,
    pub returns: Returns,
    /// Whether to return the current item if the condition fails
    /// (`ReturnValuesOnConditionCheckFailure`).
    pub shows_obstacle: bool,
}

/// A validated and authorized write, ready to be sent to the item's Raft leader.
#[derive(Debug)]
pub struct Write {
    pub place: Place,
    edit: Edit,
    shows_obstacle: bool,
    /// The partition key attribute for `ItemCollectionMetrics`. `None` unless the table has local
    /// indexes.
    collection: Option<Attributes>,
}

/// Returns whether `ReturnItemCollectionMetrics` is `SIZE`.
pub fn wants_metrics(bounds: &mut Bounds, request: &Members<'_>) -> Result<bool> {
    Ok(bounds.word(request, "ReturnItemCollectionMetrics", &["SIZE", "NONE"])? == Some("SIZE"))
}

/// Returns whether `ReturnValuesOnConditionCheckFailure` is `ALL_OLD`.
pub fn wants_obstacle(bounds: &mut Bounds, request: &Members<'_>) -> Result<bool> {
    let member = "ReturnValuesOnConditionCheckFailure";
    Ok(bounds.word(request, member, &["ALL_OLD", "NONE"])? == Some("ALL_OLD"))
}

impl Wish {
    /// Creates a write with no condition and no return values. Fails if the item of a put is too
    /// large.
    pub fn plain(table: &str, verb: Verb, attributes: Attributes) -> Result<Self> {
        if verb == Verb::Put && size_of_item(&attributes) > MAX_ITEM_BYTES {
            return Err(error::item_too_large());
        }
        Ok(Wish {
            table: table.to_owned(),
            verb,
            attributes,
            update: Update::default(),
            condition: None,
            returns: Returns::Nothing,
            shows_obstacle: false,
        })
    }

    /// Parses a write request or a transaction action. `validator` holds the violations already
    /// found in its other parameters.
    pub fn of(table: &str, verb: Verb, request: &Members<'_>, mut bounds: Bounds) -> Result<Self> {
        let member = if verb == Verb::Put { "Item" } else { "Key" };
        bounds.require(request, member);
        let word = bounds.word(request, "ReturnValues", &RETURNS.map(|(word, _)| word))?;
        let returns = RETURNS.into_iter().find(|(known, _)| Some(*known) == word);
        let returns = returns.unwrap_or_default().1;
        let shows_obstacle = wants_obstacle(&mut bounds, request)?;
        bounds.done()?;
        let attributes = request.item(member)?.unwrap_or_default();
        // The first entry of each parameter list below only applies to updates.
        let first = usize::from(verb != Verb::Update);
        let legacy = &["AttributeUpdates", "Expected", "ConditionalOperator"][first..];
        let modern = &["UpdateExpression", "ConditionExpression"][first..];
        let mut expressions = Expressions::of(request, legacy, modern)?;
        let update = (verb == Verb::Update).then(|| expressions.update()).transpose()?;
        let condition = expressions.condition("ConditionExpression", "Expected")?;
        expressions.done()?;
        if verb != Verb::Update && !matches!(returns, Returns::Nothing | Returns::AllOld) {
            return Err(error::bad_return_values());
        }
        Ok(Wish {
            update: update.unwrap_or_default(),
            condition,
            returns,
            shows_obstacle,
            ..Wish::plain(table, verb, attributes)?
        })
    }

    /// Estimates the size of the write, in bytes.
    pub fn size(&self) -> usize {
        size_of_item(&self.attributes) + self.update.size()
    }
}

impl Context<'_> {
    /// Validates a write against the table schema, and checks the caller's permissions and rate
    /// limits.
    pub fn prepare(&self, wish: Wish, bill: &Bill) -> Result<Write> {
        let needed = if wish.verb == Verb::Check { Right::Read } else { Right::Write };
        let table = self.table(&wish.table, needed)?;
        let shape = table.shape();
        let place = match wish.verb {
            Verb::Put => Place::of_item(self.node, &table, &wish.attributes)?,
            _ => Place::of_key(self.node, &table, &wish.attributes)?,
        };
        self.may_at(needed, &table, &place.partition_key)?;
        if wish.condition.is_some() || wish.returns != Returns::Nothing {
            self.may_at(Right::Read, &table, &place.partition_key)?;
        }
        let mut changed = wish.update.0.iter().map(|(path, _)| &path.attribute);
        if let Some(key) = changed.find(|name| shape.keys.has(name)) {
            return Err(error::key_updated(key));
        }
        shape.check_indexes(&wish.attributes, None)?;
        self.admit(&table, usage::of_write(wish.size()))?;
        let has_collections = shape.indexes.iter().any(|index| index.is_local);
        let collection = has_collections.then(|| only(&wish.attributes, [&shape.keys.partition]));
        let action = match wish.verb {
            Verb::Put => Action::Put(wish.attributes),
            Verb::Update => Action::Update(wish.attributes, wish.update),
            Verb::Delete => Action::Delete,
            Verb::Check => Action::Check,
        };
        let edit = Edit {
            shape: shape.clone(),
            condition: wish.condition,
            action,
            returns: wish.returns,
            counts: bill.is_wanted(),
        };
        Ok(Write { place, edit, shows_obstacle: wish.shows_obstacle, collection })
    }

    /// Executes one write. Returns the JSON of the attributes selected by `ReturnValues`, if any.
    pub async fn write(&self, write: &Write, bill: &mut Bill) -> Result<Option<String>> {
        let question = write.question(self, self.invocation().as_ref());
        let response = self.node.strict(question).await;
        write.outcome(self, response, bill).await
    }
}

impl Write {
    /// Returns the request to send to the leader. An unconditional put or delete that reports
    /// nothing avoids an edit, so the leader need not parse the stored item.
    pub fn ask(&self, now_us: u64) -> Ask {
        let is_plain = self.edit.condition.is_none() && !self.edit.is_reported();
        let condition = strict::Condition::None;
        match &self.edit.action {
            Action::Put(item) if is_plain => Ask::Put {
                value: json::write_item(item).into(),
                content_type: json::CONTENT_TYPE.into(),
                ends: (self.edit.shape.end_of(item, now_us)).map_or(Ends::Never, Ends::At),
                condition,
            },
            Action::Delete if is_plain => Ask::Delete { condition },
            _ => Ask::Edit(self.edit.write().into()),
        }
    }

    /// Builds the request for the item's Raft group. Its request id is derived from the SDK
    /// invocation, so that retries are deduplicated.
    pub fn question(&self, context: &Context<'_>, invocation: Option<&Invocation>) -> StrictItem {
        let now_us = context.node.shared_us();
        let attempt = invocation.map(|invocation| {
            let name = hash(&[&invocation.hash, self.place.key.as_bytes()]);
            Attempt {
                name: Name(std::array::from_fn(|place| name[place])),
                // The request id already hashes the whole request, so a constant digest is enough.
                digest: 1,
                sent_us: if invocation.is_first { now_us } else { 0 },
                is_first: invocation.is_first,
            }
        });
        StrictItem { attempt, ..self.place.ask(self.ask(now_us)) }
    }

    /// Converts the leader's response into returned attributes or a DynamoDB error, and records the
    /// consumed capacity.
    pub async fn outcome(
        &self,
        context: &Context<'_>,
        response: Response,
        bill: &mut Bill,
    ) -> Result<Option<String>> {
        let Response::Written { verdict, present } = response else {
            return Err(refused(response));
        };
        let report = match (verdict, present) {
            (Verdict::Unmet { version }, mut present) => {
                if let (true, None, Some(version)) = (self.shows_obstacle, &present, version) {
                    present = self.still(context, version).await?;
                }
                let shown = present.as_ref().filter(|_| self.shows_obstacle);
                let shown = shown.and_then(|item| str::from_utf8(&item.value).ok());
                return Err(error::condition_failed().showing("Item", shown));
            }
            (Verdict::NotOperated { why, .. }, _) => {
                let kind = error::Kind::Misfit;
                return Err(error::Error { kind, ..Fault::read(&why).into() });
            }
            (Verdict::Operated { value, .. }, _) | (_, Some(Item { value, .. })) => {
                Report::read(&value)
            }
            (Verdict::Done { version }, None) if self.edit.returns != Returns::Nothing => {
                Some(self.report_anew(context, version).await?)
            }
            (Verdict::Done { .. } | Verdict::NotFound, None) => None,
        };
        let report = report.unwrap_or_default();
        bill.write(&self.place.table, &report.cost);
        Ok(report.attributes)
    }

    /// Reads the item. Returns `None` unless it is still at `version`.
    async fn still(&self, context: &Context<'_>, version: Version) -> Result<Option<Item>> {
        let item = context.get(&self.place).await?;
        Ok(item.filter(|item| item.version == version))
    }

    /// Reconstructs the return values of a retried write from the current item, for results too
    /// large for the deduplication table. Fails if the item has changed or old values were
    /// requested.
    async fn report_anew(&self, context: &Context<'_>, version: Version) -> Result<Report> {
        let item = self.still(context, version).await?;
        let new = item.as_ref().map(attributes).transpose()?;
        let shown = self.edit.shown(None, new.as_ref());
        Ok(Report { attributes: Some(shown.ok_or_else(error::report_lost)?), ..Report::default() })
    }

    /// Returns the write's `ItemCollectionMetrics`, or `None` if the table has no local index.
    /// Collection sizes are unlimited and not tracked, so the estimate is always the lowest range
    /// that AWS reports.
    pub fn metrics(&self) -> Option<String> {
        let metrics =
            Reply::default().with_item("ItemCollectionKey", Some(self.collection.as_ref()?));
        Some(metrics.with("SizeEstimateRangeGB", [0.0, 1.0]).json())
    }
}

/// Returns the `ItemCollectionMetrics` of `writes`, grouped by table. Returns `None` if no table
/// has a local index.
pub fn metrics_of(writes: &[Write]) -> Option<String> {
    let mut tables = std::collections::BTreeMap::<&str, std::collections::BTreeSet<String>>::new();
    for (write, metrics) in writes.iter().filter_map(|it| Some((it, it.metrics()?))) {
        tables.entry(&write.place.table.name).or_default().insert(metrics);
    }
    let add = |reply: Reply, (table, all)| reply.with_list(table, all);
    (!tables.is_empty()).then(|| tables.into_iter().fold(Reply::default(), add).json())
}

async fn single(context: &Context<'_>, request: &Members<'_>, verb: Verb) -> Result<Reply> {
    let table = request.table()?;
    let mut bounds = Bounds::default();
    let mut bill = Bill::of(&mut bounds, request)?;
    let wants_metrics = wants_metrics(&mut bounds, request)?;
    let write = context.prepare(Wish::of(&table, verb, request, bounds)?, &bill)?;
    let shown = context.write(&write, &mut bill).await?;
    let metrics = wants_metrics.then(|| write.metrics()).flatten();
    let reply = Reply::default().with_json("Attributes", shown);
    Ok(bill.add_to(reply.with_json("ItemCollectionMetrics", metrics)))
}

pub async fn put_item(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    single(context, request, Verb::Put).await
}

pub async fn update_item(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    single(context, request, Verb::Update).await
}

pub async fn delete_item(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    single(context, request, Verb::Delete).await
}
