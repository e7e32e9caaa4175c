//! `Query` and `Scan`.
//!
//! Guarantees: `Limit` and the page size limit apply before the filter, so a page may be empty even
//! though more items follow.

use std::ops::Bound::{Excluded, Included};

use kinfold_api::access::shares::usage;
use kinfold_attributes::condition::{Comparison, Condition, Operand};
use kinfold_attributes::schema::{Keys, partition_key};
use kinfold_attributes::{Attributes, Value};
use kinfold_protocol::access::Action;

use crate::context::Context;
use crate::cost::Bill;
use crate::error::{self, Result};
use crate::expression::Expressions;
use crate::keys::check_length;
use crate::members::{Bounds, Members};
use crate::pages::{Page, Reading, Source, Wanted};
use crate::reads::Showing;
use crate::reply::Reply;

const SELECTS: [&str; 4] =
    ["SPECIFIC_ATTRIBUTES", "COUNT", "ALL_ATTRIBUTES", "ALL_PROJECTED_ATTRIBUTES"];
/// Maximum `TotalSegments` of a parallel scan.
const MAX_SEGMENTS: i64 = 1_000_000;

/// The parameters common to `Query`, `Scan` and PartiQL `SELECT`.
#[derive(Debug, Default)]
pub struct Listing {
    pub table: String,
    pub index: Option<String>,
    pub select: Option<&'static str>,
    pub limit: Option<u64>,
    pub start: Option<Attributes>,
    pub filter: Option<Condition>,
    pub showing: Showing,
    pub bill: Bill,
}

impl Listing {
    /// Reads the parameters that `Query` and `Scan` share, except for the expressions.
    fn of(request: &Members<'_>, bounds: &mut Bounds) -> Result<Self> {
        let (table, index) = (request.table()?, request.text("IndexName")?);
        index.iter().for_each(|name| bounds.name("indexName", name));
        Ok(Listing {
            table,
            index,
            select: bounds.word(request, "Select", &SELECTS)?,
            bill: Bill::of(bounds, request)?,
            ..Listing::default()
        })
    }

    /// Reads the start key, filter and projection, and checks them against `Select`.
    /// `legacy_filter` names the legacy filter parameter.
    fn complete(
        &mut self,
        request: &Members<'_>,
        expressions: &mut Expressions<'_, '_>,
        filter: &str,
    ) -> Result<()> {
        self.start = request.item("ExclusiveStartKey")?;
        self.filter = expressions.condition("FilterExpression", filter)?;
        self.showing = Showing {
            projection: expressions.projection()?,
            is_strong: request.get("ConsistentRead")?.unwrap_or(false),
        };
        match (self.select, &self.showing.projection) {
            (Some("SPECIFIC_ATTRIBUTES"), None) => Err(error::select_lacks_projection()),
            (Some("SPECIFIC_ATTRIBUTES") | None, _) => Ok(()),
            (Some(select), Some(_)) => Err(error::select_with_projection(select)),
            (Some("ALL_PROJECTED_ATTRIBUTES"), _) if self.index.is_none() => {
                Err(error::select_needs_index())
            }
            _ => Ok(()),
        }
    }

    /// Looks up the table or index to read. Fails if the request uses an option that a global index
    /// does not support.
    pub async fn source(&self, context: &Context<'_>) -> Result<Source> {
        let table = context.table(&self.table, Action::Read)?;
        let source = Source::open(context.node, table, self.index.as_deref()).await?;
        match source.global() {
            Some(_) if self.showing.is_strong => Err(error::strong_read_of_index()),
            Some(index) if self.select == Some("ALL_ATTRIBUTES") && index.shows.is_some() => {
                Err(error::select_beyond_index(&index.name))
            }
            _ => Ok(source),
        }
    }

