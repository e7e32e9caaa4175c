//! Writes of single items: `PutItem`, `UpdateItem` and `DeleteItem`, and each action of a batch or a
//! transaction.
//!
//! Promises: all that can be checked without the stored item is checked before the leader is asked; an SDK that
//! sends a call again gets the first result, from whichever node leads by then.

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

/// The words of `ReturnValues`.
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

/// A write as its request has it, before the table is known.
#[derive(Debug)]
pub struct Wish {
    pub table: String,
    pub verb: Verb,
    /// The item of a put, else the key.
    pub attributes: Attributes,
    pub update: Update,
    pub condition: Option<Condition>,
    pub returns: Returns,
    /// Whether the client wants to see the item that fails the condition.
    pub shows_obstacle: bool,
}

/// A write that can be sent to its leader.
#[derive(Debug)]
pub struct Write {
    pub place: Place,
    edit: Edit,
    shows_obstacle: bool,
    /// The partition key, if the table has local indexes.
    collection: Option<Attributes>,
}

/// Reads whether the client wants to hear of item collections.
pub fn wants_metrics(bounds: &mut Bounds, request: &Members<'_>) -> Result<bool> {
    Ok(bounds.word(request, "ReturnItemCollectionMetrics", &["SIZE", "NONE"])? == Some("SIZE"))
}

/// Reads whether the client wants to see an item that fails its condition.
pub fn wants_obstacle(bounds: &mut Bounds, request: &Members<'_>) -> Result<bool> {
    let member = "ReturnValuesOnConditionCheckFailure";
    Ok(bounds.word(request, member, &["ALL_OLD", "NONE"])? == Some("ALL_OLD"))
}

impl Wish {
    /// A write without a condition, which returns nothing.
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

    /// Reads a request, or an action of a transaction. `bounds` has what was found in its other members.
    pub fn of(table: &str, verb: Verb, request: &Members<'_>, mut bounds: Bounds) -> Result<Self> {
        let member = if verb == Verb::Put { "Item" } else { "Key" };
        bounds.require(request, member);
        let word = bounds.word(request, "ReturnValues", &RETURNS.map(|(word, _)| word))?;
        let returns = RETURNS.into_iter().find(|(known, _)| Some(*known) == word);
        let returns = returns.unwrap_or_default().1;
        let shows_obstacle = wants_obstacle(&mut bounds, request)?;
        bounds.done()?;
        let attributes = request.item(member)?.unwrap_or_default();
        // Only an update has the first of each.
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

    /// About how many bytes it writes.
    pub fn size(&self) -> usize {
        size_of_item(&self.attributes) + self.update.size()
    }
}

impl Context<'_> {
    /// Holds a write against its table, and against the client's rights and limits.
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

    /// Carries out one write, and returns the JSON of the attributes that its client wants to see.
    pub async fn write(&self, write: &Write, bill: &mut Bill) -> Result<Option<String>> {
        let question = write.question(self, self.invocation().as_ref());
        let response = self.node.strict(question).await;
        write.outcome(self, response, bill).await
    }
}

impl Write {
    /// What the leader is asked. It need not look into the stored item for a plain put or deletion.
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

    /// The same under the name of its call, by which the item's group recognises it.
    pub fn question(&self, context: &Context<'_>, invocation: Option<&Invocation>) -> StrictItem {
        let now_us = context.node.shared_us();
        let attempt = invocation.map(|invocation| {
            let name = hash(&[&invocation.hash, self.place.key.as_bytes()]);
            Attempt {
                name: Name(std::array::from_fn(|place| name[place])),
                // The name covers the whole request.
                digest: 1,
                sent_us: if invocation.is_first { now_us } else { 0 },
                is_first: invocation.is_first,
            }
        });
        StrictItem { attempt, ..self.place.ask(self.ask(now_us)) }
    }

    /// What the client is told of the leader's answer, see [`Context::write`].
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

    /// The item, if it still has this version.
    async fn still(&self, context: &Context<'_>, version: Version) -> Result<Option<Item>> {
        let item = context.get(&self.place).await?;
        Ok(item.filter(|item| item.version == version))
    }

    /// A report was too long to be remembered, and its first answer was lost. The item may still tell it.
    async fn report_anew(&self, context: &Context<'_>, version: Version) -> Result<Report> {
        let item = self.still(context, version).await?;
        let new = item.as_ref().map(attributes).transpose()?;
        let shown = self.edit.shown(None, new.as_ref());
        Ok(Report { attributes: Some(shown.ok_or_else(error::report_lost)?), ..Report::default() })
    }

    /// Its `ItemCollectionMetrics`. Collections have no limit here, so their size is not kept track of: the
    /// estimate is always the least one that Amazon gives.
    pub fn metrics(&self) -> Option<String> {
        let metrics =
            Reply::default().with_item("ItemCollectionKey", Some(self.collection.as_ref()?));
        Some(metrics.with("SizeEstimateRangeGB", [0.0, 1.0]).json())
    }
}

/// The `ItemCollectionMetrics` of several writes, by their tables; none if no table has collections.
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