    /// Authorizes and reads one page, and records its rate limit usage and consumed capacity.
    /// `partition` is the partition key of a query, or `None` for a scan.
    pub async fn read(
        &mut self,
        context: &Context<'_>,
        (source, partition): (&Source, Option<&Value>),
        mut reading: Reading<'_>,
    ) -> Result<Page> {
        let table = &source.table;
        match partition.filter(|_| source.global().is_none()) {
            Some(value) => context.may_at(Action::Read, table, &partition_key(value))?,
            None => context.may(Action::Read, &table.name)?,
        }
        if let Some(key) = self.start.take() {
            reading.begin_after(context.node, &key)?;
        }
        reading.limit = self.limit.map_or(usize::MAX, |limit| limit as usize);
        // A local index can fetch non-projected attributes from its table.
        let asks_for_more =
            self.select == Some("ALL_ATTRIBUTES") || self.showing.projection.is_some();
        reading.is_whole = source.global().is_none() && asks_for_more;
        context.admit(table, usage::READ)?;
        let page = reading.page(context.node).await?;
        context.charge(table, usage::of_page(page.items.len(), page.bytes));
        self.bill.read(table, source.index(), page.bytes, self.showing.is_strong);
        Ok(page)
    }

    /// Returns the items of `page` that match the filter expression.
    pub fn passing<'p>(&'p self, page: &'p Page) -> impl Iterator<Item = &'p Attributes> {
        let items = page.items.iter().map(|(item, _)| item);
        items.filter(|item| self.filter.as_ref().is_none_or(|filter| filter.holds(item)))
    }

    fn reply(&self, page: &Page) -> Reply {
        let items: Vec<&Attributes> = self.passing(page).collect();
        let mut reply = Reply::of("Count", items.len()).with("ScannedCount", page.items.len());
        if self.select != Some("COUNT") {
            reply = reply.with_list("Items", items.iter().map(|it| self.showing.projected(it)));
        }
        let last = page.last.as_ref().filter(|_| page.is_cut);
        self.bill.add_to(reply.with_item("LastEvaluatedKey", last))
    }
}

/// Parses one predicate of a key condition into its attribute name and value range. The `partition`
/// field of the returned [`KeyCondition`] holds the predicate's first operand.
pub fn key_part(part: &Condition) -> Result<(&str, Wanted)> {
    use Comparison::*;
    use Operand::{Path, Value};
    let (path, comparison, value, high) = match part {
        Condition::Compare(Path(path), comparison, Value(value)) => {
            (path, *comparison, value, None)
        }
        Condition::Compare(Value(value), comparison, Path(path)) if *comparison != BeginsWith => {
            let pairs = [(Less, Greater), (AtMost, AtLeast), (Greater, Less), (AtLeast, AtMost)];
            let turned = pairs.into_iter().find(|(one, _)| one == comparison);
            (path, turned.map_or(*comparison, |(_, other)| other), value, None)
        }
        Condition::Between(Path(path), Value(low), Value(high)) => (path, AtLeast, low, Some(high)),
        Condition::Any(_) => return Err(error::key_operator("OR")),
        Condition::Not(_) => return Err(error::key_operator("NOT")),
        Condition::In(..) => return Err(error::key_operator("IN")),
        Condition::Exists(_) => return Err(error::key_operator("attribute_exists")),
        _ => return Err(error::key_condition_unsupported()),
    };
    let (mut wanted, value) = (Wanted::all(value.clone()), value.clone());
    match comparison {
        _ if !path.steps.is_empty() => return Err(error::key_condition_unsupported()),
        Equal => (wanted.low, wanted.high) = (Included(value.clone()), Included(value)),
        Less => wanted.high = Excluded(value),
        AtMost => wanted.high = Included(value),
        Greater => wanted.low = Excluded(value),
        AtLeast => wanted.low = Included(value),
        BeginsWith => wanted.prefix = Some(value),
        Unequal => return Err(error::key_operator("<>")),
        Contains => return Err(error::key_operator("contains")),
        HasType => return Err(error::key_operator("attribute_type")),
    }
    wanted.high = high.cloned().map_or(wanted.high, Included);
    Ok((&path.attribute, wanted))
}

/// Returns whether a key predicate matches exactly one value.
pub fn is_equality(part: &Wanted) -> bool {
    matches!(&part.low, Included(_)) && part.low == part.high
}

/// Validates key predicates against the key schema and combines them into one key condition.
pub fn wanted(mut parts: Vec<(&str, Wanted)>, keys: &Keys) -> Result<Wanted> {
    let mut found = Vec::new();
    for (key, sorts) in keys.iter().zip([false, true]) {
        let Some(place) = parts.iter().position(|(name, _)| *name == key.name) else {
            match sorts && parts.is_empty() {
                true => break,
                false => return Err(error::key_condition_lacks(&key.name)),
            }
        };
        let (_, part) = parts.remove(place);
        if part.partition.type_name() != key.type_name {
            return Err(error::key_condition_type());
        }
        check_length(key, &part.partition, sorts)?;
        if let Included(high) = &part.high {
            check_length(key, high, sorts)?;
        }
        found.push(part);
    }
    match (&found[..], parts.is_empty()) {
        ([first], true) if is_equality(first) => Ok(Wanted::all(first.partition.clone())),
        ([first, second], true) if is_equality(first) => {
            Ok(Wanted { partition: first.partition.clone(), ..second.clone() })
        }
        _ => Err(error::key_condition_unsupported()),
    }
}

pub async fn query(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let mut listing = Listing::of(request, &mut bounds)?;
    let limit: Option<i64> = request.get("Limit")?;
    if limit.is_some_and(|limit| limit < 1) {
        bounds.add_unshown("Limit", error::below("value", 1));
    }
    bounds.done()?;
    listing.limit = limit.map(i64::unsigned_abs);
    let legacy = ["AttributesToGet", "QueryFilter", "ConditionalOperator", "KeyConditions"];
    let modern = ["ProjectionExpression", "FilterExpression", "KeyConditionExpression"];
    let mut expressions = Expressions::of(request, &legacy, &modern)?;
    let condition = expressions.condition("KeyConditionExpression", "KeyConditions")?;
    let condition = condition.ok_or_else(error::no_key_condition)?;
    listing.complete(request, &mut expressions, "QueryFilter")?;
    expressions.done()?;
    let parts = condition.parts().into_iter().map(key_part).collect::<Result<Vec<_>>>()?;
    if parts.iter().skip(1).any(|(name, _)| *name == parts[0].0)
        || matches!(&parts[..], [_, (one, _), (other, _)] if one == other)
    {
        return Err(error::key_condition_twice());
    }
    let source = listing.source(context).await?;
    let wanted = wanted(parts, source.keys())?;
    let filtered = listing.filter.as_ref().map(Condition::paths).unwrap_or_default();
    if let Some(key) = filtered.iter().find(|path| source.keys().has(&path.attribute)) {
        return Err(error::key_in_filter(&key.attribute));
    }
    let mut reading = source.query(context.node, &wanted);
    reading.reverse = request.get("ScanIndexForward")? == Some(false);
    let page = listing.read(context, (&source, Some(&wanted.partition)), reading).await?;
    Ok(listing.reply(&page))
}

pub async fn scan(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let mut listing = Listing::of(request, &mut bounds)?;
    listing.limit = bounds.number(request, "Limit", 1..=i64::MAX)?;
    let total = bounds.number(request, "TotalSegments", 1..=MAX_SEGMENTS)?;
    let nth = bounds.number(request, "Segment", 0..=MAX_SEGMENTS - 1)?;
    bounds.done()?;
    let segment = match (nth, total) {
        (Some(_), None) => return Err(error::no_total_segments()),
        (None, Some(_)) => return Err(error::no_segment()),
        (Some(nth), Some(total)) if nth >= total => return Err(error::segment_beyond(nth, total)),
        (nth, total) => nth.zip(total),
    };
    let legacy = ["AttributesToGet", "ScanFilter", "ConditionalOperator"];
    let mut expressions =
        Expressions::of(request, &legacy, &["ProjectionExpression", "FilterExpression"])?;
    listing.complete(request, &mut expressions, "ScanFilter")?;
    expressions.done()?;
    let source = listing.source(context).await?;
    let page = listing.read(context, (&source, None), source.scan(context.node, segment)).await?;
    Ok(listing.reply(&page))
}
